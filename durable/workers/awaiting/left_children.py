"""Looks after the children that no running code may reach: before a call's next attempt, and while a stop is passed on.

**A journal's children** are reviewed before its next attempt, because the replay may not get to them. Those of a call that
starts afresh are stopped, because nothing else would await them. That also closes those that have failed.

- The stop of a call that has failed, is retried or is parked reaches each child that is unfinished, or whose failure the call
  has not acted on. A void child is no part of the replay, so the stop of any other call reaches those here too.
- The children that have failed since a failed attempt become void (``replay.continuing``), unless they were called off. Nor
  does a started child if the call has seen that it is done, and has gone on without asking for its result.
- A child whose recorded failure nothing has acted on becomes void once it is resumed. The call then gets its new outcome.

**Holds** keep back the work of a stopped job, while the stops of its calls are still being stored.

- A *notice* (``commit_io.cancelling``) names an actor whose call has a stop. Each call that this actor awaits, directly or
  through others, is then *held*: it does not begin, and begins no step and no use of a limit, until it gets its own stop.
- A notice only points to the actor's commit, which decides: the hold ends once that no longer `holds_calls`. So a stale or
  repeated notice is harmless, and a hold outlasts a crash of the actor's worker.
- That worker repeats the notice, for workers that start later. A hold also ends `stop_hold_ms` after the last notice.
- The worker that stores the stop of an inner job gives its notice before the outer hold ends, so the holds overlap.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.runtime.tasks import Tasks, for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.cancelling import announce_stop, cancel_call, holds_calls
from trilogue.client.commit_io.partition_io import access_to, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import CALL, OutgoingCall, unpack_call
from trilogue.commits.calls.continuations import continuation_in
from trilogue.commits.calls.outcomes import is_error
from trilogue.commits.commit import HandlerCommit, unpack
from trilogue.commits.long_calls import stop_of
from trilogue.durable.bookkeeping.session_lists import each_commit
from trilogue.durable.call_machine import RUNNING, CallMachine, CallPhase
from trilogue.durable.catalogue.entries import CATALOGUE, Catalogue, catalogue_of, owner_of
from trilogue.durable.replay.children.handles import was_seen_done
from trilogue.durable.replay.children.issuing import CalledActors
from trilogue.durable.replay.continuing import as_recorded, recorded_seq, unsuccessful_children, void_failed_since
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.workers.rules.effects import CallHandlerEffect

ACTORS_AT_ONCE_MAX: Final = 64
NOTICE_AGAIN_S: Final = 2.0
NOTICED_ACTORS_MAX: Final = 65_536
READ_AGAIN_S_MIN: Final = 0.005
READ_AGAIN_S_MAX: Final = 0.25


class LeftChildren:
    def __init__(self, called: CalledActors, recorder: Recorder, commit: HandlerCommit) -> None:
        self._called = called
        self._recorder = recorder
        self._journal = recorder.journal
        self._commit = commit
        self._groups: dict[str, str | None] = {}  # By class.

    async def review(self, own_group: str) -> None:
        """Apply the rules. Without a failure or a stop, this makes no request."""
        journal, commit = self._journal, self._commit
        if not commit.steps_timer and stop_of(commit.cursor + 1) in commit.signals and journal.get(Kind.STOPPED, "") is None:
            await self._stop()
        failed = (index for index in range(len(journal.calls)) if self._has_open_failure(index))
        resumed = [index for index in failed if await self._is_resumed(index)]
        await void_failed_since(self._recorder, commit.call_seqs, own_group, self._continuations)
        for index in resumed:
            self._recorder.add(JournalEntry(Kind.RETRIED, index, 0, continuation_in(self._outcome_of(index))))

    def _outcome_of(self, index: int) -> bytes:
        returned = self._journal.get(Kind.RETURNED, index)
        return b"" if returned is None else returned.value or b""

    async def _stored(self, index: int) -> tuple[OutgoingCall, int] | None:
        """Return a child without its arguments, and its seq, unless it was not stored or its class is gone."""
        record, seq = self._journal.calls[index], recorded_seq(self._journal, self._commit.call_seqs, index)
        if (name := class_of(record.session)) not in self._groups:
            self._groups[name] = await self._called.ask(lambda _: self._called.group_of(record.session))
        if not seq or (group := self._groups[name]) is None:
            return None
        return as_recorded(self._journal, index, OutgoingCall(group, record.session, record.method, {}, None, None)), seq

    async def _stop(self) -> None:
        """Pass the call's stop on to the children that no replay would give it to."""
        journal = self._journal
        has_failed = self._commit.parked is not None or journal.get(Kind.INTERRUPTED, "") is not None
        continued = {one.value for one in journal.entries if one.kind == Kind.CONTINUES}
        children = []
        for index in range(len(journal.calls)):
            is_open = journal.get(Kind.RETURNED, index) is None or is_error(self._outcome_of(index))
            is_unreached = journal.is_void(index) or (has_failed and is_open)
            if is_unreached and index not in continued and not journal.has_given_up(index):
                children.append(await self._stored(index))
        await asyncio.gather(*(self._called.stop(*child) for child in children if child is not None))

    async def _continuations(self, calls: Mapping[tuple[str, str], Collection[int]]) -> Mapping[tuple[str, int], bytes]:
        """Return, by session and seq, the arguments that continue those of these calls which have failed."""
        failed = await self._called.ask(lambda caller: caller.stored.continuations(calls))
        seen = was_seen_done(self._journal, self._commit.call_seqs) if failed else ()
        return {call: argument for call, argument in failed.items() if call not in seen}

    def _has_open_failure(self, index: int) -> bool:
        journal = self._journal
        return bool(continuation_in(self._outcome_of(index))) and not (journal.is_void(index) or journal.has_given_up(index))

    async def _is_resumed(self, index: int) -> bool:
        if (child := await self._stored(index)) is None:
            return False
        call, seq = child
        return await self._called.ask(lambda caller: caller.stored.resumed_as(call.group, call.session, seq)) is not None


