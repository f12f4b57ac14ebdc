"""The records in a frame's payload. The record `Edit` is public, so it is defined in ``protocol.messages``.

A payload is a msgpack array of records, and a record is an array whose first item is its kind. Messages are stored as blocks
(`wire.Block`). Code that works on one session's messages sees a block as *runs* (``blocks``). Message k of a run has the
numbers n = first_n + k and seq = first_seq + k. A frame has a run as a record only if compaction has removed one of its bodies,
or if the frame has no blocks. The kinds are:

    BLOCK [21, …]                                       the columns of `wire.Block`
    THINNED [20, Batch, [count …], [keyed …]]           a block with trimmed runs. Each run has a count, which is 0 unless it is
                                                        trimmed. Its one row then stands for a GONE with the next `keyed`
    RUN   [1, session, sender_id, first_n, first_seq, stored_at_us, [sent_at_us …], [body …]]
    SKIP  [2, session, sender_id, n, stored_at_us]      an abandoned number, which consumes its n but no seq
    ALIAS [3, session, sender_id, n, seq, stored_at_us, digest]   a number whose message repeats the key of the message at
                                                        `seq`; it consumes its n but no new seq
    KEYED [6, …, [key or None …]]                       a RUN, plus the idempotency key of each message
    TRIM  [5, session, before, stored_at_us]            removes the session's messages below the seq `before`
    FLOOR [4, upto, stored_at_us]                       a low watermark: removes all messages in frames up to `upto`
    JUMPS [8, [[from_us, to_us] …], stored_at_us]       the log's current list of clock jumps (``log_clock``)
    GONE  [7, session, sender_id, first_n, first_seq, stored_at_us, count, [[k, key, digest] …]]   what remains of a trimmed
                                                        run, with its unexpired keys (``compacted_frame``), or the seqs
                                                        before an imported session's first message (``placements``)
    REVISED [9, session, Properties, stored_at_us]      the session's new properties (``mutations``)
    CLEARED [14, session, Properties, stored_at_us]     a REVISED for a partial deletion, which may end inside a run
    EDIT  [10, session, seq, revision, stored_at_us, body or None]   the message's new body; None erases it permanently
    EXPIRY [13, [[pattern, upto, kept] …], stored_at_us]   low watermarks by session name (`ExpiryRule`, ``watermarks``)
    INHERITED [15, [crc …], is_last, [run, messages …], stored_at_us]   begins a frame that was copied from a divided log
    SEALED [16, partitions, generation, frame, stored_at_us]   ends a log that is divided (``inherited_frames``)
    FOLD  [17, session, after_frame, upto_frame, first_seq, before, packed, stored_at_us]   restates the numbers of the
                                                        session's deleted messages in those frames (``folds``)
    OMITTED [18, [messages …], known_upto, stored_at_us]   stands for records that a store has removed after a FOLD

If any message of a RUN or KEYED has headers, the record ends with one further item, [packed headers …] (``headers``).

Readers receive a KEYED as a RUN without the keys. They receive an edited message as a separate run of kind REPLACED or ERASED.
If the edit's form is known (``body_forms``), the kind is FORMED plus that form instead of REPLACED.
In a compacted or inherited frame, a string replaces each removed body. The string is the body's hex digest if the message
has an unexpired key, and is empty in all other cases. A message's headers are removed together with its body.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, compress, count, repeat
from operator import ne, or_, sub
from typing import Any, Final, NamedTuple

import msgpack
import msgspec

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import erased_headers
from trilogue.actors.protocol.messages import Edit
from trilogue.wire import BATCH, BLOCK, Batch, Block, unpacked

RUN = 1
SKIP = 2
ALIAS = 3
FLOOR = 4
TRIM = 5
KEYED = 6
GONE = 7
JUMPS = 8
REVISED = 9
EDIT = 10
REPLACED = 11
ERASED = 12
EXPIRY = 13
CLEARED = 14
INHERITED = 15
SEALED = 16
FOLD = 17
OMITTED = 18
THINNED = 20
FORMED = 32
EDIT_FORMS = {FORMED + form: form for form in BodyForm if form}
"""Maps each kind that tells readers an edit's form to that form. These kinds are never stored."""
EDITS = {RUN: "", REPLACED: "replaced", ERASED: "erased", **dict.fromkeys(EDIT_FORMS, "replaced")}
"""Maps each kind of run that readers receive to its value of `Message.edit`."""

