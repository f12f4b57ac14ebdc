"""Check the effects of wrong clocks against the true elapsed time of a seeded run. This shares no code with the product.

No key may expire early, no recent message may be deleted, and old messages must still be deleted. A message's true storage
time lies between its enqueueing and the sending of its frame, so only results that are wrong for that whole interval are
anomalies.
"""

from typing import Any

import msgpack

from history_checker.batches import records_in
from simulated.witness import crc_of

HONOURED_MS = 600
KEEP_MS = 700
SLACK_MS = 30
"""Allows for a few consecutive clock errors that are each within the tolerance, and so go undetected."""
LATE_MS = 700
"""The maximum delay of an expiry. Log time that is ahead runs slower, and setting a clock back makes later messages look
new."""


def check_log_clock(history: list[tuple[Any, ...]], frames: list[bytes], made_ms: dict[int, int], end_ms: int) -> list[str]:
    """Return all anomalies. An empty list means that the run passed."""
    found: list[str] = []
    handed: dict[tuple[str, str, int], int] = {}
    for kind, now, *fact in history:
        if kind == "handed":
            handed.setdefault((fact[1], fact[0], fact[2]), now)
    keys: dict[tuple[str, str], int] = {}  # (session, key) -> when its newest message was enqueued
    youngest: list[int] = [0]  # For each frame, when the newest message up to it was enqueued.
    floor = 0
    for frame in frames:
        made = made_ms[crc_of(frame)]
        newest = youngest[-1]
        for record in records_in(msgpack.unpackb(frame[64 : 64 + int.from_bytes(frame[44:48], "little")])):
            if record[0] in (1, 6):
                _, session, sender_id, first_n, *_ = record
                newest = max(newest, *(handed[session, sender_id, first_n + k] for k in range(len(record[7]))))
                for k, key in enumerate(record[8] if record[0] == 6 else ()):
                    since = made - keys.get((session, key), -HONOURED_MS)
                    if key is not None and since < HONOURED_MS - SLACK_MS:
                        found.append(f"key forgotten: {key} of {session} was stored again after {since} ms")
                    keys[session, key] = handed[session, sender_id, first_n + k]
            elif record[0] == 4:
                floor = max(floor, record[1])
                if made - youngest[record[1]] < KEEP_MS - SLACK_MS:
                    found.append(
                        f"young: messages only {made - youngest[record[1]]} ms old were expired up to frame {record[1]}"
                    )
        youngest.append(newest)
    for index, frame in enumerate(frames, 1):
        if index > floor and youngest[index] > youngest[index - 1] and made_ms[crc_of(frame)] < end_ms - KEEP_MS - LATE_MS:
            found.append(f"kept: frame {index} is {end_ms - made_ms[crc_of(frame)]} ms old, but has not expired")
            break
    return found
