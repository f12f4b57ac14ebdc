"""How a worker treats what an import has stored. Pure. Rules:

1. An imported call has already run in another system. An actor that begins with such calls is paused, and an operator decides
   whether they run again. ``old_imports`` has an exception.
2. An imported call that runs again sends nothing, because its sends were imported with their own sessions. If it would
   await a call, which cannot be left out, it is parked instead.
3. Neither of these applies to the messages that were still waiting for a state that has moved (``commits.origins``).
"""

from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from trilogue.actors.protocol.ids import (
    IMPORTED_ID,
    is_imported_id,
    sender_id_of,
    sender_of,
)
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.commit import HandlerCommit, ParkCause, Parked
from trilogue.commits.origins import Arrivals, SenderKind
from trilogue.durable.workers.rules.effects import PendingRun

IMPORTED: Final = "its calls were imported"
"""The start of the `Parked.reason` of an actor that is paused by rule 1."""


def pause_before(runs: Sequence[PendingRun], cursor: int, now_us: int) -> Parked | None:
    """Return the pause of an actor whose first calls are `runs`, after the seq `cursor`, or None if they may run (rule 1)."""
    for run in runs:
        if is_imported_id(run.sender_id) if cursor else run.sender_id.endswith(IMPORTED_ID):
            break
    else:
        return None
    if cursor:
        reason = f"{IMPORTED} without those up to seq {cursor}, so unpausing it may build a wrong state"
    else:
        reason = f"{IMPORTED}: unpausing it runs them again, with their steps and without their sends, to build its state"
    return Parked(reason, now_us, cursor, is_paused=True, cause=ParkCause.IMPORTED)


def awaits_decision(commit: HandlerCommit) -> bool:
    """Return whether the actor is paused before its imported calls, or until its state is imported."""
    return commit.parked is not None and commit.parked.cause in (ParkCause.IMPORTED, ParkCause.MOVING)


def repeating_text(call: OutgoingCall) -> str:
    """Return why an imported call is parked before it makes this call (rule 2)."""
    return (
        f"this imported call has already run in another system, and would call {call.method} of {call.session!r} a second "
        "time, with effects and an outcome that may differ. An export with states moves the actor without running it"
    )


def as_arrived(runs: Sequence[PendingRun], arrivals: Arrivals) -> list[PendingRun]:
    """Return the runs with the kinds of sender ids and the times that they had in the old system."""
    found = []
    for run in runs:
        rest: PendingRun | None = run
        while rest is not None and (at := bisect_left(arrivals, rest.first_seq, key=itemgetter(0))) < len(arrivals):
            last_seq, kind, stored_at_us = arrivals[at]
            first, rest = _cut(rest, last_seq + 1 - rest.first_seq)
            if not first.sender_id.endswith(SHARED_ID):  # An edited message has this id, and must not count as a handler's.
                first = first._replace(sender_id=sender_id_of(sender_of(first.sender_id), SenderKind(kind).outbox_id))
            found.append(first._replace(stored_at_us=stored_at_us))
        if rest is not None:
            found.append(rest)
    return found


def _cut(run: PendingRun, count: int) -> tuple[PendingRun, PendingRun | None]:
    """Return the run's first `count` messages, and the others if there are any."""
    if count >= len(run.bodies):
        return run, None

    def part(some: slice) -> PendingRun:
        return run._replace(bodies=run.bodies[some], headers=run.headers[some], sent_at_us=run.sent_at_us[some])

    return part(slice(count))._replace(size_bytes=0), part(slice(count, None))._replace(first_seq=run.first_seq + count)
