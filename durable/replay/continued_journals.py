"""Turns the journal of a failed call into that of its continuation, and applies an operator's `Choice`. Pure. Rules:

1. The copy of the former message is dropped, because the continuation has a message of its own.
2. A parent may pass other arguments. What the journal has of the former ones is dropped too.
3. The journal ends with an interruption (``children.continuing``), even if the call was skipped while it was waiting.
4. It notes whether the actor's state has changed since the failure, and whether the call is to go on anyway (``premises``).
5. A call that starts afresh keeps only the time of that choice, which gives it a new key. A stopped call never does.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from trilogue.commits.calls.call_messages import Arguments
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS
from trilogue.commits.calls.outcomes import ERROR
from trilogue.commits.failures import FailedWork
from trilogue.durable.replay.children.continuing import outstanding_calls, recorded_seq
from trilogue.durable.replay.inline_form import InlineForm, journal_of
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind
from trilogue.durable.replay.recorder import LOGGED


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
    """Return the entries of a continuation, given the arguments of both calls."""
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
    return [
        JournalEntry(Kind.CHOSEN, "", 0, Choice.ANYWAY),
        *(one for one in journal.entries[-1:] if one.kind == Kind.INTERRUPTED),
    ]


def may_start_afresh(journal: CallJournal) -> bool:
    """Return whether the call has a past to drop, and has not got a stop (rule 5)."""
    return bool(journal.entries) and journal.get(Kind.STOPPED, "") is None


def afresh(journal: CallJournal, now_us: int, *, keeps_message: bool) -> list[JournalEntry]:
    """Return the entries of a call that starts afresh (rule 5)."""
    message = journal.get(Kind.MESSAGE, "") if keeps_message else None
    return [JournalEntry(Kind.STARTED, "", 0, (b"", {}, now_us)), *filter(None, [message])]


def stored_form(entries: Sequence[JournalEntry], *, is_logged: bool = False) -> tuple[Mapping[str, bytes], Sequence[bytes]]:
    """Return a commit's `steps`, and the entries for its log."""
    if not entries:
        return {}, ()
    if is_logged:
        return LOGGED, [one.packed() for one in entries]
    return InlineForm(CallJournal(entries)).steps(), ()
