"""Compares retries with the log's records for the same numbers, so that each message is stored exactly once. Pure.

A retry with the same body gets the original's seq, and so does one whose original was trimmed, which leaves no body to compare.
A retry with another body is refused permanently. A conditional write is also refused if another call has taken its number
(``conditional_writes``). If no store could be read, the retry is refused temporarily.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import Alias, Numbered, Run, TrimmedRun
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.sequencing.sequencer_events import AckedEffect, Effect, RefusedEffect, Retry, RunRefusal

UNREAD_TEXT: Final = "no store could be read to check a retry: the request will be retried"
CONFLICT_TEXT: Final = (
    "number {} of this outbox was used for another message, because the outbox was copied or restored: "
    "this message was not stored; send it again, and it is sent under a new id"
)


class Original(NamedTuple):
    """What the log has under one number. The seq is 0 if the number was skipped."""

    seq: int
    body: bytes | None = None  # An alias has only the digest.
    is_alias: bool = False

    def differs_from(self, body: bytes | None) -> bool:
        """Return whether both bodies are known, and differ."""
        return self.body is not None and body is not None and self.body != (digest_of(body) if self.is_alias else body)


def originals_in(records: Iterable[Numbered]) -> dict[int, Original]:
    """Return the original of each number in one sender's records."""
    originals: dict[int, Original] = {}
    for record in records:
        if isinstance(record, Run):
            originals.update((record.first_n + k, Original(record.first_seq + k, one)) for k, one in enumerate(record.bodies))
        elif isinstance(record, TrimmedRun):
            originals.update((record.first_n + k, Original(record.first_seq + k)) for k in range(record.messages))
        else:
            originals[record.n] = Original(record.seq, record.digest, True) if isinstance(record, Alias) else Original(0)
    return originals


def resolve_write(retry: Retry, records: list[Numbered] | None) -> list[Effect]:
    """Return the responses to the retry of a conditional write. `records` is None if no store could be read."""
    session, sender_id = retry.session, retry.sender_id
    if records is None:
        refusal = RunRefusal(session, sender_id, retry.first_n, len(retry.bodies), Code.UNAVAILABLE, UNREAD_TEXT, retry.first_n)
        return [RefusedEffect(retry.source, [refusal])]
    originals = originals_in(records)
    acks: list[tuple[str, str, int, int, int, int]] = []
    refusals: list[RunRefusal] = []
    for n, body in enumerate(retry.bodies, retry.first_n):
        require(n in originals, f"number {n} of {sender_id!r} in {session!r} was assigned but is not in the log")
        if retry.is_foreign or originals[n].differs_from(body):
            refusals.append(RunRefusal(session, sender_id, n, 1, Code.CONFLICTING_RETRY, CONFLICT_TEXT.format(n), n))
        else:
            acks.append((session, sender_id, n, 1, originals[n].seq, True))
    effects: list[Effect] = [AckedEffect(retry.source, acks)] if acks else []
    return effects + ([RefusedEffect(retry.source, refusals)] if refusals else [])
