"""Placements (`Placement`): messages of several senders that an import appends to a session at given seqs. Pure.

Each placement has a *marker*, which is a fingerprint of the session's imported input up to the placement's last message. The
marker is logged as a sender id, because the log keeps senders permanently. A logged marker therefore proves that this input was
imported, even after the messages are trimmed. These rules apply in order:

- If the session has the marker, the outcome is DONE and nothing is logged. A placement with neither messages nor an `Origin` is
  a *probe*: it gets MISSING if the session lacks the marker.
- A placement is refused if the session does not end at the seq `after`, or if it would add seqs to a session that stays closed.
  A message is stored only at the seq that the placement gives it.
- The first placement of a session may start at any seq, and so may one with an origin. One record accounts for the skipped
  seqs, and everything before them counts as trimmed.
- Before its messages, a placement merges its origin's properties into the session's (`merged`). Nothing is ever taken back, so
  an older origin changes nothing. The revision becomes at least the origin's, so that a reader who continues after a revision
  of that system misses no edit.
- Each message gets its sender's next number. A message without a body is logged as erased. A message that keeps the sender id
  of `Client.write` is marked as imported (``headers``).
- All records share one frame, and the response waits until that frame is committed, as for a mutation.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError, UsageError
from trilogue.actors.protocol.format.headers import check_packed, with_import_mark
from trilogue.actors.protocol.format.records import CLEARED, EDIT, GONE, REVISED, RUN, SKIP, TRIM, Properties
from trilogue.actors.protocol.ids import check_sender_id, check_writable, has_epochs, is_streamed
from trilogue.actors.protocol.limits import CONTENT_TYPE_BYTES_MAX, TIME_END_US, Limits
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome, MutationResult

IMPORT_SENDER: Final = "import"
"""The sender name for what an import itself adds: fillers for missing seqs, markers and edits."""
PLACED_SEQ_MAX: Final = 2**53
"""The highest seq that a placement may use. JSON readers cannot represent higher numbers exactly."""
ORIGIN_MARKERS_MAX: Final = 4
PLACED_RECORD_BYTES: Final = 704
"""An upper bound on the size of a placement's record, with one timestamp and without a body."""


class PlacedMessage(NamedTuple):
    sender_id: str
    sent_at_us: int
    body: bytes | None  # None for an erased message
    headers: bytes  # packed (``headers``)


def placed_messages(items: Iterable[Sequence[Any]]) -> list[PlacedMessage]:
    return [*map(tuple.__new__, repeat(PlacedMessage), items)]


def placed_bytes(body: bytes | None, headers: bytes) -> int:
    """Return an upper bound on the size of a message's records in a frame."""
    return (3 * PLACED_RECORD_BYTES if body is None else PLACED_RECORD_BYTES + len(body)) + len(headers)


def size_of(messages: Sequence[PlacedMessage]) -> int:
    return sum([placed_bytes(body, headers) for _, _, body, headers in messages])


def has_larger(messages: Sequence[PlacedMessage], content_bytes: int) -> bool:
    """Return whether the body and the headers of some message exceed this size."""
    return max([len(body or b"") + len(headers) for _, _, body, headers in messages], default=0) > content_bytes


class Origin(NamedTuple):
    """What a session has in the system from which it is moved, besides its messages."""

    properties: Properties
    markers: list[str]  # Further sender ids to log, unless the session has them.


class Placement(NamedTuple):
    """Appends `messages` with the seqs from `first_seq` on, if the session's last seq is `after`."""

    session: str
    marker: str
    after: int
    first_seq: int
    messages: list[PlacedMessage]
    origin: Origin | None = None

    @property
    def is_probe(self) -> bool:
        return not self.messages and self.origin is None

    @property
    def markers(self) -> list[str]:
        """Its own marker, and those of its origin."""
        return [self.marker, *(self.origin.markers if self.origin is not None else ())]

    @property
    def sender_ids(self) -> list[str]:
        """The senders whose last numbers are needed to decide the placement."""
        return [*dict.fromkeys([*self.markers, *map(_SENDER_ID, self.messages)])]

    @property
    def size_bytes(self) -> int:
        """An upper bound on the size of the placement's records in a frame."""
        records = 2 if self.origin is None else 6 + len(self.origin.markers)
        return records * PLACED_RECORD_BYTES + size_of(self.messages)


