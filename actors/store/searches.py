"""Three searches of a store's reader thread: for new subscriptions, for exports and for retention.

CATCH_UP tells a new subscription's SessionActor what many sessions have after their given seqs. It returns a session's messages
only if they are few, and are whole records that no trim or edit has changed. For any other session, the last seq tells the
SessionActor to read ordinary pages, which apply the trims and edits.

An export asks which sessions a range of frames has changed, so that it need not look at the others.

``session.retention`` asks for a partition's newest frame that exceeds the limit for age or size:

- A search always finishes. Its work is bounded by counts and not by time, so a slow machine gets the same result.
- The result does not advance over a few frames that hold only retention's own records. Otherwise an idle partition would log
  low watermarks forever: the frame that holds one watermark would expire, and cause the next.
- The search remembers those frames, so an idle partition does not read them again.
"""

from collections.abc import Callable
from time import monotonic
from typing import Any, Final

import msgspec

from trilogue.actors.index.entries import IndexPart, ReadRecord, RecordLocation
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES, SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.format import records
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.compacted_frame import holds_only_watermarks, last_stored, payload_of_records
from trilogue.actors.protocol.format.records import ALIAS, BODIES, CLEARED, EDIT, FOLD, GONE, KEYED, KIND, RUN, SKIP, TRIM
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.store.frame_positions import FramePositions
from trilogue.wire import BATCH, BLOCK, split_names

SESSION_BYTES_MAX: Final = 64 * 1024
"""A session that lacks more than this is left to the pages."""
STEP_S: Final = 0.025
"""The response is cut short if its search of the index, or its reads, take this long."""

type _Wanted = tuple[int, str, RecordLocation]
"""A record, after its session's number in the request and its name."""
_OF_SESSIONS: Final = frozenset(
    {BLOCK, BATCH, records.THINNED, RUN, KEYED, SKIP, ALIAS, GONE, TRIM, records.REVISED, CLEARED, EDIT, FOLD}
)
IDLE_FRAMES_MAX: Final = 256
"""How many frames of watermarks the search steps back over. It must exceed 68: each of 34 rules may log one, in two frames."""

type ReadFrame = Callable[[int], bytes]


def catch_up(
    index: PartitionIndex, read: ReadRecord, sessions: list[str], afters: list[int], messages: int, size_bytes: int
) -> tuple[Any, ...]:
    """Build the response for the first few sessions, and at least one. Its runs fit the given credit."""
    heads, wanted = _locate(index, sessions, afters, messages, size_bytes)
    if wanted:
        oldest = min([location.frame_index for _, _, location in wanted])
        revised = index.maybe_revised(oldest, {session for _, session, _ in wanted})
        changed = {number for number, session, one in wanted if session in revised and _is_changed(index, session, one)}
        wanted = [one for one in wanted if one[0] not in changed] if changed else wanted
    reached = afters[: len(heads)]
    runs: list[Any] = []
    deadline = monotonic() + STEP_S
    for number, session, location in wanted:
        if runs and monotonic() > deadline and reached[number] == afters[number]:
            del heads[number:], reached[number:]
            break
        item = index.item_at(session, location, read)
        if item[KIND] in (RUN, KEYED) and location.first_seq == reached[number] + 1:  # Bodies may be gone.
            runs.append(item)
            reached[number] += len(item[BODIES])
    return heads, reached, reader_batch_of(runs) if runs else None


def _locate(
    index: PartitionIndex, sessions: list[str], afters: list[int], messages: int, size_bytes: int
) -> tuple[list[int], list[_Wanted]]:
    """Return the last seqs of as many sessions as fit the credit, and the records that they lack."""
    heads: list[int] = []
    wanted: list[_Wanted] = []
    deadline = monotonic() + STEP_S
    for number, (session, after) in enumerate(zip(sessions, afters, strict=True)):
        part = index.newest_part(session)
        head = part.last_seq if part is not None else 0
        if part is not None and 0 < (count := head - after) <= SHORT_PAGE_MESSAGES_MAX:
            locations = _whole_records(index, session, after, part)
            cost_bytes = MESSAGE_COST_BYTES * count
            for location in locations:
                cost_bytes += location.share_bytes
            if locations and cost_bytes <= SESSION_BYTES_MAX:
                messages -= count
                size_bytes -= cost_bytes
                if messages < 0 or size_bytes < 0:
                    return heads or [head], wanted
                for location in locations:
                    wanted.append((number, session, location))  # noqa: PERF401  # There is usually one.
        heads.append(head)
        if monotonic() > deadline:
            break
    return heads, wanted


