"""Lets a later attempt continue the calls whose failures the handler has not acted on (``calls.continuations``), and turns the
journal of a failed call into that of its continuation.

- The record of such a call is *void*, and has the argument for its continuation.
- The call that finds that record (``matching``) leaves again, with that argument.
- *Interruptions.* A failed attempt ends the journal with an *interruption*. The next attempt first voids the calls that have
  failed since. Otherwise each child of a `gather` could end one more attempt with an old error.
- If a continuation has failed without running, the next one continues the same failure.

The journal of a continuation differs from that of the failed call, and has the operator's `Choice`:

- The copy of the former message is dropped, because the continuation has a message of its own.
- A parent may pass other arguments. What the journal has of the former ones is dropped too.
- The journal ends with an interruption, even if the call was skipped while it was waiting.
- It notes whether the actor's state has changed since the failure, and whether the call is to go on anyway (``premises``).
- A call that starts afresh keeps only the time of that choice, which gives it a new key. A stopped call never does.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME, class_of
from trilogue.commits.calls.call_messages import Arguments, OutgoingCall
from trilogue.commits.calls.continuations import Choice, continuation_in
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS
from trilogue.commits.calls.outcomes import ERROR
from trilogue.commits.commit import listed_seqs
from trilogue.commits.failures import FailedWork
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind
from trilogue.durable.replay.recorder import LOGGED, InlineForm, Recorder, journal_of

type FindContinuations = Callable[[Mapping[tuple[str, str], Collection[int]]], Awaitable[Mapping[tuple[str, int], bytes]]]


def argument_of(journal: CallJournal, index: int) -> bytes | None:
    entry = journal.get(Kind.RETRIED, index)
    return None if entry is None else entry.value or None


def as_recorded(journal: CallJournal, index: int, call: OutgoingCall) -> OutgoingCall:
    """Return the call with what it continues, if its record says that."""
    entry = journal.get(Kind.CONTINUES, index)
    return call if entry is None else call._replace(continued=argument_of(journal, entry.value))


def voiding(journal: CallJournal, index: int, outcome: bytes) -> JournalEntry:
    """Return the entry that voids a call with this outcome."""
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
    """Void the calls that have failed since the journal's last interruption. `call_seqs` is as in the commit."""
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


def awaited_calls(work: FailedWork) -> set[tuple[str, int | None]]:
    """Return the sessions and the seqs of the children whose outcomes a continuation of this work may still fetch."""
    return {(session, seq) for _, session, seq in outstanding_calls(journal_of(work.steps, work.entries), work.call_seqs)}


def unsuccessful_children(journal: CallJournal, call_seqs: Sequence[Any]) -> Iterator[tuple[int, str, int | None]]:
    """Yield the index, the session and the seq, if that is known, of each child whose result the journal lacks."""
    for index, call in enumerate(journal.calls):
        if (returned := journal.get(Kind.RETURNED, index)) is None or (returned.value or ERROR).startswith(ERROR):
            yield index, call.session, recorded_seq(journal, call_seqs, index)


def continued(
    journal: CallJournal, former: Arguments, arguments: Arguments, has_state_changed: bool, choice: Choice | None
) -> list[JournalEntry]:
    changed = {name for name in (*former, *arguments) if former.get(name) != arguments.get(name)}
    entries = [one for one in journal.entries if one.kind != Kind.MESSAGE]
    if changed and (start := journal.get(Kind.STARTED, "")) is not None:
        items = [*start.value]
        seen = items[at := 6 if items[1] is None else 1]  # See `CallStart.stored`.
        items[at] = {} if LARGE_ARGUMENTS in changed else {name: one for name, one in seen.items() if name not in changed}
        entries = [one for one in entries if one.kind != Kind.STARTED]
        entries.insert(0, JournalEntry(Kind.STARTED, "", 0, items))
    if entries and has_state_changed:
        entries.append(JournalEntry(Kind.CHANGED, ""))
    if entries and choice is Choice.ANYWAY:
        entries.append(JournalEntry(Kind.CHOSEN, "", 0, choice))
    if journal.calls and entries[-1].kind != Kind.INTERRUPTED:
        earlier = journal.get(Kind.INTERRUPTED, "")
        entries.append(JournalEntry(Kind.INTERRUPTED, "", 0, {} if earlier is None else earlier.value))
    return entries


def going_on(journal: CallJournal) -> list[JournalEntry]:
    """Return the entries that let a parked call go on anyway. If its journal ends with an interruption, it still must."""
    interruption = [one for one in journal.entries[-1:] if one.kind == Kind.INTERRUPTED]
    return [JournalEntry(Kind.CHOSEN, "", 0, Choice.ANYWAY), *interruption]


def may_start_afresh(journal: CallJournal) -> bool:
    return bool(journal.entries) and journal.get(Kind.STOPPED, "") is None


def afresh(journal: CallJournal, now_us: int, *, keeps_message: bool) -> list[JournalEntry]:
    message = journal.get(Kind.MESSAGE, "") if keeps_message else None
    return [JournalEntry(Kind.STARTED, "", 0, (b"", {}, now_us)), *filter(None, [message])]


def stored_form(entries: Sequence[JournalEntry], *, is_logged: bool = False) -> tuple[Mapping[str, bytes], Sequence[bytes]]:
    if not entries:
        return {}, ()
    if is_logged:
        return LOGGED, [one.packed() for one in entries]
    return InlineForm(CallJournal(entries)).steps(), ()
