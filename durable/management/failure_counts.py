"""Counts a group's open failures by kind, and finds when the oldest expires, for its status and its metrics. No worker is
needed.

Only the newest entries of each list are read. A limit on the open failures would not bound the cost, because a list also has
those that were resumed.
"""

import asyncio
import contextlib
from collections import ChainMap
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.kept_failures import log_time_us, recent_drops
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions
from trilogue.client.reading.bulk import SessionBounds
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import ListedFailure, Shelf, all_lists
from trilogue.durable.catalogue.entries import owner_of, read_catalogue
from trilogue.durable.management import group_status
from trilogue.durable.management.failed_calls import OpenFailedCall, PartitionFailures
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

READ_ENTRIES_MAX: Final = 1_000
"""The lists of a partition share this many entries. As the oldest expire, later ones are read."""
READ_LISTS_MAX: Final = 100
COUNTED_LISTS_MAX: Final = 100
COUNT_S_MAX: Final = 3.0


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


class _Sample(NamedTuple):
    names: GroupSessionNames
    failures: Sequence[OpenFailedCall] = ()
    cut_lists: frozenset[str] = frozenset()  # Those that were not read whole.
    expires_us: int | None = None


async def status_with_failures(client: Client, group: str) -> group_status.GroupStatus:
    """Return `group_status.status` with the key `failed`, for which it waits longer than a health check does."""
    timeout_s = parts_of(client).links.limits.failures_count_ms / 1000
    found, failed = await asyncio.gather(group_status.status(client, group), failure_counts(client, group, timeout_s))
    found["failed"] = failed
    return found


async def failure_counts(client: Client, group: str, timeout_s: float = COUNT_S_MAX) -> group_status.FailedCounts | None:
    """Return the counts, or None if they cannot be read in time. That must not fail a status."""
    with contextlib.suppress(TrilogueError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await with_all_partitions(parts_of(client), group, partial(_counts, client))
    return None


async def classes_of_group(client: Client, group: str) -> dict[str, str]:
    catalogue = await read_catalogue(client)
    return {name: group for name in catalogue.names if owner_of(catalogue.entries[name]) == group}


async def _counts(client: Client, partitions: list[Partition]) -> group_status.FailedCounts:
    samples = await asyncio.gather(*(_sample(client, *one) for one in partitions))
    drops = await asyncio.gather(*(recent_drops(*one) for one in partitions))
    kept = [*chain.from_iterable(one.failures for one in samples)]
    failures = [one for one in kept if not one.is_settled]
    cut_lists = {name for one in samples for name in one.cut_lists}
    kinds = kinds_among([one for one in failures if not one.is_closed])
    for kind, newest in kinds:
        entries = [ListedFailure(newest.session, method, kind["error_type"], 0, 0) for method in (kind["method"], "")]
        lists = {entry.list_name(one.names, newest.note.shelf) for one in samples for entry in entries}
        kind["exact"] = cut_lists.isdisjoint(lists)
    counts = group_status.FailedCounts(
        errors=sum(kind["count"] for kind, _ in kinds if not kind["refusal"]),
        refusals=sum(kind["count"] for kind, _ in kinds if kind["refusal"]),
        exact=not cut_lists,
        kinds=[kind for kind, _ in kinds[:COUNTED_LISTS_MAX]],
    )
    if closed := sum(one.is_closed for one in failures):
        counts["closed"] = closed
    if uncollected := sum(one.is_uncollected and one.note.has_refused for one in failures):
        counts["uncollected"] = uncollected
    if kept:
        counts["bytes"] = sum(one.size_bytes for one in kept)
    if dropped := sum(ChainMap(*drops).values()):
        counts["dropped"] = dropped
    if expiries_us := [one.expires_us for one in samples if one.expires_us is not None]:
        counts["expires_ms"] = min(expiries_us) // 1000
    return counts


async def _sample(client: Client, access: PartitionAccess, names: GroupSessionNames) -> _Sample:
    lists = [one async for one in access.named(all_lists(names)) if one.first_seq <= one.last_seq]
    if not lists:
        return _Sample(names)
    read = sorted(lists[:COUNTED_LISTS_MAX], key=lambda one: one.last_seq - one.first_seq)  # The errors' names come first.
    entries_left, cut_lists = access.limits.failures_counted_max, {one.session for one in lists[COUNTED_LISTS_MAX:]}
    for at, bounds in enumerate(read):
        first_seq = max(bounds.first_seq, bounds.last_seq + 1 - entries_left // (len(read) - at))
        entries_left -= bounds.last_seq + 1 - first_seq
        if first_seq > bounds.first_seq:
            read[at] = bounds._replace(first_seq=first_seq)
            cut_lists.add(bounds.session)
    classes, now_us = await asyncio.gather(classes_of_group(client, names.group), log_time_us(access, names))
    failures = await PartitionFailures(access, names, CallQuery(classes, FAILED), now_us, with_settled=True).read(read)
    return _Sample(names, failures, frozenset(cut_lists), await first_expiry_us(access, names, classes))


class CountedKind(NamedTuple):
    kind: group_status.FailedKind
    newest: OpenFailedCall


def kinds_among(failures: Sequence[OpenFailedCall]) -> list[CountedKind]:
    """Count failures by class, method and error type: errors before refusals, and then the most frequent first."""
    by_kind: dict[tuple[bool, tuple[str, str, str]], list[OpenFailedCall]] = {}
    for one in failures:
        by_kind.setdefault((one.note.has_refused, one.kind), []).append(one)
    found = []
    for (is_refusal, (class_name, method, error_type)), some in sorted(by_kind.items()):
        newest = max(some, key=lambda one: one.note.continuation.failed_us)
        kind: group_status.FailedKind = {
            "class": class_name,
            "method": method,
            "error_type": error_type,
            "refusal": is_refusal,
            "count": len(some),
            "bytes": sum(one.size_bytes for one in some),
            "exact": True,
            "error": newest.note.message,
            "failed_ms": newest.note.continuation.failed_us // 1000,
        }
        found.append(CountedKind(kind, newest))
    return sorted(found, key=lambda one: (one.kind["refusal"], -one.kind["count"]))
