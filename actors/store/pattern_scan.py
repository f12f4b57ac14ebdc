"""Reads a partition's frames in order for a reader that follows a pattern (``protocol.delivery.pattern_pages``).

A frame may still contain messages that were later edited or removed, so the index says which those are, and supplies their
current form. Folded messages are only counted: the trimmed run that follows them is the gap that reports them.

A reader that starts at the beginning of the log first gets a *baseline*: the last indexed frame, and the retention watermarks
at that moment. Up to that frame, a message is silently omitted if those watermarks, a trim or a deletion removed it. Any other
removed message is reported as a gap. A reader of changes (``protocol.delivery.pattern_changes``) does not get those up to its
baseline, because its messages already reflect them. Nor does it get an edit that a later one in the requested frames
supersedes.
"""

import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from typing import Any

from trilogue.actors.index.partition import PartitionIndex, ReadRecord
from trilogue.actors.protocol.delivery.excerpts import Excerpt, ExcerptCache
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, expired_frames, has_expired
from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END, PageBuilder, PageQuery, gap_of
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.compacted_frame import last_stored, payload_of_records
from trilogue.actors.protocol.format.folds import last_index_of, span_of
from trilogue.actors.protocol.format.frames import SPAN_VERSION, version_in
from trilogue.actors.protocol.format.records import Run, TrimmedRun, TrimRecord, part_of
from trilogue.actors.protocol.format.watermarks import Rules, Watermarks
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.messages import Edit
from trilogue.wire import ReaderBatch, RemovedMessages


def origin_of(index: PartitionIndex) -> list[Any]:
    """Build the response to ORIGIN: the frame up to which retention has removed all messages, and a reader's baseline."""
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
    """Yield a checksum that identifies each retention rule. It covers the preceding rules, which affect the rule's sessions."""
    key = 0
    for rule in rules:
        yield (key := zlib.crc32(f"{rule.pattern}\0{rule.kept}\0".encode(), key))


def _watermarks_at(baseline: Sequence[int], now: Watermarks) -> Watermarks:
    """Return the retention watermarks as they were when the reader started, from its `baseline`.

    The baseline lists (key, watermark) for each retention rule. A retention rule that was added since then gets watermark 0.
    If one was dropped since then, the messages that it removed are reported as gaps.
    """
    _frame, floor, *pairs = baseline if len(baseline) > 1 else (0, 0)
    reached = dict(zip(pairs[::2], pairs[1::2], strict=False))
    expiries = (
        tuple(rule._replace(upto=reached.get(key, 0)) for key, rule in zip(_keys_of(rules), rules, strict=True))
        for rules in now.expiries
    )
    return Watermarks(floor, tuple(expiries))


class PatternScan:
    """Serves one SCAN request, as its page's `Revisions`. `baseline` is empty unless the reader began at the start."""

    def __init__(
        self,
        index: PartitionIndex,
        read: ReadRecord,
        query: PageQuery,
        baseline: Sequence[int],
        has_time: Callable[[], bool],
        shared: ExcerptCache | None = None,
    ) -> None:
        self._index = index
        self._read = read
        self._builder = PageBuilder(query, has_time)
        self._excerpt_of = shared.of_frame if shared is not None and query.slots is not None else Excerpt.of_frame
        self._last = 0
        self._baseline_frame = baseline[0] if baseline else 0
        self._removed = cache(index.removed)
        self._first_available = cache(index.first_available)
        self._removed_at_baseline = cache(partial(index.removed, watermarks=_watermarks_at(baseline, index.watermarks)))
        self._last_edited = cache(index.last_edited)

    def page(self, last: int, read_frame: Callable[[int], bytes]) -> list[Any]:
        """Return the page that follows the query's position, from the frames up to `last`."""
        builder, self._last = self._builder, last
        if builder.changes is not None and self._sweep(builder.changes, last, read_frame):
            return builder.page
        while (number := builder.position.frame + 1) <= last:
            frame = read_frame(number)
            size_bytes = builder.size_bytes
            if version_in(frame) == SPAN_VERSION and (span := span_of(frame)) is not None:
                upto = min(last, span.link.last)
                builder.pass_over(upto, span.messages_in(number, upto))
            elif builder.room_bytes < min(len(frame), size_bytes):
                break  # A page that is half full ends before a frame that does not fit, rather than inside it.
            elif not builder.add(number, self._excerpt_of(payload_of_records(frame)), self):
                break
            # If another such frame does not fit, the page ends here, so that the next page need not decode that frame again.
            if builder.room_bytes < builder.size_bytes - size_bytes or not builder.has_time():
                break
        return builder.page

    def revised_sessions(self, frame: int, sessions: Iterable[str]) -> set[str]:
        def is_revised(session: str) -> bool:
            before, floor = self._removed(session)
            return before > 1 or frame <= floor or self._last_edited(session) > 0

        return {*filter(is_revised, self._index.maybe_revised(frame, sessions))}

    def revised_seqs(self, frame: int, session: str, first: int, last: int) -> tuple[int, Collection[int]]:
        before, floor = self._removed(session)
        if frame <= floor:
            return NUMBER_END, ()
        edited = set[int]()
        seq = newest if (newest := self._last_edited(session)) <= last else self._index.last_edited(session, last + 1)
        while seq >= max(first, before):
            edited.add(seq)
            seq = self._index.last_edited(session, seq)
        return before, edited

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
                excerpt = Excerpt.of_frame(payload_of_records(frame))
                sessions = {run.session for _, run in excerpt.trimmed}.union(*[block.sessions for block in excerpt.blocks])
                for session in sessions - reported:
                    if builder.matches(session) and has_expired(session, number, before, now):
                        reported.add(session)
                        if (removal := self._removal(session, expired_at_us())) is not None:
                            builder.append(builder.position.passed, removal)
                if builder.is_full or not builder.has_time():
                    builder.changes = changes._replace(sweep_began=began, swept=swept)
                    return True
        builder.changes = ChangePosition(*changes.key, expiry_known=began if ranges else last)
        return bool(ranges)

    def _removal(self, session: str, at_us: int) -> RemovedMessages | None:
        """Return a gap that counts no messages, and only says where the session now begins."""
        return gap_of(session, 1, 0, first, at_us) if (first := self._first_available(session)) > 1 else None

    def changed(self, frame: int, record: Edit | TrimRecord) -> ReaderBatch | RemovedMessages | None:
        session = record.session
        if frame <= self._baseline_frame:
            return None
        if isinstance(record, TrimRecord) or record.seq < self._first_available(session):
            return self._removal(session, record.stored_at_us)
        newest = self._index.edit_in_force(session, record.seq)
        if newest is not None and newest.revision > record.revision and newest.frame_index <= self._last:
            return None
        runs = self._index.runs(session, record.seq - 1, 1, 1, self._read)
        return gap_of(session, 1, 0, runs, record.stored_at_us) if isinstance(runs, int) else reader_batch_of(runs[:1])

    def current(self, frame: int, run: Run | TrimmedRun, skip: int) -> Iterable[Run | RemovedMessages | int]:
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
