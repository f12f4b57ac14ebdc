"""Messages and acks, as users see them, and the records in a frame's payload.

A payload is a msgpack array of records; a record is an array whose first item is its kind. Message k of a run has the numbers
n = first_n + k and seq = first_seq + k. Kinds:

    RUN   [1, session, sender_id, first_n, first_seq, stored_at_us, [sent_at_us …], [body …]]
    SKIP  [2, session, sender_id, n, stored_at_us]      a number that was given up: it takes its n and no seq
    ALIAS [3, session, sender_id, n, seq, stored_at_us, digest]   a number whose message repeats the key of the one at `seq`: it
                                                        takes its n and no seq of its own
    KEYED [6, …, [key or None …]]                       a RUN, and the idempotency key of each of its messages
    TRIM  [5, session, before, stored_at_us]            the session's messages below the seq `before` are gone from here on
    FLOOR [4, upto, stored_at_us]                       all messages of the partition in frames up to `upto` are gone
    LEAPS [8, [[from_us, to_us] …], stored_at_us]       no time passed between these log times (``log_clock``): the
                                                        log's leaps from here on
    GONE  [7, session, sender_id, first_n, first_seq, stored_at_us, count, [[k, key, digest] …]]   what a store keeps of a run
                                                        that is gone, with the keys that still count: only in compacted frames
                                                        (``compaction``)
    REVISED [9, session, Properties, stored_at_us]      the session's properties from here on (``relays``)
    EDIT  [10, session, seq, revision, stored_at_us, body or None]   that message has this body from here on; None: it is
                                                        erased, for good

Readers get a KEYED as a RUN, without the keys, and an edited message as a run of its own, of the kind REPLACED or ERASED. In
a compacted frame, a text stands for a body that was taken out: its digest in hex if its key still counts, otherwise "".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count, repeat
from typing import Any, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import sender_of

RUN = 1
SKIP = 2
ALIAS = 3
FLOOR = 4
TRIM = 5
KEYED = 6
GONE = 7
LEAPS = 8
REVISED = 9
EDIT = 10
REPLACED = 11
ERASED = 12
EDITS = {RUN: "", REPLACED: "replaced", ERASED: "erased"}
"""The kinds of runs that readers get, and `Message.edit` for each."""


class Message(NamedTuple):
    """One message of a session. The order is `seq`; the times are only for show.

    `edit` is "replaced" if `body` is not the first one, "erased" if it is gone (and empty), and otherwise "".

    The tuple has these nine fields in every release, so unpacking it is safe. Later additions are attributes outside the tuple.
    """

    session: str
    seq: int
    sender: str
    sender_id: str
    n: int
    body: bytes
    sent_at_us: int
    stored_at_us: int
    edit: str = ""

    @property
    def unique_key(self) -> str:
        """`session_seq`: unique in the whole system, for ever."""
        return f"{self.session}_{self.seq}"


class Ack(NamedTuple):
    """Says that a message is stored: its number in the session, and on how many disks and machines it is (G1).

    `duplicate` is true if the program had sent the message before: then it was not stored again, and `seq` is the first one's.
    This is found by its idempotency key, or by its number if an outbox file was copied or restored. Retries that the client
    makes by itself do not count.

    The tuple has these nine fields in every release, so unpacking it is safe. Later additions are attributes outside the tuple.
    """

    session: str
    seq: int
    sender: str
    sender_id: str
    n: int
    copies: int
    epoch: int
    duplicate: bool
    machines: int = 1


class Run(NamedTuple):
    """Consecutive messages of one sender in one session."""

    kind: int
    session: str
    sender_id: str
    first_n: int
    first_seq: int
    stored_at_us: int
    sent_at_us: list[int]
    bodies: list[bytes]


class Skip(NamedTuple):
    """A number without a message: it was given up, and the sender's next message follows it."""

    kind: int
    session: str
    sender_id: str
    n: int
    stored_at_us: int


class Alias(NamedTuple):
    """A number whose message repeats an idempotency key: its answer is the seq of the message that had it first."""

    kind: int
    session: str
    sender_id: str
    n: int
    seq: int
    stored_at_us: int
    digest: bytes  # of its body (``keys``)


class Trim(NamedTuple):
    """From this record on, the messages of the session below the seq `before` are gone."""

    kind: int
    session: str
    before: int
    stored_at_us: int