# The positions of a run's items. Hot paths index runs with these, because they get plain arrays, and converting each to a `Run`
# would cost more than the work itself. Other records that have a kind, a session or a sender have them at the same positions.
KIND: Final = 0
SESSION: Final = 1
SENDER_ID: Final = 2
FIRST_N: Final = 3
FIRST_SEQ: Final = 4
STORED_AT_US: Final = 5
SENT_AT_US: Final = 6
BODIES: Final = 7
KEYS: Final = 8  # only in a KEYED record
RUN_FIELDS: Final = 8
"""The length of a `Run`. A record with keys or headers is longer."""


class Run(NamedTuple):
    kind: int
    session: str
    sender_id: str
    first_n: int
    first_seq: int
    stored_at_us: int
    sent_at_us: list[int]
    bodies: list[bytes]

    @property
    def headers(self) -> Sequence[bytes]:
        return ()


class HeadedRun(Run):
    """A `Run` whose ninth item lists its messages' packed headers. `part_of` keeps the headers, but `_replace` drops them."""

    __slots__ = ()

    @property
    def headers(self) -> Sequence[bytes]:
        return self[-1]

    def __repr__(self) -> str:
        return f"HeadedRun{tuple(self)!r}"

    def __reduce__(self) -> tuple[Any, ...]:
        return run_of, (tuple(self),)


class Skip(NamedTuple):
    """Records that a sender abandoned the message number `n`, so that the sender's next message can follow without a gap."""

    kind: int
    session: str
    sender_id: str
    n: int
    stored_at_us: int


class Alias(NamedTuple):
    """Records that the sender's message `n` repeated an idempotency key. It is acked with the original message's `seq`."""

    kind: int
    session: str
    sender_id: str
    n: int
    seq: int
    stored_at_us: int
    digest: bytes  # of the message body (``idempotency_keys``)


class TrimRecord(NamedTuple):
    kind: int
    session: str
    before: int
    stored_at_us: int


class LowWatermark(NamedTuple):
    kind: int
    upto: int
    stored_at_us: int


class ExpiryRule(NamedTuple):
    """Removes the messages of each matching session in the frames up to `upto`, but spares the last `kept` of them."""

    pattern: str  # a case-sensitive shell glob
    upto: int
    kept: int = 0


class Expiry(NamedTuple):
    """A log record with retention rules. Each session is subject to the first rule that matches its name, if any."""

    kind: int
    rules: tuple[ExpiryRule, ...]
    stored_at_us: int


class ClockJumps(NamedTuple):
    """A log record that replaces the list of clock jumps. The earliest jump comes first (``log_clock``)."""

    kind: int
    jumps: Sequence[Sequence[int]]
    stored_at_us: int


class TrimmedRun(NamedTuple):
    """A run whose bodies were removed by compaction. Its seqs and sender numbers remain, to recognize retries."""

    kind: int
    session: str
    sender_id: str
    first_n: int
    first_seq: int
    stored_at_us: int
    messages: int
    keyed: list[list[Any]]  # [k, key, body digest] for each message k whose key has not expired


class Properties(NamedTuple):
    """A session's metadata, which mutations can change."""

    content_type: str = ""
    closed: bool = False
    after: int = 0  # the last deleted seq
    life: int = 0  # the number of times that the whole session was deleted
    revision: int = 0  # incremented by each edit and by each change of the other fields

    def exists_at(self, last_seq: int) -> bool:
        """Return whether a session with this last seq was created, or got a message, since its last deletion."""
        return bool(self.content_type) or last_seq > self.after

    @property
    def was_deleted(self) -> bool:
        """Whether the session, or its first messages, were ever deleted. It may have begun again since."""
        return self.life > 0 or self.after > 0


NO_PROPERTIES = Properties()


class Revised(NamedTuple):
    kind: int
    session: str
    properties: Properties
    stored_at_us: int


