"""Release 0.2.0 has stored its imports and its handlers' first sends under one id, `FORMER_IMPORTED_ID`. Pure.

- That release announced that imported calls would run. So they wait only if the actor's first calls are missing.
- A committed send whose number an imported message has taken is stored under another sender id. That id depends only on the
  number, so every worker chooses the same.
"""

from trilogue.actors.protocol.ids import FORMER_IMPORTED_ID, OUTBOX_ID_HEX_DIGITS, sender_id_of, sender_of
from trilogue.commits.commit import DISPLACED_IDENTITIES, HandlerCommit
from trilogue.durable.workers.rules.effects import SendEffect


def displaced_writes(write: SendEffect, commit: HandlerCommit) -> list[SendEffect]:
    """Return the writes that replace a send whose numbers are taken, or [] if no import can be the cause."""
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
