"""`read_sessions`: session histories as a Ray dataset, read in parallel on the stores' nodes. Only ``datasource`` imports Ray.

Each partition is read by a single task, so a session's messages arrive once and in order. The dataset ends at its `cursor`, a
position in the logs. With an earlier cursor as `after`, the tasks read the frames between the two. Otherwise they read seq
ranges from a listing of the sessions, which may include later messages, and is therefore cut back to the cursor. One client
does all the planning: during a failover, two could reach different writers, and the listing would not match the cursor.

A position in the log does not count the messages of internal sessions, so their seq ranges are looked up in a store's index.
Their trimmed messages are skipped, because the system trims them itself.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, UsageError
from trilogue.actors.protocol.ids import HIDDEN, partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.client import Client, extras
from trilogue.client.client import parts_of
from trilogue.client.connection.discovery import DiscoveredSystem, find
from trilogue.client.reading.bulk import SessionBounds
from trilogue.client.reading.cursors import NOW, START, Cursor, SavedPosition, cursor_text, parse_cursor
from trilogue.client.reading.listing import SelectedSessions, check_texts, matches_in, select
from trilogue.client.reading.pattern_source import LogSpan
from trilogue.cluster.config.placement import machine_name, machine_of
from trilogue.cluster.terminal import run
from trilogue.data_tools.export.manifest import ranges_table, rows_of
from trilogue.data_tools.export.read_tasks import WITH_CALLS, AnyPart, Part, SpanPart, source_of

if TYPE_CHECKING:
    import ray.data

HEADS_AT_ONCE: Final = 64
"""The maximum number of concurrent requests for a session's first seq."""


def read_sessions(
    sessions: str | Iterable[str] | None = None,
    columns: Iterable[str] | None = None,
    *,
    after: str | None = None,
    skip_trimmed: bool = False,
) -> "ray.data.Dataset":  # noqa: UP037
    """Return the sessions with these names or patterns, or all sessions, as a Ray dataset. It has each message once.

    The columns are those of `Client.table`, but names are plain strings. `columns` selects a subset. This function finds the
    system as a client does. The dataset holds the messages acked before this call, even if Ray executes the dataset later. Each
    partition is read by one task, preferably on a node that has one of the partition's stores. Ray keeps each task's rows, and
    so each session's, in order. Its `preserve_order` execution option also orders the tasks.

    The returned dataset has the attribute `cursor`, a short text. Pass it as `after`, with the same `sessions`, to get exactly
    the messages stored since. If some of those were trimmed, expired or deleted, executing the dataset fails unless you pass
    `skip_trimmed`.

    Internal sessions (`~read/…`, `$trilogue/…`) are included only if `sessions` names them.

    Ray Data cannot execute a dataset in a program that is connected through `ray://`. Trying raises `UsageError`; pass the
    dataset to a Ray task instead.

    If a name or a pattern selects no session, executing the dataset raises `UsageError`; its `cursor` is still valid. This call
    raises it for an empty list, and for a session's name that also matches others as a pattern.

    Raises `UsageError`, `InvalidSession`, or `Unavailable` if the system is not found. Raises `InvalidRange` for a bad cursor,
    and for one that a restore has made invalid.
    """
    if isinstance(columns, str):
        raise UsageError("read_sessions takes a list of columns: write columns=[…]")
    named = None if columns is None else list(dict.fromkeys(columns))
    if named is not None and not (named and {*named} <= {*WITH_CALLS.names}):
        raise UsageError(f"columns={named}: must be one or more of {', '.join(WITH_CALLS.names)}")
    texts = None if sessions is None else check_texts(sessions)
    start = None if after in (None, START) else NOW if after == NOW else parse_cursor(after)
    need_ray_data()
    import ray

    from trilogue.data_tools.export.datasource import dataset, refused_dataset

    selection = None if texts is None else run(_selected(texts))
    parts, hosts, cursor = run(plan_after(selection, start, skips_trimmed=skip_trimmed))
    nodes = nodes_of(ray.nodes()) if ray.is_initialized() else {}  # type: ignore[no-untyped-call]
    if selection is not None and selection.unmatched:  # A program may take a cursor before its sessions exist.
        result = refused_dataset(f"{selection.problem_of(selection.unmatched[0])}: correct it, or leave it out of `sessions`")
    else:
        named = named or WITH_CALLS.names
        result = dataset([(nodes.get(host, ""), mine) for host, mine in assign(parts, hosts, nodes).items()], named)
    result.cursor = cursor  # type: ignore[attr-defined]
    return result


