"""Rebuilds states by replaying stored messages through the current handlers. No worker is needed.

- A session that cannot be replayed faithfully (``reading_host``) is *refused*, and keeps its state. So is an actor whose new
  state could contradict an answer that a caller got.
- The new state is written as the next commit, with all other fields unchanged. If a worker commits first, the replay continues
  up to that commit. The rebuild waits while a handler call claims the session, because a new commit would cancel that call and
  make its step run again.

Say `deposit` has answered 10, and would answer 12 now. That actor is refused. In detail:

- Each result and reply that is still stored must be equal in the replay. A call that failed has no effect again.
- If an answer is no longer stored, nothing shows which values it depended on. The new state may then only add fields.
- The answers of read-only calls are never stored, and a fix may change what an actor would send. Neither is compared. But a
  value that differs between two replays, such as a random id, cannot be the original one. It is refused if the results or the
  sends differ too, or if it replaces a stored value that a read-only method may have returned.
- If the replay gives the values that the state already has, there is nothing to refuse.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.chunk_io import read_state, write_chunks
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for, workers_of
from trilogue.client.connection.routes import Divided
from trilogue.commits.calls.call_messages import CALL, OWN, pack_call
from trilogue.commits.calls.outcomes import ERROR
from trilogue.commits.chunked_log import manifest_of, states_of, trimmed_before
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.origins import trail_of
from trilogue.commits.state_log import StoredState, commit_bytes_of, inline, snapshot
from trilogue.durable.handlers.resources import Resources, opened, test_replacements
from trilogue.durable.management.listing import Selection, pages
from trilogue.durable.management.reading_host import Refusal, Replay
from trilogue.durable.management.replayed_answers import ReplayedAnswers, SentReplies, different_fields
from trilogue.durable.states import StateCodec, are_same
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.values.collections.references import State, data_of

_STABLE_VALUES: Final = "take times and random values from ctx.now, ctx.random and ctx.uuid()"
SESSIONS_AT_ONCE_MAX: Final = 16
BUSY_S_MAX: Final = 10.0
"""How long a rebuild waits for a session whose handler is running or keeps committing."""


class ActorReplay:
    """Replays an actor twice if necessary, and refuses a state that could contradict an answer."""

    def __init__(self, replay: Replay, second_replay: Replay) -> None:
        assert replay.answers is not None
        assert second_replay.answers is not None
        assert replay.handled.handler.runner is not None
        self.after = replay.after
        self._replay, self._answers = replay, replay.answers
        self._second_replay, self._second_answers = second_replay, second_replay.answers
        self._handled = replay.handled
        self._runner = replay.handled.handler.runner
        self._readers = [method for method in self._runner.interface.methods.values() if method.is_read_only]

    async def advance(self, commit: HandlerCommit, number: int, stored: State) -> State:
        """Replay up to commit `number`, whose state is `stored`. Return the state to keep, or raise `Refusal`."""
        try:
            state = await self._replay.advance(commit, number)
        except Refusal:
            if (changed := self._changed_answer()) is not None:  # This is the probable cause of the later failure.
                raise Refusal(changed) from None
            raise
        if self._are_same(stored, state):
            return stored
        await self._answers.compare_replies(commit, number)
        reason = self._changed_answer() or self._lost_answer(stored, state)
        reason = reason or await self._unstable_value(commit, number, stored, state)
        if reason is None:
            return state
        if self._changed_fields(stored, state, ignores_added=False) == []:
            return stored
        raise Refusal(reason)

    def _changed_answer(self) -> str | None:
        if self._answers.changed is None:
            return None
        return f"{self._answers.changed}: keep the answers of past calls, and {_STABLE_VALUES}"

    def _lost_answer(self, stored: State, state: State) -> str | None:
        if self._answers.lost is None or (fields := self._changed_fields(stored, state, ignores_added=True)) == []:
            return None
        change = "the stored state cannot be loaded" if fields is None else f"this one would change {fields[0]!r}"
        return f"the answer to its {self._answers.lost} is no longer stored, so a rebuild may only add fields, but {change}"

    async def _unstable_value(self, commit: HandlerCommit, number: int, stored: State, state: State) -> str | None:
        """Return the refusal for a value that differs between two replays."""
        if not (self._readers or self._answers.has_sent or self._answers.lost):
            return None
        second = await self._second_replay.advance(commit, number)
        fields = [] if self._are_same(second, state) else different_fields(self._load(state), self._load(second))
        if fields and self._answers.outputs == self._second_answers.outputs:
            fields = _replaced(fields, stored, state)
            if fields and not await self._may_read_difference(state, second):
                return None
        if not fields:
            return None
        text = f"its field {fields[0]!r} gets another value in each replay, and a caller may have the original"
        return f"{text}: {_STABLE_VALUES}"

    async def _may_read_difference(self, first: State, second: State) -> bool:
        """Return whether a read-only method may tell two states apart. Only plain methods without parameters are tried."""
        for method in self._readers:
            body = pack_call(CALL, method.name, {})
            if method.signature.parameters or self._runner.may_wait(body):
                return True
            read, resources = partial(self._runner.read, self._handled.session), self._replay.resources
            # `OWN` has no name, so a method that depends on its caller fails, and counts as telling the states apart.
            outcomes = {await read(state, body, resources, OWN) for state in (first, second)}
            if len(outcomes) > 1 or outcomes.pop().startswith(ERROR):
                return True
        return False

    def _changed_fields(self, stored: State, state: State, *, ignores_added: bool) -> list[str] | None:
        """Return the fields in which `state` differs from `stored`, or None if the class cannot load `stored`."""
        try:
            old = self._load(stored)
        except UsageError:
            return None
        return different_fields(old, self._load(state), data_of(stored) if ignores_added else None)

    def _are_same(self, one: State, other: State) -> bool:
        return are_same(self._handled.handler.state, one, other)

    def _load(self, state: State) -> Any:
        return StateCodec(self._handled.handler.state).load(state)


def _replaced(fields: list[str], stored: State, state: State) -> list[str]:
    """Return those of the new state's `fields` that may replace a stored value, because they are stored or were renamed."""
    old, new = data_of(stored), data_of(state)
    if type(old) is dict and type(new) is dict and old.keys() <= new.keys() and {*fields} <= new.keys():
        return [name for name in fields if name in old]
    return fields