class Inherited(NamedTuple):
    """The first record of a frame that a child has copied from its parent."""

    kind: int
    crcs: list[int]  # This frame's header CRC in each earlier log, the parent's last.
    is_last: bool  # Whether the parent's log has ended with this frame.
    elsewhere: list[int]  # The pairs of `messages_before`.
    stored_at_us: int  # That of the parent's last record in this frame, or 0.

    @property
    def messages_before(self) -> dict[int, int]:
        """For the k-th run that a pattern reader counts, the number of messages just before it that are in other partitions."""
        return dict(zip(self.elsewhere[::2], self.elsewhere[1::2], strict=True))


class Sealed(NamedTuple):
    """Says that the log has ended with `frame`, and that the logs of this layout continue it."""

    kind: int
    partitions: int
    generation: int
    frame: int
    stored_at_us: int


class Fold(NamedTuple):
    """Restates the numbers of the session's records in the frames after `after_frame` and up to `upto_frame`.

    Those records have the seqs from `first_seq` up to but excluding `before`.
    """

    kind: int
    session: str
    after_frame: int
    upto_frame: int
    first_seq: int
    before: int
    packed: bytes  # `FoldedNumbers`
    stored_at_us: int


class Omitted(NamedTuple):
    """Stands for records that were removed because the frames up to `known_upto` restate them."""

    kind: int
    messages: list[int]  # How many messages a pattern reader counts for them. A span has a number for each of its last frames.
    known_upto: int
    stored_at_us: int


Numbered = Run | Skip | Alias | TrimmedRun
"""The record types that use up a sender's message number (n)."""

Unnumbered = TrimRecord | LowWatermark | Expiry | ClockJumps | Revised | Edit | Inherited | Sealed | Fold | Omitted
"""The record types that do not use up a sender's message number (n)."""

type Record = Numbered | Unnumbered

_RUN_TYPES = [int, str, str, int, int, int, list, list]
_KEYED_TYPES = [*_RUN_TYPES, list]
_HEADED_TYPES = [[*_RUN_TYPES, list], [*_KEYED_TYPES, list]]
_KEYED_GONE_TYPES = [int, str, bytes]
_PROPERTIES_TYPES = [str, bool, int, int, int]
_KEY_TYPES = {str, type(None)}
_new = tuple.__new__

pack_records: Callable[[list[Any]], bytes] = msgspec.msgpack.encode  # the bytes of `msgpack.packb`, four times as fast
"""Encodes records as a frame payload. Each record is a sequence in one of the layouts in the module docstring."""


def count_of(records: Iterable[Any]) -> int:
    """Return a frame's `Header.count`. A record counts as its messages, or else as 1, so compaction keeps the sum."""
    total = 0
    for record in records:
        if type(record) is Block:
            total += len(record.body_sizes)
        elif (kind := record[KIND]) == THINNED:
            _, batch, counts, _ = record
            total += len(batch) + sum([messages - 1 for messages in counts if messages])
        else:
            total += len(record[BODIES]) if kind in (RUN, KEYED) else TrimmedRun._make(record).messages if kind == GONE else 1
    return total % (1 << 32)  # An import may skip any number of seqs.


def unpack_records(payload: bytes | memoryview) -> list[Record]:
    """Decode the records of a payload. Raises `ProtocolError` if the bytes are not valid output of `pack_records`."""
    return [unpack_record(item) for item in unpack_items(payload)]


