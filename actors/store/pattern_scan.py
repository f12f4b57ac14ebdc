"""Reads a partition's frames in order for a reader that follows a pattern (``protocol.delivery.pattern_pages``). Rules:

1. A frame may still contain messages that were later edited or removed. So every message is checked against the index, and is
   returned in its current form.
2. A reader that starts at the beginning of the log first gets a *baseline*. The baseline records the last indexed frame, and
   the retention watermarks at that moment. Up to that frame, a message is silently omitted if those watermarks, a trim or a
   deletion removed it. Any other removed message is reported as a gap.
3. Folded messages are only counted. The trimmed run that follows them is the gap that reports them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from typing import Any

from trilogue.actors.index.partition import PartitionIndex, ReadRecord
from trilogue.actors.protocol.delivery.pattern_pages import PageBuilder, PageQuery, RemovedMessages, gap_of
from trilogue.actors.protocol.format.compacted_frame import payload_of_records
from trilogue.actors.protocol.format.frames import SPAN_VERSION, version_in
from trilogue.actors.protocol.format.inherited_frames import counted_runs
from trilogue.actors.protocol.format.records import Run, TrimmedRun, part_of, unpack_records
from trilogue.actors.protocol.format.spans import span_of
from trilogue.actors.protocol.format.watermarks import Rules, Watermarks
from trilogue.actors.protocol.ids import HIDDEN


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
        self, index: PartitionIndex, read: ReadRecord, query: PageQuery, baseline: Sequence[int], has_time: Callable[[], bool]
    ) -> None:
        self._index = index
        self._read = read
        self._query = query
        self._builder = PageBuilder(query, has_time)
        self._baseline_frame = baseline[0] if baseline else 0
        self._removed = cache(index.removed)
        self._first_available = cache(index.first_available)
        self._removed_at_baseline = cache(partial(index.removed, watermarks=_watermarks_at(baseline, index.watermarks)))
        self._last_edited = cache(index.last_edited)

    def page(self, last: int, read_frame: Callable[[int], bytes]) -> list[Any]:
        """Return the page that follows the query's position, from the frames up to `last`."""
        builder = self._builder
        while (number := builder.position.frame + 1) <= last:
            frame = read_frame(number)
            if version_in(frame) == SPAN_VERSION and (span := span_of(frame)) is not None:
                upto = min(last, span.link.last)
                builder.pass_over(upto, span.messages_in(number, upto))
            else:
                runs = counted_runs(unpack_records(payload_of_records(frame)))
                if not builder.add(number, runs, partial(self._current, number, self._index.revised_since(number))):
                    break
            if not builder.has_time():
                break
        return builder.page

    def _current(
        self, frame: int, is_revised: Callable[[str], bool], run: Run | TrimmedRun, skip: int
    ) -> Iterable[Run | RemovedMessages | int]:
        if isinstance(run, TrimmedRun) and not run.session:
            return (run.messages - skip,)
        if skip or isinstance(run, TrimmedRun) or is_revised(run.session):
            return self._revised(frame, run, skip)
        return (run,)

    def _revised(self, frame: int, run: Run | TrimmedRun, skip: int) -> Iterable[Run | RemovedMessages | int]:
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
                yield gap_of(session, omitted, kept - omitted, self._first_available(session))
        if isinstance(run, Run) and kept < end:
            rest = part_of(run, kept, end - kept)
            if kept <= self._last_edited(session):
                yield from self._index.with_edits(rest, self._query.size_bytes - self._builder.size_bytes, self._read)
            else:
                yield rest
