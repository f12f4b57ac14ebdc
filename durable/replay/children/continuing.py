"""Lets a later attempt continue the calls whose failures the handler has not acted on (``calls.continuations``). Rules:

1. The record of such a call is *void*, and has the argument for its continuation.
2. The call that finds that record (``lookup``) leaves again, with that argument.
3. A failed attempt ends the journal with an *interruption*. The next attempt first voids the calls that have failed since.
   Otherwise each child of a `gather` could end one more attempt with an old error.
4. If a continuation has failed without running, the next one continues the same failure.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME, class_of
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.continuations import continuation_in
from trilogue.commits.commit import listed_seqs
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind
from trilogue.durable.replay.recorder import Recorder

type FindContinuations = Callable[[Mapping[tuple[str, str], Collection[int]]], Awaitable[Mapping[tuple[str, int], bytes]]]


def argument_of(journal: CallJournal, index: int) -> bytes | None:
    """Return the argument for the continuation of a void record, if it has one."""
    entry = journal.get(Kind.RETRIED, index)
    return None if entry is None else entry.value or None


def as_recorded(journal: CallJournal, index: int, call: OutgoingCall) -> OutgoingCall:
    """Return the call with what it continues, if its record says that."""
    entry = journal.get(Kind.CONTINUES, index)
    return call if entry is None else call._replace(continued=argument_of(journal, entry.value))


def voiding(journal: CallJournal, index: int, outcome: bytes) -> JournalEntry:
    """Return the entry that voids a call with this outcome (rules 1 and 4)."""
    argument, earlier = continuation_in(outcome), journal.get(Kind.CONTINUES, index)
    if argument is None and earlier is not None and outcome != STOPPED_OUTCOME:
        argument = argument_of(journal, earlier.value)
    return JournalEntry(Kind.RETRIED, index, 0, argument or None)


def outstanding_calls(journal: CallJournal, call_seqs: Sequence[Any]) -> Iterator[tuple[int, str, int | None]]:
    """Yield the index, the session and the seq, if that is known, of each call whose outcome the journal lacks."""
    for index, call in enumerate(journal.calls):
        if journal.get(Kind.RETURNED, index) is None and not journal.is_void(index) and index not in journal.failures:
            yield index, call.session, recorded_seq(journal, call_seqs, index)


def recorded_seq(journal: CallJournal, call_seqs: Sequence[Any], index: int) -> int | None:
    """Return the seq of a call, if that is known. `call_seqs` is as in the commit."""
    if (stored := journal.get(Kind.STORED, index)) is not None:
        return int(stored.value)
    first, listed = listed_seqs(call_seqs)
    seq = listed[index - first] if 0 <= index - first < len(listed) else None
    return seq if isinstance(seq, int) else None


def note_interruption(recorder: Recorder, groups: Mapping[str, str]) -> None:
    """End a failed attempt's journal with an interruption. `groups` has the groups of the actors that it has called."""
    journal = recorder.journal
    if any(outstanding_calls(journal, ())) and journal.entries[-1].kind != Kind.INTERRUPTED:
        earlier = journal.get(Kind.INTERRUPTED, "")
        by_class = {class_of(session): group for session, group in groups.items()}
        recorder.add(JournalEntry(Kind.INTERRUPTED, "", 0, {**({} if earlier is None else earlier.value), **by_class}))


async def void_failed_since(recorder: Recorder, call_seqs: Sequence[Any], own_group: str, find: FindContinuations) -> None:
    """Apply rule 3 before an attempt begins. `call_seqs` is as in the commit."""
    journal = recorder.journal
    if not journal.entries or (interruption := journal.entries[-1]).kind != Kind.INTERRUPTED:
        return
    indexes: dict[tuple[str, int], int] = {}
    calls: dict[tuple[str, str], list[int]] = {}
    for index, session, seq in outstanding_calls(journal, call_seqs):
        if seq is not None:
            indexes[session, seq] = index
            calls.setdefault((interruption.value.get(class_of(session), own_group), session), []).append(seq)
    for call, argument in (await find(calls)).items() if calls else ():
        recorder.add(JournalEntry(Kind.RETRIED, indexes[call], 0, argument))
