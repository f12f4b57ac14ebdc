"""What a starting worker does for its group: check for renames, create the first checkpoints, and warn of probable mistakes.

A worker whose app or class may have been renamed is refused, so that no data is passed over or handled twice:

- A worker must not lack a class of its group that has actors, unless it names that class as retired, or is a rollback.
- Unless its `begin` is given, a new group must not find messages that another group, or a removed one, has handled. The same
  holds for a new class of a group, unless `backfill` names it.
- A new handler of a group must not find any messages, unless `backfill` names it.

A worker logs its warnings, and publishes them with its patterns for `trilogue handlers status`. Each `Notice` contains all. So
the status shows only the newest `Notice` of each connected worker.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from functools import partial
from itertools import starmap
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.actors.protocol.globs import covers, matches, may_overlap
from trilogue.actors.protocol.ids import HIDDEN, SESSION_BYTES_MAX
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, retry_forever, with_all_partitions
from trilogue.client.connection.queries import check_since
from trilogue.client.reading.bulk import SessionBounds
from trilogue.client.reading.cursors import START
from trilogue.client.reading.pattern_search import first_match, from_time
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
from trilogue.commits.commit import REMOVED, SPAN_US, GroupSessionNames, HandlerCommit, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, CHECKPOINT_BYTES_MAX, Checkpoint, checkpoint_of
from trilogue.durable.bookkeeping.sweeping import trim_all
from trilogue.durable.catalogue.entries import dropped_classes, read_catalogue
from trilogue.durable.handlers.group import Group, Handler

CLOCKS_APART_US_MAX: Final = 10_000_000
logger = logging.getLogger(f"{HANDLER_LOGS}.notices")

WARNINGS_MAX: Final = 32  # A worker publishes this many.
LOGGED_WARNINGS_MAX: Final = 1_024
HELD_BACK_LINES_MAX: Final = 8
NOTICES_KEPT_MAX: Final = 1_024
REFRESH_S: Final = 600.0
COMPARE_AFTER_S: Final = 1.0
PAGE_SESSIONS: Final = 128


async def begin_group(client: Client, group: Group, warn: Callable[[str, str], None]) -> bool:
    """Write the group's first checkpoint in each partition that has none. Return whether any had none. Raises `UsageError`."""
    time_us = check_since(group.begin)[0] if isinstance(group.begin, datetime) else None
    if time_us is not None and time_us > wall_us() + CLOCKS_APART_US_MAX:
        raise UsageError(f'{group.name} cannot start, because begin={group.begin} is in the future: give a past time, or "now"')

    async def begin(access: PartitionAccess, names: GroupSessionNames) -> bool:
        [(number, body)] = await access.newest([names.checkpoints])
        if body == REMOVED:
            await _trim_removed_results(access, names, number)
        if is_new := not number or body == REMOVED:
            if time_us is None:
                frame, busy = await access.committed() if group.begin == "now" else 0, dict[str, int]()
            else:
                frame, busy = await _beginning(group, access, time_us)
            first = Checkpoint(frame, wall_us() // SPAN_US, busy, group.patterns, frame, listed_since=ALWAYS_LISTED)
            started = await access.committed() if group.begin in (None, "first") else frame
            first = first._replace(started=started, accepts_gaps=group.begin == "first")
            await access.write_next(names.checkpoints, number + 1, pack(first))
        elif time_us is not None and body and await _has_begun_elsewhere(group, access, checkpoint_of(body, 0), time_us):
            text = f"begin={group.begin} applies only to an app's first start, so {group.name} continues where it stopped"
            warn("begin", f"{text}: to begin at that time, stop it and run `trilogue handlers remove {group.name}`")
        return is_new

    return any(await with_all_partitions(parts_of(client), group.name, lambda each: asyncio.gather(*starmap(begin, each))))


async def _beginning(group: Group, access: PartitionAccess, time_us: int) -> tuple[int, dict[str, int]]:
    """Return the frame after which the group begins, and the seqs after which some sessions begin earlier.

    The time may fall within a frame, whose later messages the group must handle.
    """
    source = _source_of(access)
    start = (await from_time(access.links, access.parts.bulk, access.log, await source.marked_span(START), time_us)).span.start
    last, busy = start.last_frame_read, dict[str, int]()
    async for page in source.stored(LogSpan(start, last)):
        for _, session, seq, _ in page.outline():
            if group.handler_of(session) is not None:
                busy.setdefault(session, seq - 1)
    # If no checkpoint can list those sessions, handling the frame's few older messages is better than losing newer ones.
    return (last, busy) if 2 * len(pack(busy)) <= CHECKPOINT_BYTES_MAX else (last - 1, {})


async def _has_begun_elsewhere(group: Group, access: PartitionAccess, checkpoint: Checkpoint, time_us: int) -> bool:
    """Return whether the group has taken a message from before the time, or has skipped a later one."""
    frame, _ = await _beginning(group, access, time_us)
    first, last = sorted((frame, checkpoint.begin))
    between = await first_match(_source_of(access), LogSpan(LogPosition(first), last))
    return between is not None and (between.stored_at_us < time_us) == (checkpoint.begin < frame)


def _source_of(access: PartitionAccess) -> PatternSource:
    return PatternSource(access.links, access.parts.bulk, access.log, [["*"]], access.limits.page_bytes_max)


async def _trim_removed_results(access: PartitionAccess, names: GroupSessionNames, removal: int) -> None:
    """Delete the archived results that were left when the group was removed with checkpoint number `removal`."""

    async def is_still_removed() -> bool:  # Otherwise another worker has started, and may have archived new results.
        return (await access.heads([names.checkpoints]))[names.checkpoints] == removal

    await trim_all(access, names.all_results, is_still_removed)


async def retention_warnings(client: Client, group: Group) -> list[str]:
    status = await parts_of(client).links.status(dict)
    rules = policy_in(status).rules
    return [
        f"retention keeps only the last {rule.last} messages of {rule.pattern}, even if {group.name} has not handled the "
        f"others: a session that falls further behind is parked. Allow time with 1h+last:{rule.last}"
        for k, rule in enumerate(rules)
        if rule.last and not rule.keep_s
        if any(
            may_overlap(rule.pattern, one) and not any(covers(first.pattern, one) for first in rules[:k])
            for one in group.patterns
        )
    ]


class Notice(NamedTuple):
    """The patterns and warnings that a worker publishes. Later versions may append fields."""

    worker: str
    patterns: Sequence[str]
    warnings: Sequence[str]
    held_back: Sequence[str] = ()  # The work that its bounds hold back now.


async def read_notices(access: PartitionAccess, names: GroupSessionNames, workers: Collection[str]) -> dict[str, Notice]:
    """Return the newest `Notice` of each worker in `workers`. Workers that have published none are omitted."""
    return {notice.worker: notice for notice in await _all_notices(access, names) if notice.worker in workers}


async def _all_notices(access: PartitionAccess, names: GroupSessionNames) -> list[Notice]:
    runs = await access.whole(names.workers, (await access.heads([names.workers]))[names.workers])
    return [Notice(*unpack(body)[: len(Notice._fields)]) for run in runs for body in run.bodies]


def pattern_conflict(notices: Mapping[str, Notice]) -> str | None:
    kinds = {tuple(sorted(notice.patterns)): worker for worker, notice in notices.items()}
    if len(kinds) < 2:
        return None
    each = "; ".join(f"{worker} has {', '.join(patterns)}" for patterns, worker in kinds.items())
    return (
        f"its workers have different patterns ({each}), so some messages are not handled: "
        "unless a deploy is in progress, give each App its own name"
    )


class Notices:
    def __init__(self, group: Group, worker: str) -> None:
        self._group = group
        self._worker = worker
        self._warnings: dict[str, str] = {}
        self._logged: set[str] = set()
        self._held_back: list[str] = []
        self._changed = asyncio.Event()

    def warn(self, key: str, text: str) -> None:
        """Log a warning, once for each key. Publish it too, if it is among the first."""
        if key not in self._logged and len(self._logged) < LOGGED_WARNINGS_MAX:
            logger.warning("%s: %s", self._group.name, text)
            self._logged.add(key)
            if len(self._warnings) < WARNINGS_MAX:
                self._warnings[key] = text
                self._changed.set()

    def hold_back(self, descriptions: Iterable[str]) -> None:
        if (held_back := sorted({*descriptions})[:HELD_BACK_LINES_MAX]) != self._held_back:
            self._held_back = held_back
            self._changed.set()

    async def publish(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        """Publish this worker's patterns and warnings until cancelled. `access` and `names` must belong to partition 0."""
        await self._write(access, names)
        await asyncio.sleep(COMPARE_AFTER_S)
        workers = (await retry_forever(access.workers)).get(names.group, {})
        if (conflict := pattern_conflict(await retry_forever(partial(read_notices, access, names, workers)))) is not None:
            logger.warning("%s: %s", self._group.name, conflict)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_S):
                    await self._changed.wait()
            if self._changed.is_set() or not await retry_forever(partial(read_notices, access, names, [self._worker])):
                await self._write(access, names)

    async def _write(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        self._changed.clear()
        body = pack(Notice(self._worker, self._group.patterns, [*self._warnings.values()], self._held_back))
        seq = await retry_forever(partial(access.note, names.workers, body))
        if seq > NOTICES_KEPT_MAX:
            with contextlib.suppress(TrilogueError):
                await access.history.trim(names.workers, seq - NOTICES_KEPT_MAX)


async def check_renames(client: Client, group: Group) -> None:
    """Raise `UsageError` if the rules refuse the worker. Nothing is written."""
    own = [one.runner.interface.name for one in group.handlers if one.runner is not None]
    catalogue = await read_catalogue(client)
    dropped = [one for one in dropped_classes(catalogue.entries, group.name, own) if one not in group.retired]

    async def check(partitions: list[Partition]) -> None:
        for name in dropped:
            for session in filter(None, await asyncio.gather(*(_first_actor(*one, name) for one in partitions))):
                raise _dropped(group, name, session)
        await asyncio.gather(*starmap(partial(_check_past, group, partitions[0]), partitions))

    await with_all_partitions(parts_of(client), group.name, check)


def _dropped(group: Group, name: str, session: str) -> UsageError:
    return UsageError(
        f"{group.name} cannot start, because it lacks its actor class {name}, which has actors such as {session!r}. If you "
        f'have renamed the class, keep its states with @app.actor(name="{name}"). If its actors are to be served no more, '
        f'say App("{group.name}", retired=["{name}"]), which deletes nothing'
    )


async def _first_actor(access: PartitionAccess, names: GroupSessionNames, class_name: str) -> str:
    """Return an actor of the class that has a state, a schedule or an unfinished call, or ""."""
    async with aclosing(_pages(access, names, f"{class_name}/*")) as pages:
        async for page in pages:
            newest = await access.newest([names.commits(one.session) for one in page])
            for (session, first_seq, last_seq), (_, body) in zip(page, newest, strict=True):
                commit = commit_of(body) if body else HandlerCommit(0)
                if commit.state or commit.timers or commit.steps or last_seq > max(commit.cursor, first_seq - 1):
                    return session
    return ""


async def _check_past(group: Group, first: Partition, access: PartitionAccess, names: GroupSessionNames) -> None:
    """Refuse to start if a new group, class or handler might repeat the past of this partition."""
    [(number, body)] = await access.newest([names.checkpoints])
    if is_new := not number or body == REMOVED:
        known, new = set[str](), group.handlers if group.begin is None else []
    elif body:
        checkpoint = checkpoint_of(body, wall_us())
        known = {*checkpoint.patterns, *(pattern for part in checkpoint.parts for pattern in part.patterns)}
        if not known.issuperset(group.patterns):  # The checkpoint may be from before a deploy, or from a rollback.
            known |= {pattern for notice in await _all_notices(*first) for pattern in notice.patterns}
        new = [one for one in group.handlers if not any(covers(pattern, one.pattern) for pattern in known)]
    else:
        return  # Retention has removed the checkpoint, so nothing says which patterns are new.
    new = [one for one in new if one.pattern not in group.backfill]
    others = [name for name, exists in (await access.groups()).items() if name != group.name or not exists] if new else []
    for handler in new:
        if not is_new and handler.runner is None:
            async with aclosing(_found_by(access, names, group, handler, known)) as pages:
                async for sessions in pages:
                    raise _new_pattern(group, handler, sessions[0])
        elif others:
            async with aclosing(_found_by(access, names, group, handler, known)) as pages:
                async for sessions in pages:
                    await _check_unhandled(access, group, handler, sessions, others, is_new=is_new)


async def _check_unhandled(
    access: PartitionAccess, group: Group, handler: Handler, sessions: Sequence[str], others: Sequence[str], *, is_new: bool
) -> None:
    """Look for sessions that any group has handled. The name of their commits outlives the removal of that group."""
    for other in others:
        commits = dict(zip(map(access.names_of(other).commits, sessions), sessions, strict=True))
        for session in (commits[name] for name, head in (await access.heads(commits)).items() if head):
            who = "it has handled before it was removed" if other == group.name else f"the app {other} has handled"
            text = f"{group.name} cannot start, because it would run messages again, with their steps, that {who}"
            option = 'begin="first"' if is_new else _backfill(group, handler)
            advice = f'To handle them again, say App("{group.name}", {option})'
            if is_new:
                advice += f'. To skip all messages that exist now, say App("{group.name}", begin="now")'
            if is_new and other != group.name:
                advice += f'. If you have renamed the app, keep App("{other}"), which keeps its states'
            raise UsageError(f"{text}, such as those of {session!r}. {advice}")


def _backfill(group: Group, handler: Handler) -> str:
    return f"backfill={[*group.backfill, handler.pattern]}"


def _new_pattern(group: Group, handler: Handler, session: str) -> UsageError:
    return UsageError(
        f"{group.name} cannot start, because its new pattern {handler.pattern!r} would handle the past messages of sessions "
        f'such as {session!r}. To handle them, say App("{group.name}", {_backfill(group, handler)}). To skip them, give the '
        'handler to a new app with begin="now"'
    )


async def _found_by(
    access: PartitionAccess, names: GroupSessionNames, group: Group, handler: Handler, known: set[str]
) -> AsyncGenerator[list[str]]:
    """Yield the handler's sessions that have messages, and that are new to its group. No list is empty."""
    async with aclosing(_pages(access, names, handler.pattern)) as pages:
        async for page in pages:
            sessions = [
                session
                for session, first_seq, last_seq in page
                if first_seq <= last_seq and group.handler_of(session) is handler
                if not any(matches(session, pattern) for pattern in known)
            ]
            newest = await access.newest([*map(names.commits, sessions)]) if sessions else []
            if found := [session for session, (_, body) in zip(sessions, newest, strict=True) if not body]:
                yield found


async def _pages(access: PartitionAccess, names: GroupSessionNames, pattern: str) -> AsyncGenerator[list[SessionBounds]]:
    prefix, page = re.split(r"[*?\[]", pattern, maxsplit=1)[0], list[SessionBounds]()
    # The scan omits the prefix itself, which may also be a session's name.
    if 0 < len(prefix.encode()) <= SESSION_BYTES_MAX and matches(prefix, pattern) and names.has(prefix):
        extent = (await access.history.seek([prefix], EPOCH))[prefix]
        page.append(SessionBounds(prefix, extent.first_available, extent.last_seq))
    async with aclosing(access.named(prefix, reserved=False)) as found:
        async for bounds in found:
            if matches(bounds.session, pattern) and not bounds.session.startswith(HIDDEN):
                page.append(bounds)
            if len(page) == PAGE_SESSIONS:
                yield page
                page = []
    if page:
        yield page