async def _selected(texts: list[str]) -> SelectedSessions:
    found = await find(None, None)
    async with Client(address=",".join(found.addresses), token=found.token, tls=found.tls) as client:
        return await select(parts_of(client).history, texts)


def need_ray_data() -> None:
    """Import Ray Data. Raises `UsageError` if it is not installed."""
    try:
        import ray.data  # noqa: F401  # This fails without pandas.
    except ImportError as error:
        raise UsageError(f"Ray Data is not installed here ({error}): {extras.install_advice('data')}") from None


async def plan_after(
    sessions: SelectedSessions | None,
    start: Cursor | str | None,
    address: str | None = None,
    token: str | None = None,
    *,
    skips_trimmed: bool = False,
) -> tuple[Sequence[AnyPart], dict[int, list[str]], str]:
    """Plan the read tasks for the messages after `start`. Return the same values as `plan`, and also the next cursor.

    `start` is a cursor, `NOW`, or None for all messages.
    """
    found = await find(address, token)
    async with Client(address=",".join(found.addresses), token=found.token, tls=found.tls) as client:
        return await parts_of(client).links.across(partial(_plan_in, client, found, sessions, start, skips_trimmed))


async def _plan_in(
    client: Client,
    found: DiscoveredSystem,
    sessions: SelectedSessions | None,
    start: Cursor | str | None,
    skips_trimmed: bool,
    layout: Layout,
) -> tuple[Sequence[AnyPart], dict[int, list[str]], str]:
    located = ",".join(found.addresses)
    tables = parts_of(client).tables
    count, logs = layout.partitions, layout.logs
    saved = [*start.positions_in(tables.cluster, layout)] if isinstance(start, Cursor) else [SavedPosition()] * count
    names = _by_partition(sessions, count)
    starts = (source_of(client, logs[p]).marked_span(saved[p] if isinstance(start, Cursor) else NOW) for p in names)
    spans = dict(zip(names, await asyncio.gather(*starts), strict=True))
    for p, (span, start_mark, last_mark) in spans.items():
        saved[p] = SavedPosition(max(span.start, LogPosition(span.last)), max(start_mark, last_mark))
    cursor = cursor_text(tables.cluster, [one.position for one in saved], [one.mark for one in saved])
    if start is None:
        listed, hosts = await plan(client, found, sessions, layout)
        cutting = (_cut_back(client, logs[one.partition], one, saved[one.partition].position) for one in listed)
        return await asyncio.gather(*cutting), hosts, cursor
    parts: list[AnyPart] = []
    for p, (span, _, _) in spans.items():
        if span.start.frame < span.last:
            parts.append(SpanPart(located, found.token, p, span, names[p], skips_trimmed, count, tls=found.tls))
            if ranges := await _internal_ranges(client, logs[p], (names[p] or SelectedSessions()).names, span):
                parts.append(Part(located, found.token, p, ranges_table(ranges), tls=found.tls))
    stores = {part.partition: await tables.stores_of(logs[part.partition]).addresses() for part in parts}
    return parts, {p: [*map(machine_of, addresses)] for p, addresses in stores.items()}, cursor


async def _internal_heads(client: Client, log: int, sessions: Iterable[str], frame: int) -> dict[str, int]:
    """Return the last seq that each internal one of these sessions has in the frames up to `frame`."""
    tables = parts_of(client).tables
    if not (names := [name for name in sessions if name.startswith(HIDDEN)]):
        return {}
    return dict(zip(names, await tables.heads_at(tables.stores_of(log), names, frame), strict=True))


async def _internal_ranges(client: Client, log: int, sessions: Iterable[str], span: LogSpan) -> list[SessionBounds]:
    """Return the seq ranges that the internal ones of these sessions have in a span of the log."""
    before = await _internal_heads(client, log, sessions, span.start.frame)
    after = await _internal_heads(client, log, before, span.last)
    stored = await _ranges_of(client, [name for name in after if before[name] < after[name]])
    ranges = (SessionBounds(name, max(first, before[name] + 1), after[name]) for name, first, _ in stored)
    return [one for one in ranges if one.first_seq <= one.last_seq]


