"""Writes the journal entry of a one-way call that has left before its commit, which only release 0.9.0 and earlier ones do."""

from trilogue.commits.calls.call_messages import unpack_call
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.matching import call_record


def leave_early(ctx):
    """In a call's first attempt, let its last send leave with the next awaited call."""
    if not (attempt := ctx._call.own_requests().attempt).has_past:
        session, body = send = ctx._call.sends.pop()
        call = unpack_call(body)
        record = call_record(session, call.method, call.arguments, b"")._replace(branch=None)
        attempt.recorder.add(JournalEntry(Kind.LEFT, "", 0, record))
        ctx._call._leave([send])