class Floor(NamedTuple):
    """From this record on, all messages in frames up to `upto` are gone, whatever their session."""

    kind: int
    upto: int
    stored_at_us: int


class Leaps(NamedTuple):
    """From this record on, the log has these leaps, the earliest first (``log_clock``)."""

    kind: int
    leaps: Sequence[Sequence[int]]
    stored_at_us: int


class Gone(NamedTuple):
    """A run whose bodies a store has removed. Its numbers are kept, to answer retries (G5)."""

    kind: int
    session: str
    sender_id: str
    first_n: int
    first_seq: int
    stored_at_us: int
    messages: int
    keyed: list[list[Any]]  # [k, key, digest of the body] for each message k whose key still counts


class Properties(NamedTuple):
    """A session's properties."""

    content_type: str = ""
    closed: bool = False
    after: int = 0  # its last seq when it was last deleted
    life: int = 0  # how often it was deleted
    revision: int = 0  # each edit raises it, and so does each change of the other fields


NO_PROPERTIES = Properties()


class Revised(NamedTuple):
    """From this record on, the session has these properties."""

    kind: int
    session: str
    properties: Properties
    stored_at_us: int


class Edit(NamedTuple):
    """From this `revision` of its session on, the message `seq` has this body. None: it is erased."""

    kind: int
    session: str
    seq: int
    revision: int
    stored_at_us: int
    body: bytes | None


Numbered = Run | Skip | Alias | Gone
"""Records that take numbers."""

Unnumbered = Trim | Floor | Leaps | Revised | Edit
"""Records that take none."""

Record = Numbered | Unnumbered

_RUN_TYPES = [int, str, str, int, int, int, list, list]
_SKIP_TYPES = [int, str, str, int, int]
_ALIAS_TYPES = [int, str, str, int, int, int, bytes]
_KEYED_TYPES = [*_RUN_TYPES, list]
_TRIM_TYPES = [int, str, int, int]
_FLOOR_TYPES = [int, int, int]
_LEAPS_TYPES = [int, list, int]
_GONE_TYPES = [int, str, str, int, int, int, int, list]
_KEYED_GONE_TYPES = [int, str, bytes]
_REVISED_TYPES = [int, str, list, int]
_PROPERTIES_TYPES = [str, bool, int, int, int]
_EDIT_TYPES = [[int, str, int, int, int, body] for body in (bytes, str, type(None))]
_KEY_TYPES = {str, type(None)}
_new = tuple.__new__

pack_records: Callable[[list[Any]], bytes] = msgpack.Packer(use_bin_type=True, autoreset=True).pack
"""The payload of a frame. Records are tuples (or plain sequences) of the shapes above."""


def unpack_records(payload: bytes | memoryview) -> list[Record]:
    """The records of a payload. Raises `ProtocolError` if the bytes are not what `pack_records` makes."""
    return [unpack_record(item) for item in unpack_items(payload)]


