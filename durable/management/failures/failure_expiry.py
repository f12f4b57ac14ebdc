"""Finds when a group's oldest open error expires, so that an operator can resume it in time. No worker is needed."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SessionBounds
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import Shelf, all_lists
from trilogue.durable.management.failures.failed_calls import PartitionFailures
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

READ_ENTRIES_MAX: Final = 1_000
"""The lists of a partition share this many entries. As the oldest expire, later ones are read."""
READ_LISTS_MAX: Final = 100


async def first_expiry_us(access: PartitionAccess, names: GroupSessionNames, classes: Mapping[str, str]) -> int | None:
    """Return when the partition's first error that is not closed expires, or None unless that is soon."""
    shelf = Shelf.ERRORS
    lists = [one.session async for one in access.named(all_lists(names, shelf)) if one.first_seq <= one.last_seq]
    if not lists:
        return None
    kept = timedelta(days=shelf.kept_days)
    starts = await access.history.seek(lists, kept)
    ends = await access.history.seek(lists, kept - timedelta(milliseconds=access.limits.failures_notice_ms))
    due = [name for name in lists if starts[name].seq < ends[name].seq][:READ_LISTS_MAX]
    if not due:
        return None
    each = READ_ENTRIES_MAX // len(due)
    read = [SessionBounds(name, starts[name].seq, min(ends[name].seq, starts[name].seq + each) - 1) for name in due]
    now_us = starts[due[0]].time_us + shelf.kept_us
    failures = await PartitionFailures(access, names, CallQuery(classes, FAILED), now_us).read(read)
    return min((one.note.continuation.failed_us + shelf.kept_us for one in failures if not one.is_closed), default=None)
