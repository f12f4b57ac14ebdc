"""How a worker treats what an import has stored. Pure. Rules:

1. An imported call has already run in another system. An actor that begins with such calls is paused, and an operator decides
   whether they run again. An import of an earlier release announced that they would run, so those calls wait only if the
   actor's first calls are missing.
2. An imported call that runs again sends nothing, because its sends were imported with their own sessions.
3. An earlier release imported messages under the sender id of a handler's first sends. A committed send whose number such a
   message has taken is stored under another sender id. That id depends only on the number, so every worker chooses the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from trilogue.actors.protocol.ids import (
    FORMER_IMPORTED_ID,
    IMPORTED_ID,
    OUTBOX_ID_HEX_DIGITS,
    is_imported_id,
    sender_id_of,
    sender_of,
)
from trilogue.client.commits.commits import DISPLACED_IDENTITIES, HandlerCommit, Parked
from trilogue.durable.workers.rules.effects import PendingRun, SendEffect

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
        reason = f"{IMPORTED} without those up to seq {cursor}, so resuming it may build a wrong state"
    else:
        reason = f"{IMPORTED}: resuming it runs them again, with their steps and without their sends, to build its state"
    return Parked(reason, now_us, cursor, is_paused=True)


def awaits_decision(commit: HandlerCommit) -> bool:
    """Return whether the actor is paused before its imported calls."""
    return commit.parked is not None and commit.parked.reason.startswith(IMPORTED)


def displaced_writes(write: SendEffect, commit: HandlerCommit) -> list[SendEffect]:
    """Return the writes that replace a send whose numbers are taken, or [] if no import can be the cause (rule 3)."""
    if not write.sender_id.endswith(FORMER_IMPORTED_ID):
        return []
    if len(write.bodies) == 1:
        identity = DISPLACED_IDENTITIES + write.first_n
        sender_id = sender_id_of(sender_of(write.sender_id), f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
        return [write._replace(sender_id=sender_id, first_n=1)]
    if commit.call_seqs:  # The seqs of awaited calls are computed from that of their run, which must stay whole.
        return []
    # Some of the run's messages may be stored, so each is tried on its own.
    return [write._replace(first_n=n, bodies=[body]) for n, body in enumerate(write.bodies, write.first_n)]