async def abandon_children(parts: ClientParts, journal: CallJournal, call_seqs: Sequence[Any]) -> None:
    """`call_seqs` is as in the commit. Raises `Unavailable`, after which this can be repeated."""
    by_actor: dict[str, list[int]] = {}
    for _, session, seq in unsuccessful_children(journal, call_seqs):
        if seq:
            by_actor.setdefault(session, []).append(seq)
    entries = (await catalogue_of(parts)).entries if by_actor else {}

    async def stop_calls_of(session: str) -> None:
        if (entry := entries.get(class_of(session))) is not None:
            for seq in reversed(by_actor[session]):  # The end of one call must not let the next one begin.
                await cancel_call(parts, owner_of(entry), session, seq, running=True)

    await for_each(by_actor, stop_calls_of, ACTORS_AT_ONCE_MAX, ends_at_error=False)


class StopHolds:
    """The holds of one worker. `noticed` is nearly always empty, so hot paths look at it first."""

    def __init__(self, client: Client, group: str, tasks: Tasks) -> None:
        self.noticed = BoundedCache[str, float](NOTICED_ACTORS_MAX)  # When each actor's hold expires, earliest first.
        self._parts = parts_of(client)
        self._group = group
        self._tasks = tasks
        self._clock = asyncio.get_running_loop().time
        self._lock = threading.Lock()
        self._unread: set[str] = set()  # The actors with a notice that is newer than the read in flight.
        self._awaited: dict[str, dict[asyncio.Future[None], Callable[[], bool]]] = {}
        self._announcing: dict[CallMachine, asyncio.Task[None]] = {}

    def note(self, session: str) -> None:
        """Take a notice. Any thread may call this."""
        with self._lock:
            self.noticed.put(session, self._clock() + self._parts.links.limits.stop_hold_ms / 1000)
            if session in self._awaited:
                self._unread.add(session)

    def holder_of(self, chain: Collection[str]) -> str | None:
        with self._lock:
            while self.noticed and self.noticed[oldest := next(iter(self.noticed))] <= self._clock():
                self.noticed.drop(oldest)
            return next((session for session in chain if session in self.noticed), None)

    async def wait(self, chain: Collection[str], is_exempt: Callable[[], bool]) -> None:
        """Wait until none of these actors has a hold, or the waiting call `is_exempt`."""
        while (session := self.holder_of(chain)) is not None and not is_exempt():
            if not self._awaited:
                Context().run(self._tasks.spawn, self._watch(), "trilogue-holds")
            waiters = self._awaited.setdefault(session, {})
            waiters[ended := asyncio.get_running_loop().create_future()] = is_exempt
            try:
                await ended
            finally:
                del waiters[ended]

    async def _watch(self) -> None:
        """End the holds for which calls wait, once their actors' commits no longer justify them."""
        delay_s = 0.0
        while self._awaited:
            await asyncio.sleep(delay_s)
            delay_s = min(max(2 * delay_s, READ_AGAIN_S_MIN), READ_AGAIN_S_MAX)
            self._unread.clear()
            with contextlib.suppress(Unavailable):
                ended = await self._parts.links.across(lambda _: self._ended_among({*self._awaited}))
                with self._lock:
                    for session in ended - self._unread:
                        self.noticed.drop(session)
            self._wake()

    def _wake(self) -> None:
        for session, waiters in [*self._awaited.items()]:
            if has_ended := not (waiters and self.holder_of([session])):
                del self._awaited[session]
            for waiter, is_exempt in waiters.items():
                if (has_ended or is_exempt()) and not waiter.done():
                    waiter.set_result(None)

    async def _ended_among(self, sessions: set[str]) -> set[str]:
        [(number, body)] = await access_to(self._parts, CATALOGUE).newest([CATALOGUE])
        catalogue = Catalogue(number, unpack(body) if body else {})
        places = catalogue.by_place(sessions, self._parts.links.known_layout.partitions)
        holding: set[str] = set()
        for access, group, some in [(access_to(self._parts, some[0]), group, some) for group, some in places]:
            holding |= {session async for session, one in each_commit(access, access.names_of(group), some) if holds_calls(one)}
        return sessions - holding

    def announce(self, session: str, machine: CallMachine) -> None:
        """Give notices for this worker's own stopped call, until it has passed on its stop."""
        self.note(session)
        if machine in self._announcing:
            self._announcing[machine].cancel()
        self._announcing[machine] = Context().run(self._tasks.spawn, self._repeat(session, machine), "trilogue-holds")

    async def _repeat(self, session: str, machine: CallMachine) -> None:
        while not machine.is_over and (machine.phase is CallPhase.STOP_DUE or machine.is_passing_stop):
            with contextlib.suppress(Unavailable):
                await with_partition_for(self._parts, self._group, session, partial(announce_stop, session=session))
            await asyncio.sleep(NOTICE_AGAIN_S)
        del self._announcing[machine]


def chain_of(body: bytes) -> Sequence[str]:
    """Return the actors that wait for this message. A forged chain could only delay its own call."""
    call = unpack_call(body)
    return call.chain if call is not None and call.kind == CALL else ()


def is_settled(effect: CallHandlerEffect) -> bool:
    """Return whether a call that has not begun is known to be cancelled or stopped, so that it needs no hold."""
    commit = effect.handled.commit
    return effect.machine.phase is not RUNNING or (commit is not None and effect.commit.cursor + 1 in commit.cancelled)


def first_chain_of(effect: CallHandlerEffect) -> Sequence[str]:
    """Return the actors whose holds keep this call from beginning."""
    if not effect.runs or effect.handled.handler.runner is None or is_settled(effect):
        return ()
    return chain_of(effect.runs[0].bodies[effect.commit.cursor + 1 - effect.runs[0].first_seq])
