"""Reads a partition's frames in order for a reader that follows a pattern (``protocol.delivery.pattern_pages``). Rules:

1. A frame may still contain messages that were later edited or removed. So every message is checked against the index, and is
   returned in its current form.
2. A reader that starts at the beginning of the log first gets a *baseline*. The baseline records the last indexed frame, and
   the retention watermarks at that moment. Up to that frame, a message is silently omitted if those watermarks, a trim or a
   deletion removed it. Any other removed message is reported as a gap.
3. Folded messages are only counted. The trimmed run that follows them is the gap that reports them.
4. A reader of changes (``protocol.delivery.pattern_changes``) does not get those up to its baseline, because its messages
   already reflect them. Nor does it get an edit that a later one in the requested frames supersedes.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from operator import itemgetter
from typing import Any, Final

import msgspec

from trilogue.actors.index.partition import PartitionIndex, ReadRecord
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, expired_frames, has_expired
from trilogue.actors.protocol.delivery.pattern_pages import (
    MESSAGE_OVERHEAD_BYTES,
    NUMBER_END,
    PageBuilder,
    PageQuery,
    RemovedMessages,
    Revised,
    Runs,
    gap_of,
    outline_of,
    unpack_arrays,
)
from trilogue.actors.protocol.delivery.slotted_runs import SlottedCache
from trilogue.actors.protocol.format.compacted_frame import last_stored, payload_of_records
from trilogue.actors.protocol.format.frames import SPAN_VERSION, version_in
from trilogue.actors.protocol.format.inherited_frames import counted_runs
from trilogue.actors.protocol.format.records import (
    EDIT,
    GONE,
    INHERITED,
    KEYED,
    KEYS,
    KIND,
    OMITTED,
    RUN,
    SESSION,
    TRIM,
    Run,
    TrimmedRun,
    TrimRecord,
    part_of,
    unpack_records,
)
from trilogue.actors.protocol.format.spans import last_index_of, span_of
from trilogue.actors.protocol.format.watermarks import Rules, Watermarks
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.messages import Edit


class _RunHead(msgspec.Struct, array_like=True, gc=False, tag=RUN):
    """The beginning of a RUN record. The decoder skips the rest, which takes a quarter of the time."""

    session: str


_decode_heads: Final = msgspec.msgpack.Decoder(list[_RunHead]).decode


def _sessions_of_runs(payload: memoryview) -> list[str] | None:
    """Return the session of each record, or None unless all are of the kind RUN."""
    try:
        return [head.session for head in _decode_heads(payload)]
    except msgspec.ValidationError:
        return None


def _runs_in(payload: bytes | memoryview) -> tuple[Runs, frozenset[int]]:
    """Return a frame's runs in the form that readers receive, and the kinds of its records."""
    runs: Runs = unpack_arrays(payload)
    kinds = frozenset(map(itemgetter(KIND), runs))
    if kinds & {INHERITED, OMITTED}:
        runs = [*counted_runs(unpack_records(payload))]
    elif kinds != {RUN}:
        runs = [
            (RUN, *one[SESSION:KEYS], *one[KEYS + 1 :]) if one[KIND] == KEYED else one
            for one in runs
            if one[KIND] in (RUN, KEYED, GONE)
        ]
    return runs, kinds


def origin_of(index: PartitionIndex) -> list[Any]:
    """Build the response to ORIGIN, which tells a pattern reader where the log begins. The response has the frame up to which
    retention has removed all messages, and the reader's baseline (rule 2)."""
    marks = index.watermarks
    expired = [
        min(0 if rule.kept else rule.upto for rule in rules if not rule.pattern.startswith(HIDDEN))
        for rules in marks.expiries
        if any(rule.pattern == "*" for rule in rules)
    ]
    reached = sorted(
        pair for rules in marks.expiries for pair in zip(_keys_of(rules), (rule.upto for rule in rules), strict=True)
    )
    return [max([marks.floor, *expired]), [index.upto, marks.floor, *chain.from_iterable(reached)]]