def unpack_items(payload: bytes | memoryview) -> list[Any]:
    """The records of a payload as arrays, not checked yet: for `unpack_record` and `keys_of`."""
    try:
        raw = msgpack.unpackb(payload, use_list=True, raw=False, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame's payload is not msgpack: {error}") from None
    if not isinstance(raw, list):
        raise ProtocolError("a frame's payload is not an array of records")
    return raw


def unpack_record(item: Any) -> Record:
    """A record out of its array; raises `ProtocolError` for an unknown shape."""
    # No `match`: in Python 3.11 each `int(…)` or `str(…)` of a pattern costs 0.6 µs, and an index reads millions.
    if type(item) is list and item:
        types = [*map(type, item)]
        if types == _RUN_TYPES and item[0] in EDITS:
            if item[3] > 0 and item[4] > 0 and item[7] and len(item[6]) == len(item[7]):
                return _new(Run, item)
        elif types == _SKIP_TYPES and item[0] == SKIP and item[3] > 0:
            return _new(Skip, item)
        elif types == _KEYED_TYPES and item[0] == KEYED:
            if len(item[8]) == len(item[7]) and {*map(type, item[8])} <= _KEY_TYPES:
                return unpack_record([RUN, *item[1:8]])
        elif types == _ALIAS_TYPES and item[0] == ALIAS and item[3] > 0 and item[4] > 0:
            return _new(Alias, item)
        elif types == _GONE_TYPES and item[0] == GONE and min(item[3], item[4], item[6]) > 0:
            if all(type(key) is list and [*map(type, key)] == _KEYED_GONE_TYPES and 0 <= key[0] < item[6] for key in item[7]):
                return _new(Gone, item)
        elif types == _TRIM_TYPES and item[0] == TRIM and item[2] > 0:
            return _new(Trim, item)
        elif types == _FLOOR_TYPES and item[0] == FLOOR and item[1] > 0:
            return _new(Floor, item)
        elif types == _LEAPS_TYPES and item[0] == LEAPS and all(map(_is_leap, item[1])):
            return _new(Leaps, item)
        elif types == _REVISED_TYPES and item[0] == REVISED and [*map(type, item[2])] == _PROPERTIES_TYPES:
            return Revised(REVISED, item[1], Properties(*item[2]), item[3])
        elif types in _EDIT_TYPES and item[0] == EDIT and min(item[2:4]) > 0:
            return _new(Edit, item)
    raise ProtocolError(f"a record of unknown shape in a frame: kind {item[:1] if isinstance(item, list) else item!r}")


def _is_leap(item: Any) -> bool:
    return type(item) is list and [*map(type, item)] == [int, int] and item[0] < item[1]


def keys_of(item: list[Any]) -> list[str | None]:
    """The keys in a record's array, which `unpack_record` has checked; empty if it has none."""
    return item[8] if item[0] == KEYED else []


def messages_of(run: Run) -> list[Message]:
    """The run's messages, one by one, for readers."""
    kind, session, sender_id, first_n, first_seq, stored_at_us, sent_at_us, bodies = run
    if len(sent_at_us) != len(bodies):
        raise ValueError("a run has another number of times than of bodies")
    # Without a loop in Python: a reader that is far behind takes hundreds of thousands a second.
    same = repeat(session), count(first_seq), repeat(sender_of(sender_id)), repeat(sender_id), count(first_n)
    return [*map(_new, repeat(Message), zip(*same, bodies, sent_at_us, repeat(stored_at_us), repeat(EDITS.get(kind, ""))))]


def messages_in(session: str, raw: Iterable[Any]) -> tuple[list[Message], bool]:
    """The messages in a page's runs, which are unchecked arrays, and whether each run follows the one before.

    Raises `ValueError` or `TypeError` if they are not runs of this session.
    """
    messages: list[Message] = []
    next_seq, dense = 0, True
    known_id = sender = None
    for item in raw:
        kind, name, sender_id, n, seq, stored_at_us, sent_at_us, bodies = item
        edit, size = EDITS.get(kind), len(bodies)
        is_numbered = type(seq) is int and seq > 0 and type(n) is int
        if edit is None or name != session or not is_numbered or not size or size != len(sent_at_us):
            raise ValueError("a run of unknown shape, or of another session")
        if seq != next_seq and next_seq:
            dense = False
        next_seq = seq + size
        if size > 1:
            messages += messages_of(item)
            continue
        if sender_id != known_id or sender is None:  # most runs of a chat have one message, and few senders
            known_id, sender = sender_id, sender_of(sender_id)
        messages.append(_new(Message, (session, seq, sender, sender_id, n, bodies[0], sent_at_us[0], stored_at_us, edit)))
    return messages, dense


def part_of(run: Run, first_seq: int, count: int) -> Run:
    """The `count` messages of `run` from `first_seq` on, which must all be in it."""
    skip = first_seq - run.first_seq
    if skip == 0 and count == len(run.bodies):
        return run
    return run._replace(
        first_n=run.first_n + skip,
        first_seq=first_seq,
        sent_at_us=run.sent_at_us[skip : skip + count],
        bodies=run.bodies[skip : skip + count],
    )


def edited(run: Run, bodies: Mapping[int, bytes | None]) -> list[Run]:
    """The run as readers get it, if these messages of it, by seq, have other bodies now."""
    runs, at, end = list[Run](), run.first_seq, run.first_seq + len(run.bodies)
    for seq, body in sorted(bodies.items()):
        if at < seq:
            runs.append(part_of(run, at, seq - at))
        runs.append(part_of(run, seq, 1)._replace(kind=ERASED if body is None else REPLACED, bodies=[body or b""]))
        at = seq + 1
    return [*runs, part_of(run, at, end - at)] if at < end else runs