def _by_partition(sessions: SelectedSessions | None, partitions: int) -> dict[int, SelectedSessions | None]:
    """Return what is selected in each partition that may have any of it. None means all sessions."""
    if sessions is None:
        return dict.fromkeys(range(partitions))
    names = defaultdict[int, list[str]](list, {partition: [] for partition in range(partitions) if sessions.patterns})
    for name in sessions.names:
        names[partition_of(name, partitions)].append(name)
    return {partition: SelectedSessions(frozenset(names[partition]), sessions.patterns) for partition in sorted(names)}


async def _cut_back(client: Client, log: int, part: Part, end: LogPosition) -> Part:
    """Remove the messages after the position `end` from a read task's seq ranges."""
    source = source_of(client, log)
    ends = await _internal_heads(client, log, (name for name, _, _ in rows_of(part.ranges)), end.frame)
    async for page in source.stored(await source.span(end)):
        for _, session, seq, _ in page.outline():
            ends.setdefault(session, seq - 1)
    if not ends:
        return part
    ranges = (SessionBounds(name, first, min(last, ends.get(name, last))) for name, first, last in rows_of(part.ranges))
    return part._replace(ranges=ranges_table([one for one in ranges if one.first_seq <= one.last_seq]))


async def plan(
    client: Client, found: DiscoveredSystem, sessions: SelectedSessions | None, layout: Layout
) -> tuple[list[Part], dict[int, list[str]]]:
    """Return the input (`Part`) of each read task, and {partition: hosts of its stores}."""
    tables = parts_of(client).tables

    async def planned(partition: int, selected: SelectedSessions | None) -> tuple[Part, list[str]]:
        log = layout.logs[partition]
        stores = tables.stores_of(log)
        if selected is None:
            ranges = [one async for one in tables.sessions(stores) if not one.session.startswith(HIDDEN)]
        else:
            matched = await matches_in(parts_of(client).links, log, selected.patterns)
            ranges = sorted([*matched.values(), *await _ranges_of(client, [*selected.names.difference(matched)])])
        hosts = [machine_of(one) for one in await stores.addresses()]
        return Part(",".join(found.addresses), found.token, partition, ranges_table(ranges), tls=found.tls), hosts

    plans = await asyncio.gather(*starmap(planned, _by_partition(sessions, layout.partitions).items()))
    return [part for part, _ in plans], {part.partition: hosts for part, hosts in plans}


async def _ranges_of(client: Client, sessions: list[str]) -> list[SessionBounds]:
    """Return the current first and last seq of each non-empty session, sorted by name."""
    slots = asyncio.Semaphore(HEADS_AT_ONCE)

    async def first(session: str) -> int:
        async with slots:
            try:
                await client.history(session, after=0, limit=1)
            except HistoryTrimmed as trimmed:
                return trimmed.first_available
            return 1

    names = sorted(sessions)
    heads, firsts = await client.heads(names), await asyncio.gather(*map(first, names))
    return [SessionBounds(name, at, heads[name]) for name, at in zip(names, firsts, strict=True) if at <= heads[name]]


def assign(parts: Sequence[AnyPart], hosts: Mapping[int, list[str]], nodes: Mapping[str, str]) -> dict[str, list[AnyPart]]:
    """Group the read tasks' inputs by the least loaded Ray host that stores their partition, or else under "" (any host)."""
    load: Counter[str] = Counter()
    assigned: dict[str, list[AnyPart]] = {}
    for part in parts:
        possible = [host for host in dict.fromkeys(hosts.get(part.partition, ())) if host in nodes]
        host = min(possible, key=lambda one: load[one]) if possible else ""
        load[host] += 1
        assigned.setdefault(host, []).append(part._replace(host=host))
    return assigned


def nodes_of(nodes: list[dict[str, Any]]) -> dict[str, str]:
    """Return {host: node id}. Hosts with several nodes (a simulated cluster) are omitted, because their node is ambiguous."""
    alive = [(machine_name(node["NodeManagerAddress"]), node["NodeID"]) for node in nodes if node["Alive"]]
    count = Counter(host for host, _ in alive)
    return {host: node for host, node in alive if count[host] == 1}
