"""Warnings about probable mistakes. A worker logs them, and publishes them with its patterns for `trilogue handlers status`.

Each `Notice` contains all of its worker's warnings. So the status shows only the newest `Notice` of each connected worker.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.runtime.log_repeats import HANDLER_LOGS
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.commits.commit import GroupSessionNames, pack, unpack
from trilogue.durable.handlers.group import Group

logger = logging.getLogger(f"{HANDLER_LOGS}.notices")

WARNINGS_MAX: Final = 32  # A worker publishes this many.
LOGGED_WARNINGS_MAX: Final = 1_024
HELD_BACK_LINES_MAX: Final = 8
NOTICES_KEPT_MAX: Final = 1_024
REFRESH_S: Final = 600.0
COMPARE_AFTER_S: Final = 1.0


class Notice(NamedTuple):
    """The patterns and warnings that a worker publishes. Later versions may append fields."""

    worker: str
    patterns: Sequence[str]
    warnings: Sequence[str]
    held_back: Sequence[str] = ()  # The work that its bounds hold back now.


async def read_notices(access: PartitionAccess, names: GroupSessionNames, workers: Collection[str]) -> dict[str, Notice]:
    """Return the newest `Notice` of each worker in `workers`. Workers that have published none are omitted."""
    return {notice.worker: notice for notice in await _all_notices(access, names) if notice.worker in workers}


async def noticed_patterns(access: PartitionAccess, names: GroupSessionNames) -> set[str]:
    """Return the patterns of the group's present and recent workers."""
    return {pattern for notice in await _all_notices(access, names) for pattern in notice.patterns}


async def _all_notices(access: PartitionAccess, names: GroupSessionNames) -> list[Notice]:
    runs = await access.whole(names.workers, (await access.heads([names.workers]))[names.workers])
    return [Notice(*unpack(body)[: len(Notice._fields)]) for run in runs for body in run.bodies]


def pattern_conflict(notices: Mapping[str, Notice]) -> str | None:
    """Describe how the workers' patterns differ, if they do."""
    kinds = {tuple(sorted(notice.patterns)): worker for worker, notice in notices.items()}
    if len(kinds) < 2:
        return None
    each = "; ".join(f"{worker} has {', '.join(patterns)}" for patterns, worker in kinds.items())
    return (
        f"its workers have different patterns ({each}), so some messages are not handled: "
        "unless a deploy is in progress, give each App its own name"
    )


class Notices:
    """The warnings of one worker."""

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
        """Publish which work the worker holds back now."""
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
