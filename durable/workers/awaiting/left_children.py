"""Reviews the children in a journal before its next attempt, because the replay may not get to them. Rules:

1. The stop of a call that has failed, is retried or is parked reaches each child that is unfinished, or whose failure the call
   has not acted on. A void child is no part of the replay, so the stop of any other call reaches those here too.
2. The children that have failed since a failed attempt become void (``children.continuing``), unless they were called off. Nor
   does a started child if the call has seen that it is done, and has gone on without asking for its result.
3. A child whose recorded failure nothing has acted on becomes void once it is resumed. The call then gets its new outcome.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.continuations import continuation_in
from trilogue.commits.calls.outcomes import is_error
from trilogue.commits.commit import HandlerCommit
from trilogue.commits.long_calls import stop_of
from trilogue.durable.replay.children.continuing import as_recorded, recorded_seq, void_failed_since
from trilogue.durable.replay.children.handles import was_seen_done
from trilogue.durable.replay.children.host import CalledActors
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.recorder import Recorder


class LeftChildren:
    """The children in the journal of a commit's unfinished event."""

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
        resumed = [index for index in self._failed() if await self._is_resumed(index)]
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
        """Apply rule 1."""
        journal = self._journal
        has_failed = self._commit.parked is not None or journal.get(Kind.INTERRUPTED, "") is not None
        continued = {one.value for one in journal.entries if one.kind == Kind.CONTINUES}
        children = []
        for index in range(len(journal.calls)):
            is_open = journal.get(Kind.RETURNED, index) is None or is_error(self._outcome_of(index))
            if (
                (journal.is_void(index) or (has_failed and is_open))
                and index not in continued
                and not journal.has_given_up(index)
            ):
                children.append(await self._stored(index))
        await asyncio.gather(*(self._called.stop(*child) for child in children if child is not None))

    async def _continuations(self, calls: Mapping[tuple[str, str], Collection[int]]) -> Mapping[tuple[str, int], bytes]:
        """Apply rule 2."""
        failed = await self._called.ask(lambda caller: caller.stored.continuations(calls))
        seen = was_seen_done(self._journal, self._commit.call_seqs) if failed else ()
        return {call: argument for call, argument in failed.items() if call not in seen}

    def _failed(self) -> Iterator[int]:
        for index in range(len(self._journal.calls)):
            if continuation_in(self._outcome_of(index)) and not (
                self._journal.is_void(index) or self._journal.has_given_up(index)
            ):
                yield index

    async def _is_resumed(self, index: int) -> bool:
        """Apply rule 3."""
        if (child := await self._stored(index)) is None:
            return False
        call, seq = child
        return await self._called.ask(lambda caller: caller.stored.resumed_as(call.group, call.session, seq)) is not None
