"""Turns the journal of a failed call into that of its continuation (``continuations``). Pure. Rules:

1. The copy of the former message is dropped, because the continuation has a message of its own.
2. A parent may pass other arguments. What the journal has of the former ones is dropped too.
3. The journal ends with an interruption (``children.continuing``), even if the call was skipped while it was waiting.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from trilogue.client.calls.call_messages import Arguments
from trilogue.client.calls.large_values import LARGE_ARGUMENTS
from trilogue.client.commits.failures.notes import FailedWork
from trilogue.durable.replay.children.continuing import outstanding_calls
from trilogue.durable.replay.inline_form import InlineForm, journal_of
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind


def awaited_calls(work: FailedWork) -> set[tuple[str, int | None]]:
    """Return the sessions and the seqs of the children whose outcomes a continuation of this work may still fetch."""
    return {(session, seq) for _, session, seq in outstanding_calls(journal_of(work.steps, work.entries), work.call_seqs)}


def continued_journal(
    steps: Mapping[str, bytes], logged: Sequence[bytes], former: Arguments, arguments: Arguments
) -> tuple[Mapping[str, bytes], Sequence[bytes]]:
    """Return the `steps` and the logged entries of the continuation, given the arguments of both calls."""
    if not steps:
        return {}, ()
    journal = journal_of(steps, logged)
    changed = {name for name in (*former, *arguments) if former.get(name) != arguments.get(name)}
    entries = [one for one in journal.entries if one.kind != Kind.MESSAGE]
    if changed and (start := journal.get(Kind.STARTED, "")) is not None:
        state, seen, *rest = start.value
        unchanged = {} if LARGE_ARGUMENTS in changed else {name: one for name, one in seen.items() if name not in changed}
        entries = [one for one in entries if one.kind != Kind.STARTED]
        entries.insert(0, JournalEntry(Kind.STARTED, "", 0, (state, unchanged, *rest)))
    if journal.calls and entries[-1].kind != Kind.INTERRUPTED:
        earlier = journal.get(Kind.INTERRUPTED, "")
        entries.append(JournalEntry(Kind.INTERRUPTED, "", 0, {} if earlier is None else earlier.value))
    if logged and entries:
        return steps, [one.packed() for one in entries]
    return InlineForm(CallJournal(entries)).steps([None] * len(entries)), ()