def _keys_of(rules: Rules) -> Iterator[int]:
    """Yield a key (a checksum) that identifies each retention rule.

    The key also covers the preceding rules, because they affect which sessions the rule applies to.
    """
    key = 0
    for rule in rules:
        yield (key := zlib.crc32(f"{rule.pattern}\0{rule.kept}\0".encode(), key))


def _watermarks_at(baseline: Sequence[int], now: Watermarks) -> Watermarks:
    """Return the retention watermarks as they were when the reader started, from the reader's `baseline` (rule 2).

    The baseline lists (key, watermark) for each retention rule. A retention rule that was added since then gets watermark 0.
    If one was dropped since then (``watermarks``, rule 3), the messages that it removed are reported as gaps.
    """
    _frame, floor, *pairs = baseline if len(baseline) > 1 else (0, 0)
    reached = dict(zip(pairs[::2], pairs[1::2], strict=False))
    expiries = (
        tuple(rule._replace(upto=reached.get(key, 0)) for key, rule in zip(_keys_of(rules), rules, strict=True))
        for rules in now.expiries
    )
    return Watermarks(floor, tuple(expiries))


class PatternScan:
    """Serves one SCAN request. `baseline` is empty unless the reader started at the beginning."""

    def __init__(
        self,
        index: PartitionIndex,
        read: ReadRecord,
        query: PageQuery,
        baseline: Sequence[int],
        has_time: Callable[[], bool],
        slotted: SlottedCache | None = None,
    ) -> None:
        self._index = index
        self._read = read
        self._builder = PageBuilder(query, has_time, slotted)
        self._baseline_frame = baseline[0] if baseline else 0
        self._expects_whole = True  # Once the page has taken a part of a frame, the next ones are probably mixed too.
        self._removed = cache(index.removed)
        self._first_available = cache(index.first_available)
        self._removed_at_baseline = cache(partial(index.removed, watermarks=_watermarks_at(baseline, index.watermarks)))
        self._last_edited = cache(index.last_edited)

    def page(self, last: int, read_frame: Callable[[int], bytes]) -> list[Any]:
        """Return the page that follows the query's position, from the frames up to `last`."""
        builder = self._builder
        if builder.changes is not None and self._sweep(builder.changes, last, read_frame):
            return builder.page
        while (number := builder.position.frame + 1) <= last:
            frame = read_frame(number)
            size_bytes = builder.size_bytes
            if version_in(frame) == SPAN_VERSION and (span := span_of(frame)) is not None:
                upto = min(last, span.link.last)
                builder.pass_over(upto, span.messages_in(number, upto))
            elif builder.room_bytes < min(len(frame), size_bytes) or not self._add(number, payload_of_records(frame), last):
                break  # A page that is half full ends before a frame that does not fit, rather than inside it.
            # If another such frame does not fit, the page ends here, so that the next page need not decode that frame again.
            if builder.room_bytes < builder.size_bytes - size_bytes or not builder.has_time():
                break
        return builder.page

    def _add(self, number: int, payload: memoryview, last: int) -> bool:
        """Add a frame's records, which the index has validated. Return False if the page has ended."""
        slotted = self._builder.slotted(payload, lambda packed: outline_of(*_runs_in(packed)))
        if slotted is None and self._expects_whole and (sessions := _sessions_of_runs(payload)) is not None:
            if self._builder.room_bytes < min(len(payload) + MESSAGE_OVERHEAD_BYTES * len(sessions), self._builder.size_bytes):
                return False  # As in `page`. Short runs take much more of a page than of a frame.
            if self._builder.add_whole(number, payload, sessions, partial(self._revised_among, number)):
                return True
            self._expects_whole = self._builder.position.passed > 0
        runs, kinds = _runs_in(payload) if slotted is None else (slotted, slotted.kinds)
        has_changes = self._builder.changes is not None and number > self._baseline_frame and kinds & {EDIT, TRIM}
        return self._builder.add(
            number,
            runs,
            partial(self._current, number),
            partial(self._revised_among, number),
            unpack_records(payload) if has_changes else (),
            partial(self._changed, last),
            payload if kinds == {RUN} else b"",
        )

    def _revised_among(self, frame: int, sessions: set[str]) -> Revised:
        """Return the sessions that may have an edited or removed message in this frame."""
        found = {}
        for session in self._index.maybe_revised(frame, sessions):
            before, floor = self._removed(session)
            if before > 1 or frame <= floor or self._last_edited(session):
                found[session] = self._test_of_runs(session, NUMBER_END if frame <= floor else before)
        return found

    def _test_of_runs(self, session: str, first_kept: int) -> Callable[[int, int], bool]:
        """Return a test for `Revised`. Given runs in descending order, it needs one lookup for each edit that it passes."""
        edited, bound = self._last_edited(session), NUMBER_END  # No seq between these two was edited.

        def is_revised(first: int, messages: int) -> bool:
            nonlocal edited, bound
            if not edited < first + messages <= bound:
                edited = self._index.last_edited(session, bound := first + messages)
            return first < first_kept or first <= edited

        return is_revised

    def _sweep(self, changes: ChangePosition, last: int, read_frame: Callable[[int], bytes]) -> bool:
        """Fill the page with the sessions that retention has shortened. Return False if the reader knows of them all."""
        builder = self._builder
        if changes.expiry_known >= last:
            return False
        before, now = self._index.watermarks_at(changes.expiry_known), self._index.watermarks
        ranges = expired_frames(before, now)
        began, swept = changes.sweep_began or last, changes.swept
        reported: set[str] = set()
        expired_at_us = cache(lambda: last_stored(read_frame(changes.expiry_known + 1)) or 0)  # At the earliest.
        for frames in ranges:
            while (number := max(frames.start, swept + 1)) < frames.stop:
                frame = read_frame(number)
                swept = last_index_of(frame, number)
                for session in {run.session for run in counted_runs(unpack_records(payload_of_records(frame)))} - reported:
                    if session and builder.matches(session) and has_expired(session, number, before, now):
                        reported.add(session)
                        if (removal := self._removal(session, expired_at_us())) is not None:
                            builder.entries.append((*builder.position, removal))
                            builder.size_bytes += MESSAGE_OVERHEAD_BYTES
                if builder.is_full or not builder.has_time():
                    builder.changes = changes._replace(sweep_began=began, swept=swept)
                    return True
        builder.changes = ChangePosition(*changes.key, expiry_known=began if ranges else last)
        return bool(ranges)

    def _removal(self, session: str, at_us: int) -> RemovedMessages | None:
        """Return a gap that counts no messages, and only says where the session now begins."""
        return gap_of(session, 1, 0, first, at_us) if (first := self._first_available(session)) > 1 else None

    def _changed(self, last: int, record: Edit | TrimRecord) -> Run | RemovedMessages | None:
        session = record.session
        if isinstance(record, TrimRecord) or record.seq < self._first_available(session):
            return self._removal(session, record.stored_at_us)
        newest = self._index.edit_in_force(session, record.seq)
        if newest is not None and newest.revision > record.revision and newest.frame_index <= last:
            return None
        runs = self._index.runs(session, record.seq - 1, 1, 1, self._read)
        return gap_of(session, 1, 0, runs, record.stored_at_us) if isinstance(runs, int) else runs[0]

    def _current(self, frame: int, run: Run | TrimmedRun, skip: int) -> Iterable[Run | RemovedMessages | int]:
        if isinstance(run, TrimmedRun) and not run.session:
            yield run.messages - skip
            return
        session = run.session
        first = run.first_seq + skip
        end = run.first_seq + (run.messages if isinstance(run, TrimmedRun) else len(run.bodies))

        def first_kept(before: int, floor: int) -> int:
            return end if frame <= floor else min(end, max(first, before))

        kept = end if isinstance(run, TrimmedRun) else first_kept(*self._removed(session))
        if kept > first:
            omitted = min(kept, first_kept(*self._removed_at_baseline(session))) if frame <= self._baseline_frame else first
            yield omitted - first
            if omitted < kept:
                yield gap_of(session, omitted, kept - omitted, self._first_available(session), run.stored_at_us)
        if isinstance(run, Run) and kept < end:
            rest = part_of(run, kept, end - kept)
            if kept <= self._last_edited(session):
                yield from self._index.with_edits(rest, self._builder.room_bytes, self._read)
            else:
                yield rest