_SENDER_ID: Final = itemgetter(0)


def _origin_of(fields: wire.PropertiesFields, markers: list[str]) -> Origin:
    kind, _, *numbers = fields
    is_type = len(kind) <= CONTENT_TYPE_BYTES_MAX and kind.isascii() and kind.isprintable()
    if not is_type or min(numbers) < 0 or max(numbers) > PLACED_SEQ_MAX or len(markers) > ORIGIN_MARKERS_MAX:
        raise ProtocolError("a placement has an invalid origin")
    return Origin(Properties(*fields), markers)


def placed_messages_of(items: wire.PlacedMessages) -> list[PlacedMessage]:
    """Return a request's messages, and validate their times and headers. Raises `ProtocolError`."""
    if not items:
        return []
    _, times_us, _, headers = zip(*items, strict=True)
    if min(times_us) < 0 or max(times_us) >= TIME_END_US:
        raise ProtocolError("a placed message has an invalid time")
    if any(headers):
        check_packed([*filter(None, headers)])
    return placed_messages(items)


def placement_of(fields: wire.PlacementFields, limits: Limits) -> Placement:
    """Return a request's placement. Raises `ProtocolError` if it is invalid."""
    session, marker, after, first_seq, items, moved = fields
    origin = moved and _origin_of(*moved)
    messages = placed_messages_of(items)
    placement = Placement(session, marker, after, first_seq, messages, origin)
    if not 0 <= after < first_seq <= PLACED_SEQ_MAX + 1 - len(messages):
        raise ProtocolError("a placement has invalid seqs")
    if (after and first_seq != after + 1) if origin is None else origin.properties.after >= first_seq:
        raise ProtocolError("a placement has invalid seqs")
    markers = placement.markers
    if not {*markers}.isdisjoint(map(_SENDER_ID, messages)):
        raise ProtocolError("a placement has an invalid message")
    if size_of(messages[:-1]) > limits.submit_bytes_max:
        raise ProtocolError("a placement is too large")
    try:
        check_writable(session)
        # The marker must look like a mutation's sender id, because the sequencer refuses resubmitted runs from such ids.
        # Otherwise, a run sent under the marker would count as a retry, and be compared with every seq that the import skipped.
        if any(has_epochs(check_sender_id(one)) != (one in markers) or is_streamed(one) for one in placement.sender_ids):
            raise ProtocolError("a placement has an invalid outbox id")
    except UsageError as error:
        raise ProtocolError(str(error)) from None
    return placement


class PlacementDecision(NamedTuple):
    answer: MutationResult
    records: list[tuple[Any, ...]]
    last_n: dict[str, int]


def decide_placement(
    placement: Placement, head: int, last_n: Mapping[str, int], properties: Properties, body_bytes_max: int, now_us: int
) -> PlacementDecision:
    if (outcome := _outcome_without_change(placement, head, last_n, properties, body_bytes_max)) is not None:
        return PlacementDecision(MutationResult(outcome, 0, head, 0, properties), [], {})
    session, marker, _, first_seq, messages, _ = placement
    numbers = {one: 1 for one in placement.markers if not last_n.get(one)}
    numbers[marker] = first_seq - 1 - head or 1
    records: list[tuple[Any, ...]] = [(SKIP, session, one, 1, now_us) for one in numbers if one != marker]
    start, properties = _records_before_messages(placement, properties, now_us)
    marked = [one._replace(headers=with_import_mark(one.headers)) if one[0].endswith(SHARED_ID) else one for one in messages]
    placed, properties = records_of_messages(session, first_seq, marked, last_n, numbers, properties, now_us)
    answer = MutationResult(MutationOutcome.DONE, first_seq, first_seq + len(messages) - 1, 0, properties)
    return PlacementDecision(answer, [*records, *start, *placed], numbers)


