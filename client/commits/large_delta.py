"""The ``byte_delta`` of a state of many megabytes, which is too long to search as a whole. Pure.

Both strings are cut at their ``large_fields``. A field that the old string has too becomes one range,
wherever it has moved. Any other is compared with the old field at its path. The cuts only guide the search, so the delta is
correct for any bytes.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from trilogue.client.commits.byte_delta import ANCHOR_BYTES, ByteMatch, Delta, delta_from
from trilogue.client.commits.table_delta import matches_with_tables, sample_of
from trilogue.values.large.large_fields import large_fields_of

TWINS_COMPARED_MAX: Final = 4
SEARCHED_BYTES_MAX: Final = 16 << 20  # Apart from the two searches that each changed field gets.
NEW_FIELDS_SEARCHED_MAX: Final = 2
PARTS_MAX: Final = 32_768


def large_delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta that turns `old` into `new`. Its literal parts are views of `new`."""
    matches: list[ByteMatch] = []
    view, searches = memoryview(new), 2 + SEARCHED_BYTES_MAX // max(len(old), 1 << 20)
    for source, span in _pairs(old, new):
        if not old.startswith(view[span.start : span.stop], source.start):
            parts_max = 16 + PARTS_MAX * len(span) // len(new)
            matches += matches_with_tables(old, source, new, span, searches, parts_max)
        elif span:
            matches.append(ByteMatch(span.start, source.start, len(span)))
    return delta_from(old, new, matches)


def _pairs(old: bytes, new: bytes) -> Iterator[tuple[range, range]]:
    """Cut all of `new` into spans, and yield each after the span of `old` that it probably resembles."""
    fields = large_fields_of(old)
    by_path = dict(fields)
    by_sample: dict[tuple[int, bytes], list[range]] = {}
    for _, span in fields:
        by_sample.setdefault(sample_of(old, span, ANCHOR_BYTES), []).append(span)
    gap_ends = dict(zip([0, *(span.stop for _, span in fields)], [*(span.start for _, span in fields), len(old)], strict=True))
    done = old_done = new_fields = 0
    for path, span in large_fields_of(new):
        yield range(old_done, gap_ends[old_done]), range(done, span.start)
        similar = by_sample.get(sample_of(new, span, ANCHOR_BYTES), ())
        source = _source_of(old, memoryview(new)[span.start : span.stop], by_path.get(path), similar)
        if source is None:
            new_fields += 1
            source = range(len(old) if new_fields <= NEW_FIELDS_SEARCHED_MAX else 0)
        else:
            old_done = source.stop
        yield source, span
        done = span.stop
    yield range(old_done, len(old)), range(done, len(new))


def _source_of(old: bytes, field: memoryview, former: range | None, similar: Sequence[range]) -> range | None:
    """Return a span of `old` that equals the field, or else the `former` one at its path."""
    if [*similar] == [former]:
        return former
    spans = sorted(similar, key=lambda span: span != former)[:TWINS_COMPARED_MAX]
    return next((span for span in spans if old.startswith(field, span.start)), former)
