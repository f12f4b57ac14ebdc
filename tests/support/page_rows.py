"""Reads what servers return, for tests that have no client."""

from itertools import count
from typing import NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.protocol.messages import Message, MessageWithHeaders


def messages_of(run):
    """Return the messages of a run in the form that readers get."""
    kind, session, sender_id, n, seq, stored_at_us, sent_at_us, bodies, *headers = run
    edit = {1: "", 12: "erased"}.get(kind, "replaced")
    messages = [
        Message(session, seq + k, sender_id[:-33], sender_id, n + k, body, sent_at_us[k], stored_at_us, edit)
        for k, body in enumerate(bodies)
    ]
    return [*map(MessageWithHeaders.of, messages, *headers)] if headers else messages


class Row(NamedTuple):
    """A message with the position before it. A gap has no body, and counts `messages`."""

    frame: int
    passed: int
    session: str
    seq: int
    body: bytes | None
    messages: int = 1
    first_available: int = 0


def _columns(block):
    """Return a block's columns as those of a batch."""
    kind, sessions, *between, sizes, joined, keys, _, _ = block
    names = sessions if isinstance(sessions, list) else sessions.split("\0")
    bodies = [joined[sum(sizes[:k]) : sum(sizes[: k + 1])] for k in range(len(sizes))]
    return kind, names[0] if len(names) == 1 else names, *between, bodies, keys


def rows_of(entries):
    """Yield the messages and gaps of a page's entries, also those in changes."""
    for frame, passed, item in msgpack.unpackb(wire.encoder.encode(entries)):
        kind, *fields = item[2] if item[0] == 2 else item
        if kind == 1:
            session, first_seq, messages, first_available, _ = fields
            yield Row(frame, passed, session, first_seq, None, messages, first_available)
            continue
        places = iter(passed) if isinstance(passed, list) else count(passed)
        for _, sessions, _, _, _, seqs, _, _, bodies, keys, *_ in map(_columns, fields[0]) if kind == 3 else [[kind, *fields]]:
            assert keys is None
            for k, body in enumerate(bodies):
                seq = seqs[k] if isinstance(seqs, list) else seqs + k
                yield Row(frame, next(places), sessions[k] if isinstance(sessions, list) else sessions, seq, body)