def unpack_items(payload: bytes | memoryview) -> list[Any]:
    """Decode a payload into unvalidated arrays, for use with `unpack_record` and `keys_of`. A block becomes its runs."""
    try:
        raw = msgpack.unpackb(payload, use_list=True, raw=False, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame's payload is not msgpack: {error}") from None
    if not isinstance(raw, list):
        raise ProtocolError("a frame's payload is not an array of records")
    return [*chain.from_iterable(map(items_in, raw))]


def items_in(record: Any) -> list[Any]:
    """Return the arrays of the runs in a decoded record that is a block, or else the record itself. Raises `ProtocolError`."""
    if type(record) is not list or not record or record[KIND] not in (BLOCK, BATCH, THINNED):
        return [record]
    try:
        if record[KIND] == THINNED:
            _, columns, counts, keyed = record
            runs = items_in(columns)
            for (k, messages), keys in zip(compress(enumerate(counts), counts), keyed, strict=True):
                runs[k] = [GONE, *runs[k][SESSION:SENT_AT_US], messages, keys]
            return runs
        kind = Block if record[KIND] == BLOCK else Batch
        rows: Any = msgspec.convert(record, kind, builtin_types=(bytes, memoryview))
        rows.check()
    except (ValueError, TypeError, IndexError) as error:
        raise ProtocolError(f"a block in a frame is malformed: {error}") from None
    return [*map(list, runs_of(unpacked([rows]) if kind is Block else rows, with_keys=True))]


def run_starts(batch: Batch) -> list[int]:
    sessions, rows = batch.sessions, len(batch.bodies)
    is_new: Iterable[object] | None = None
    if isinstance(sessions, list) and all(is_new := [*map(ne, sessions[1:], sessions)]):
        return [*range(rows)]
    for column in batch.senders, batch.origins, batch.stored_at_us:
        if isinstance(column, list):
            differs = map(ne, column[1:], column)
            is_new = differs if is_new is None else map(or_, is_new, differs)
    for numbers in batch.ns, batch.seqs:
        if isinstance(numbers, list):
            jumps = map(ne, map(sub, numbers[1:], numbers), repeat(1))
            is_new = jumps if is_new is None else map(or_, is_new, jumps)
    return [0] if is_new is None else [0, *compress(count(1), is_new)]


def runs_of(batch: Batch, *, with_keys: bool = False) -> list[Any]:
    """Return a batch's runs as tuples. They are those that readers get, unless `with_keys` asks for KEYED records."""
    rows = len(bodies := batch.bodies)
    starts = run_starts(batch) if rows > 1 else [0]
    keys, headers = batch.keys if with_keys else None, batch.headers
    if len(starts) == 1 and list not in map(type, firsts := (batch.sessions, batch.sender_ids, batch.ns, batch.seqs)):
        stored_at_us = batch.stored_at_us
        time_us = stored_at_us if isinstance(stored_at_us, int) else stored_at_us[0]
        runs: list[tuple[Any, ...]] = [(RUN, *firsts, time_us, batch.listed(batch.sent_at_us), bodies)]
        slices = [slice(rows)]
    else:
        columns: list[Any] = [
            batch.listed(batch.sessions),
            batch.listed(batch.sender_ids),
            batch.numbers(batch.ns),
            batch.numbers(batch.seqs),
            batch.listed(batch.stored_at_us),
        ]
        if len(starts) < rows:
            columns = [map(column.__getitem__, starts) for column in columns]
        slices = [*map(slice, starts, [*starts[1:], rows])]
        contents = (map(column.__getitem__, slices) for column in (batch.listed(batch.sent_at_us), bodies))
        runs = [*zip(repeat(RUN), *columns, *contents, strict=False)]
    if keys:
        own_keys = map(keys.__getitem__, slices)
        runs = [(KEYED, *run[SESSION:], own) if any(own) else run for run, own in zip(runs, own_keys, strict=True)]
    if headers:
        own_headers = map(headers.__getitem__, slices)
        runs = [(*run, own) if any(own) else run for run, own in zip(runs, own_headers, strict=True)]
    return runs


def is_plain_run(item: Any) -> bool:
    """Return whether an array is a valid run without keys or headers."""
    # A store indexes millions of these. Single tests are faster than a list of the types, and much faster than `match`.
    if type(item) is not list or len(item) != RUN_FIELDS:
        return False
    kind, session, sender_id, first_n, first_seq, stored_at_us, sent_at_us, bodies = item
    return (
        type(kind) is type(first_n) is type(first_seq) is type(stored_at_us) is int
        and type(session) is type(sender_id) is str
        and type(sent_at_us) is type(bodies) is list
        and kind in EDITS
        and first_n > 0
        and first_seq > 0
        and len(sent_at_us) == len(bodies) > 0
    )


def unpack_record(item: Any) -> Record:
    """Convert an array to a record. Raises `ProtocolError` for an unknown shape."""
    if is_plain_run(item):
        return _new(Run, item)
    if type(item) is list and item:
        types = [*map(type, item)]
        if (record := _longer_run(item, types) or _other_record(item, types)) is not None:
            return record
    raise ProtocolError(f"a record of unknown shape in a frame: kind {item[:1] if isinstance(item, list) else item!r}")


def _longer_run(item: list[Any], types: list[type]) -> Record | None:
    """Convert a run that has keys or headers. Return None if `item` is something else."""
    if types == _KEYED_TYPES and item[KIND] == KEYED:
        keys = item[KEYS]
        if len(keys) == len(item[BODIES]) and {*map(type, keys)} <= _KEY_TYPES:
            return unpack_record([RUN, *item[SESSION:RUN_FIELDS]])
    elif types in _HEADED_TYPES:
        *run, headers = item
        is_run = item[KIND] in EDITS if len(run) == RUN_FIELDS else item[KIND] == KEYED
        if is_run and len(headers) == len(item[BODIES]) and {*map(type, headers)} == {bytes}:
            return _new(HeadedRun, (*unpack_record(run), headers))
    return None


def _other_record(item: list[Any], types: list[type]) -> Record | None:
    """Convert a record that is not a run. Return None if `item` is invalid."""
    layout = _LAYOUTS.get(item[KIND]) if types[KIND] is int else None
    if layout is None or types not in layout.shapes:
        return None
    record: Record = _new(layout.record_class, item)
    if not layout.is_valid(record):
        return None
    if isinstance(record, Expiry):
        return record._replace(rules=tuple(map(ExpiryRule._make, record.rules)))
    if isinstance(record, Revised):
        return record._replace(properties=Properties._make(record.properties))
    return record


def _is_trimmed_run(run: TrimmedRun) -> bool:
    if min(run.first_n, run.first_seq, run.messages) <= 0:
        return False
    if not all(type(key) is list and [*map(type, key)] == _KEYED_GONE_TYPES for key in run.keyed):
        return False
    return all(0 <= k < run.messages for k, _, _ in run.keyed)


def _is_clock_jump(item: Any) -> bool:
    if type(item) is not list or [*map(type, item)] != [int, int]:
        return False
    from_us, to_us = item
    return bool(from_us < to_us)


def _is_expiry_rule(item: Any) -> bool:
    if type(item) is not list or [*map(type, item)] != [str, int, int]:
        return False
    _, upto, kept = item
    return bool(upto >= 0 and kept >= 0)


def _is_revised(revised: Revised) -> bool:
    return [*map(type, revised.properties)] == _PROPERTIES_TYPES


def _is_inherited(record: Inherited) -> bool:
    return {*map(type, record.crcs + record.elsewhere)} == {int} and len(record.elsewhere) % 2 == 0


def _is_fold(fold: Fold) -> bool:
    return 0 <= fold.after_frame < fold.upto_frame and 0 < fold.first_seq <= fold.before


def _is_omitted(omitted: Omitted) -> bool:
    return all(type(count) is int and count >= 0 for count in omitted.messages)


class _Layout(NamedTuple):
    """How to read one kind of record: its class, the possible types of its items, and a check of their values."""

    record_class: Any
    shapes: list[list[type]]
    is_valid: Callable[[Any], bool]


_LAYOUTS: Final = {
    SKIP: _Layout(Skip, [[int, str, str, int, int]], lambda skip: skip.n > 0),
    ALIAS: _Layout(Alias, [[int, str, str, int, int, int, bytes]], lambda alias: alias.n > 0 and alias.seq > 0),
    GONE: _Layout(TrimmedRun, [[int, str, str, int, int, int, int, list]], _is_trimmed_run),
    TRIM: _Layout(TrimRecord, [[int, str, int, int]], lambda trim: trim.before > 0),
    FLOOR: _Layout(LowWatermark, [[int, int, int]], lambda floor: floor.upto > 0),
    JUMPS: _Layout(ClockJumps, [[int, list, int]], lambda record: all(map(_is_clock_jump, record.jumps))),
    EXPIRY: _Layout(Expiry, [[int, list, int]], lambda expiry: all(map(_is_expiry_rule, expiry.rules))),
    REVISED: _Layout(Revised, [[int, str, list, int]], _is_revised),
    CLEARED: _Layout(Revised, [[int, str, list, int]], _is_revised),
    INHERITED: _Layout(Inherited, [[int, list, bool, list, int]], _is_inherited),
    SEALED: _Layout(Sealed, [[int, int, int, int, int]], lambda sealed: sealed.partitions > 0),
    FOLD: _Layout(Fold, [[int, str, int, int, int, int, bytes, int]], _is_fold),
    OMITTED: _Layout(Omitted, [[int, list, int, int]], _is_omitted),
    EDIT: _Layout(
        Edit,
        [[int, str, int, int, int, body] for body in (bytes, str, type(None))],
        lambda edit: edit.seq > 0 and edit.revision > 0,
    ),
}


def stored_at_of(item: list[Any]) -> int:
    stored_at_us: int = item[STORED_AT_US] if item[KIND] in (RUN, KEYED, GONE) else unpack_record(item).stored_at_us
    return stored_at_us


def keys_of(item: list[Any]) -> list[str | None]:
    """Return the keys in a record's array, or an empty list if it has none. `unpack_record` must have validated the array."""
    return item[KEYS] if item[KIND] == KEYED else []


def headers_of(item: Sequence[Any]) -> Sequence[bytes]:
    """Return a run's packed headers, or an empty sequence. `item` is an array, as stored in a frame or as sent to readers."""
    fields = RUN_FIELDS + 1 if item[KIND] == KEYED else RUN_FIELDS
    return item[-1] if len(item) > fields else ()


def run_of(item: Sequence[Any]) -> Run:
    """Convert an array that a reader has received to a `Run`, without validation. Raises `TypeError` for a wrong length."""
    return _new(HeadedRun, item) if len(item) == RUN_FIELDS + 1 else Run._make(item)


def readable_run(item: Sequence[Any]) -> Run:
    """Convert the array of a RUN or KEYED record to the run that readers receive, without validation."""
    headers = item[KEYS + 1 :] if item[KIND] == KEYED else item[RUN_FIELDS:]
    return run_of((RUN, *item[SESSION:RUN_FIELDS], *headers))


def size_of(run: Run) -> int:
    size = sum(map(len, run[BODIES]))
    return size if len(run) == RUN_FIELDS else size + sum(map(len, run.headers))


def part_of(run: Run, first_seq: int, count: int) -> Run:
    """Return the sub-run of `count` messages that starts at `first_seq`. All of them must be in `run`."""
    skip = first_seq - run.first_seq
    if skip == 0 and count == len(run.bodies):
        return run
    part = Run(
        kind=run.kind,
        session=run.session,
        sender_id=run.sender_id,
        first_n=run.first_n + skip,
        first_seq=first_seq,
        stored_at_us=run.stored_at_us,
        sent_at_us=run.sent_at_us[skip : skip + count],
        bodies=run.bodies[skip : skip + count],
    )
    return (
        _new(HeadedRun, (*part, headers))
        if len(run) > RUN_FIELDS and any(headers := run.headers[skip : skip + count])
        else part
    )


def edited(run: Run, bodies: Mapping[int, bytes | None], forms: Mapping[int, BodyForm] | None = None) -> list[Run]:
    """Apply the edits `bodies` ({seq: new body}) to a run, and return the resulting runs as readers receive them."""
    runs: list[Run] = []
    at = run.first_seq
    end = run.first_seq + len(run.bodies)
    for seq, body in sorted(bodies.items()):
        if at < seq:
            runs.append(part_of(run, at, seq - at))
        one = part_of(run, seq, 1)  # A new body keeps the message's headers, and an erasure removes them.
        if body is None:
            left = [*filter(None, map(erased_headers, one.headers))]
            runs.append(run_of((ERASED, *one[SESSION:BODIES], [b""], *([left] if left else ()))))
        else:
            kind = FORMED + form if forms and (form := forms.get(seq)) else REPLACED
            runs.append(run_of((kind, *one[SESSION:BODIES], [body], *one[RUN_FIELDS:])))
        at = seq + 1
    return [*runs, part_of(run, at, end - at)] if at < end else runs
