"""Responds to retries by comparing them with the log's records for the same numbers (G5). Rules:

1. A retry with the same body is acked with the original's seq. If the number was abandoned, the retry is acked with seq 0,
   whatever its body. If the original repeated an idempotency key, the ack has the seq of the key's first message, and is marked
   `REPEATED_KEY`. If the original was trimmed, there is no body to compare, and the retry is acked with the original's seq.
2. A message with a different body is refused permanently. The other messages of its run are not affected. A
   conditional write is also refused if another call has taken its number (``conditional_writes``).
3. If a message's number was skipped and its key belongs to another message, the refusal of that key precedes the ack.
4. If no store could be read, the retry is refused temporarily.
"""

from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import Alias, Numbered, Run, TrimmedRun
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.sequencing.sequencer_events import AckedEffect, Effect, RefusedEffect, Retry, RunRefusal
from trilogue.wire import REPEATED_KEY

_SKIPPED = 0, None


def resolve_retry(retry: Retry, records: list[Numbered] | None) -> list[Effect]:
    """Return the responses to `retry`. `records` is None if no store could be read."""
    session, sender_id = retry.session, retry.sender_id
    if records is None:
        text = "no store could be read to check a retry: the request will be retried"
        count = len(retry.bodies)
        refusal = RunRefusal(session, sender_id, retry.first_n, count, Code.UNAVAILABLE, text, retry.first_n)
        return [RefusedEffect(retry.source, [refusal])]
    originals: dict[int, tuple[int, bytes | None]] = {}
    aliases: set[int] = set()
    for record in records:
        if isinstance(record, Run):
            for k, original in enumerate(record.bodies):
                originals[record.first_n + k] = (record.first_seq + k, original)
        elif isinstance(record, TrimmedRun):
            originals.update((record.first_n + k, (record.first_seq + k, None)) for k in range(record.messages))
        elif isinstance(record, Alias):
            originals[record.n] = (record.seq, record.digest)
            aliases.add(record.n)
        else:
            originals[record.n] = _SKIPPED
    acks: list[tuple[str, str, int, int, int, int]] = []
    refusals: list[RunRefusal] = []
    for n, body in enumerate(retry.bodies, retry.first_n):
        require(n in originals, f"number {n} of {sender_id!r} in {session!r} was assigned but is not in the log")
        seq, stored = originals[n]
        duplicate = REPEATED_KEY if n in aliases else True
        submitted = digest_of(body) if n in aliases and body is not None else body
        if retry.is_foreign or (stored is not None and submitted is not None and submitted != stored):
            text = f"number {n} of this outbox was used for another message, because the outbox was copied or restored: "
            text += "this message was not stored; send it again, and it is sent under a new id"
            refusals.append(RunRefusal(session, sender_id, n, 1, Code.CONFLICTING_RETRY, text, n))
            continue
        if acks and seq:
            _, _, first_n, count, first_seq, before = acks[-1]
            if first_seq and (first_n + count, first_seq + count, before) == (n, seq, duplicate):
                acks[-1] = (session, sender_id, first_n, count + 1, first_seq, duplicate)
                continue
        acks.append((session, sender_id, n, 1, seq, duplicate))
    effects: list[Effect] = [AckedEffect(retry.source, acks)] if acks else []
    if conflicts := [one for one in retry.conflicts if one.first_n >= retry.first_n and originals.get(one.first_n) == _SKIPPED]:
        effects.insert(0, RefusedEffect(retry.source, conflicts))
    return effects + ([RefusedEffect(retry.source, refusals)] if refusals else [])
