"""Holds back the work of a stopped job, while the stops of its calls are still being stored. Rules:

1. A *notice* (``commit_io.cancelling``) names an actor whose call has a stop. Each call that this actor awaits, directly or
   through others, is then *held*: it does not begin, and begins no step and no use of a limit, until it gets its own stop.
2. A notice only points to the actor's commit, which decides: the hold ends once that no longer `holds_calls`. So a stale or
   repeated notice is harmless, and a hold outlasts a crash of the actor's worker.
3. That worker repeats the notice, for workers that start later. A hold also ends `stop_hold_ms` after the last notice.
4. The worker that stores the stop of an inner job gives its notice before the outer hold ends, so the holds overlap.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection, Sequence
from contextvars import Context
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.cancelling import announce_stop, holds_calls
from trilogue.client.commit_io.partition_io import access_to, with_partition_for
from trilogue.commits.calls.call_messages import CALL, unpack_call
from trilogue.commits.commit import unpack
from trilogue.durable.bookkeeping.parked_list import each_commit
from trilogue.durable.call_machine import RUNNING, CallMachine, CallPhase
from trilogue.durable.catalogue.entries import CATALOGUE, Catalogue
from trilogue.durable.workers.rules.effects import CallHandlerEffect

NOTICE_AGAIN_S: Final = 2.0
NOTICED_ACTORS_MAX: Final = 65_536
READ_AGAIN_S_MIN: Final = 0.005
READ_AGAIN_S_MAX: Final = 0.25


class StopHolds:
    """The holds of one worker. `noticed` is nearly always empty, so hot paths look at it first."""

    def __init__(self, client: Client, group: str, tasks: Tasks) -> None:
        self.noticed: dict[str, float] = {}  # When each actor's hold expires, earliest first.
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
            self.noticed.pop(session, None)
            self.noticed[session] = self._clock() + self._parts.links.limits.stop_hold_ms / 1000
            if session in self._awaited:
                self._unread.add(session)
            if len(self.noticed) > NOTICED_ACTORS_MAX:
                del self.noticed[next(iter(self.noticed))]

    def holder_of(self, chain: Collection[str]) -> str | None:
        """Return the first of these waiting actors that has a hold."""
        with self._lock:
            while self.noticed and self.noticed[oldest := next(iter(self.noticed))] <= self._clock():
                del self.noticed[oldest]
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
        """Apply rule 2 to the holds for which calls wait."""
        delay_s = 0.0
        while self._awaited:
            await asyncio.sleep(delay_s)
            delay_s = min(max(2 * delay_s, READ_AGAIN_S_MIN), READ_AGAIN_S_MAX)
            self._unread.clear()
            with contextlib.suppress(Unavailable):
                ended = await self._parts.links.across(lambda _: self._ended_among({*self._awaited}))
                with self._lock:
                    for session in ended - self._unread:
                        self.noticed.pop(session, None)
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
        """Give notices for this worker's own stopped call, until it has passed on its stop (rule 3)."""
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