class RebuildReport(NamedTuple):
    """The result of `App.rebuild`.

    Attributes:
        changed: The number of sessions that have a new state.
        unchanged: The number of sessions whose replay gave the state that they had.
        refused: The reason for each session that cannot be replayed faithfully. These sessions keep their states.
    """

    changed: int
    unchanged: int
    refused: dict[str, str]


class _Busy(Unavailable):
    """The new commit cannot be written, because a worker is running the session's handler or keeps committing."""


async def rebuild(client: Client, selections: Sequence[Selection], *, needs_states: bool = True) -> RebuildReport:
    """Implement `App.rebuild`. With `needs_states`, raise `UsageError` before any change if a selection has no state."""
    for one in selections if needs_states else ():
        async with aclosing(pages(client, one)) as found:
            if await anext(found, None) is None:
                raise UsageError(f"{one.session or one.handler.pattern!r} selects no state, so nothing was rebuilt")
    reports = [await _rebuild(client, one) for one in selections]
    refused = {session: reason for one in reports for session, reason in one.refused.items()}
    return RebuildReport(sum(one.changed for one in reports), sum(one.unchanged for one in reports), refused)


async def _rebuild(client: Client, selection: Selection) -> RebuildReport:
    counts, refused = {True: 0, False: 0}, dict[str, str]()
    parts, group = parts_of(client), selection.group.name
    sent = SentReplies(parts, group)

    async def rebuild_one(session: str, access: PartitionAccess, names: GroupSessionNames) -> bool:
        handled = HandledSession(session, names.commits(session), names.sender(session), selection.handler)
        try:
            return await _SessionRebuild(access, names, handled, sent, resources).run()
        except Refusal:
            if access.links.has_ended(access.log):  # The replayed handler may have failed in a read of the ended log.
                raise Divided from None
            raise

    async def work(session: str) -> None:
        try:
            counts[await with_partition_for(parts, group, session, partial(rebuild_one, session))] += 1
        except Refusal as refusal:
            refused[session] = str(refusal)

    replaced = test_replacements[-1] if test_replacements else {}
    async with opened(selection.group.resources, replaced) as resources, aclosing(pages(client, selection)) as found:
        async for commits in found:
            await for_each(reversed([*commits]), work, SESSIONS_AT_ONCE_MAX)
    return RebuildReport(counts[True], counts[False], dict(sorted(refused.items())))