def _whole_records(index: PartitionIndex, session: str, after: int, newest: IndexPart) -> list[RecordLocation]:
    """Return the records that have exactly the session's messages after this seq, if there are such."""
    if (last := newest.place(-1)).first_seq == after + 1:
        return [last]
    head = newest.last_seq
    locations = [*index.locations_from(session, after + 1)]
    is_whole = locations and locations[0].first_seq == after + 1
    return locations if is_whole and sum([one.messages for one in locations]) == head - after else []


def _is_changed(index: PartitionIndex, session: str, location: RecordLocation) -> bool:
    before, floor = index.removed(session)
    return location.first_seq < before or location.frame_index <= floor or location.first_seq <= index.last_edited(session)


class _RecordHead(msgspec.Struct, array_like=True, gc=False):
    kind: int
    sessions: Any  # A name or a list of them, or a batch if the kind is THINNED. Other kinds may have anything here.


_decode_heads: Final = msgspec.msgpack.Decoder(list[_RecordHead]).decode


def sessions_in(frame: bytes) -> set[str]:
    """Return the sessions that have records in this frame."""
    return {name for head in _decode_heads(payload_of_records(frame)) if head.kind in _OF_SESSIONS for name in _names_in(head)}


def _names_in(head: _RecordHead) -> list[str]:
    sessions = head.sessions[1] if head.kind == records.THINNED else head.sessions
    if head.kind == BLOCK:
        sessions = split_names(sessions)
    return [sessions] if isinstance(sessions, str) else sessions


def changed_sessions(above: int, upto: int, read_frame: Callable[[int], bytes], may_continue: Callable[[int], bool]) -> Any:
    """Build the CHANGED_SESSIONS response. `may_continue` gets the number of sessions so far."""
    names: set[str] = set()
    while above < upto:
        for head in _decode_heads(payload_of_records(read_frame(above := above + 1))):
            if head.kind not in _OF_SESSIONS:
                return None
            names.update(_names_in(head))
        if not may_continue(len(names)):
            break
    return [[name for name in names if not name.startswith(RESERVED)], above]


class RetentionSearch:
    def __init__(self, places: FramePositions, read_frame: ReadFrame, frame_bytes_max: int) -> None:
        self._places = places
        self._frame = read_frame
        self._frame_bytes_max = frame_bytes_max
        self._idle = range(0)  # Frames that are known to hold only watermarks.

    def upto(self, floor: int, upto: int, before_us: int, bytes_max: int) -> int:
        """Return the last expired frame from `floor` to `upto`, or `floor` if there is nothing to remove. A frame is expired if
        it is older than `before_us` or lies outside the newest `bytes_max` bytes."""
        old = self._older_than(before_us, floor, upto)
        if bytes_max < (upto - floor) * self._frame_bytes_max:
            old = max(old, self._places.before_last(upto, floor, bytes_max))
        return self._before_idle(floor, old)

    def older_than(self, before_us: int, upto: int) -> int:
        """Return the last frame up to `upto` whose records are all older than `before_us`."""
        return self._older_than(before_us, 0, upto)

    def _older_than(self, before_us: int, floor: int, upto: int) -> int:
        low, high = floor, upto  # Invariant: frame `low` is expired, and no frame after `high` is.
        while low < high:
            middle = at = (low + high + 1) // 2
            # A frame has no time if it is empty, or was lost on every store. It expires with the previous frame.
            while at > low and not (stored_at_us := last_stored(self._frame(at))):
                at = max(low, self._places.bounds(at)[0] - 1)
            if at == low or (stored_at_us or 0) < before_us:
                low = middle
            else:
                high = at - 1
        return low

    def _before_idle(self, floor: int, old: int) -> int:
        """Step back from frame `old` over the frames that hold only watermarks. Return `old` if they are too many."""
        at = old
        while at > floor and (at in self._idle or holds_only_watermarks(self._frame(at))):
            at -= 1
            if old - at > IDLE_FRAMES_MAX:
                return old
        self._idle = range(at + 1, old + 1)
        return at