def records_of_messages(
    session: str,
    first_seq: int,
    messages: Sequence[PlacedMessage],
    last_n: Mapping[str, int],
    numbers: dict[str, int],
    properties: Properties,
    now_us: int,
) -> tuple[list[tuple[Any, ...]], Properties]:
    """Return the records of these messages, and the new properties. `numbers` overrides `last_n`, and gets the changes."""
    records: list[tuple[Any, ...]] = []
    erasures: list[tuple[Any, ...]] = []
    seq = first_seq
    for sender_id, run in groupby(messages, _SENDER_ID):
        _, sent_at_us, bodies, headers = map(list, zip(*run, strict=True))
        first_n = (numbers[sender_id] if sender_id in numbers else last_n.get(sender_id, 0)) + 1
        numbers[sender_id] = first_n + len(bodies) - 1
        for at in [at for at, body in enumerate(bodies) if body is None] if None in bodies else ():
            bodies[at] = b""
            properties = properties._replace(revision=properties.revision + 1)
            erasures += (EDIT, session, seq + at, properties.revision, now_us, None), (REVISED, session, properties, now_us)
        record = (RUN, session, sender_id, first_n, seq, now_us, sent_at_us, bodies)
        records.append((*record, headers) if any(headers) else record)
        seq += len(bodies)
    return records + erasures, properties


def merged(ours: Properties, theirs: Properties, head: int) -> Properties:
    """Return the properties of a session that ends at `head`, after it has taken those of its origin."""
    if theirs.life > ours.life and theirs.after >= head:
        new = theirs._replace(revision=ours.revision)
    else:
        new = ours._replace(after=max(ours.after, theirs.after))
        if theirs.life == ours.life:
            new = new._replace(content_type=ours.content_type or theirs.content_type, closed=ours.closed or theirs.closed)
    return new._replace(revision=max(ours.revision + (new != ours), theirs.revision))


def _records_before_messages(placement: Placement, ours: Properties, now_us: int) -> tuple[list[tuple[Any, ...]], Properties]:
    """Return the records of the marker, the skipped seqs and the origin, and the resulting properties."""
    session, marker, head, first_seq, _, origin = placement
    new = ours if origin is None else merged(ours, origin.properties, head)
    skipped = first_seq - 1 - head
    records: list[tuple[Any, ...]] = []
    if ours.closed and skipped:  # No log has seqs of a closed session, so it is deleted first.
        ours = Properties(after=head, life=new.life, revision=ours.revision + 1)
        new = new._replace(revision=max(new.revision, ours.revision + 1))
        records += (TRIM, session, head + 1, now_us), (REVISED, session, ours, now_us)
    records.append((GONE, session, marker, 1, head + 1, now_us, skipped, []) if skipped else (SKIP, session, marker, 1, now_us))
    if new.after > ours.after:  # An index recognizes a deletion by this record, directly before the properties.
        records.append((TRIM, session, new.after + 1, now_us))
    if new != ours:
        records.append((CLEARED if ours.after < new.after < head else REVISED, session, new, now_us))
    if skipped:
        records.append((TRIM, session, first_seq, now_us))
    return records, new


def _outcome_without_change(
    placement: Placement, head: int, last_n: Mapping[str, int], properties: Properties, body_bytes_max: int
) -> MutationOutcome | None:
    if last_n.get(placement.marker):
        return MutationOutcome.DONE
    if placement.is_probe:
        return MutationOutcome.MISSING
    new = properties if placement.origin is None else merged(properties, placement.origin.properties, head)
    is_reopened = new.life > properties.life
    if (new.closed and placement.messages) or (properties.closed and not is_reopened and placement.first_seq > head + 1):
        return MutationOutcome.CLOSED
    if head != placement.after:
        return MutationOutcome.OVERTAKEN
    return MutationOutcome.TOO_LARGE if has_larger(placement.messages, body_bytes_max) else None