@dataclass
class _SessionRebuild:
    _access: PartitionAccess
    _names: GroupSessionNames
    _handled: HandledSession
    _sent: SentReplies
    _resources: Resources
    _replay: Replay | ActorReplay | None = None
    _obsolete_before: int = 0  # Once the new commit is stored, the state's chunks before this seq can be trimmed.

    async def run(self) -> bool:
        """Return whether the state has changed. Raises `Refusal`."""
        with suppress(_Busy):  # The first attempt replays most of the history, so the deadline begins after it.
            return await self._attempt()
        try:
            return await retry_until(asyncio.get_running_loop().time() + BUSY_S_MAX, self._attempt)
        except _Busy as busy:
            raise Refusal(f"{busy}: try again later, or pause the session first") from None

    async def _attempt(self) -> bool:
        session = self._handled.session
        try:
            amendment = await amend_commit(self._access, self._names, session, self._rebuilt)
        except CommitConflict:
            raise _Busy("a worker keeps committing it") from None
        if amendment.has_changed and self._obsolete_before:
            await self._access.history.trim(states_of(self._names, session), self._obsolete_before)
        return amendment.has_changed

    async def _rebuilt(self, newest: NumberedCommit) -> HandlerCommit | None:
        """Return the commit with the replayed state, or None if the state stays."""
        access, handled = self._access, self._handled
        number, commit = newest.number, newest.commit
        if not commit.state:  # The session was forgotten meanwhile.
            return None
        if commit.trail is None:
            raise Refusal("its commits do not record its timers and skipped messages")
        after = trail_of(commit.trail).after
        if self._replay is None or self._replay.after != after:
            self._replay = self._new_replay(after)
        if (stored := await read_state(access, self._names, handled.session, commit.state)) is None:
            raise _Busy("a worker keeps committing it")
        if isinstance(self._replay, ActorReplay):
            state = await self._replay.advance(commit, number, stored.state)
        else:
            state = await self._replay.advance(commit, number)
        if state is stored.state or are_same(handled.handler.state, state, stored.state):
            return None
        if commit.claim is not None and commit.claim.worker in await workers_of(access, self._names):
            raise _Busy("its handler is running")
        new = await self._stored_form(state, commit, number)
        rebuilt = commit._replace(state=new.packed)
        if (size_bytes := rebuilt.size_without_logs()) > max(access.limits.commit_bytes_max, newest.size_bytes):
            raise Refusal(f"its commit would take {size_bytes:,} bytes with the new state, which is too many")
        self._obsolete_before = trimmed_before(manifest_of(commit.state), new.manifest)
        return rebuilt

    async def _stored_form(self, state: State, commit: HandlerCommit, number: int) -> StoredState:
        access, handled = self._access, self._handled
        if isinstance(state, bytes) and commit_bytes_of(state, access.limits) == len(state):
            return inline(state)
        write = snapshot(state, access.limits)
        seqs = await write_chunks(access, self._names, handled.session, number, write.appends)
        if seqs is None:
            raise _Busy("a worker keeps committing it")
        return write.stored(seqs)

    def _new_replay(self, after: int) -> Replay | ActorReplay:
        access, handled = self._access, self._handled
        new_replay = partial(Replay, access, handled, after, self._resources)
        if (runner := handled.handler.runner) is None:
            return new_replay()
        archive = self._names.results(handled.session)
        new_answers = partial(ReplayedAnswers, access, handled, runner.interface, archive, self._sent)
        return ActorReplay(new_replay(new_answers()), new_replay(new_answers()))
