"""Stores the positions of pattern readers that have a name, so that their lag is known also after their process has died.

Each share has the session `$trilogue/readers/NAME/SHARE`, whose last message is its `_Report`. Nothing continues from a report:
only the program knows which messages have taken effect. After `reshare`, the number of shares in a name's newest report counts.
"""

import asyncio
import contextlib
import json
import re
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.actors.protocol.ids import READERS
from trilogue.actors.protocol.sequencing.mutations import APPEND, DELETE, Mutation
from trilogue.actors.runtime.tasks import for_each
from trilogue.actors.status import ReaderStatus
from trilogue.client.commit_io.partition_io import Partition, with_all_partitions
from trilogue.client.connection.queries import START
from trilogue.client.parts import ClientParts
from trilogue.client.reading.cursors import ReaderShare, SharedCursor
from trilogue.client.reading.following import PatternSubscription, lag_of

REPORT_S: Final = 5.0
LAST_REPORT_S_MAX: Final = 2.0
REPORTS_KEPT_MAX: Final = 16
LISTED_SHARES_MAX: Final = 4_096
LAGS_AT_ONCE_MAX: Final = 8
_SENDER: Final = "reader"


class _Report(NamedTuple):
    """The names of the fields are stored."""

    patterns: list[str]
    cursor: str
    share: int
    shares: int


class NamedSubscription(PatternSubscription):
    """A subscription that reports its cursor when that has moved, and when it is closed."""

    def __init__(self, name: object, parts: ClientParts, filters: list[list[str]], cursor: str | None, **options: Any) -> None:
        if not isinstance(name, str) or not re.fullmatch(r"[\w.-]{1,100}", name, re.ASCII):
            raise UsageError(f"name={name!r:.120}: use 1 to 100 ASCII letters, digits, dots, hyphens or underscores")
        parts.links.routes.trust.need_all_rights("give a reader a name")
        super().__init__(parts, filters, cursor, **options)
        self._parts = parts
        self._reported = _Report(filters[0], "", *ReaderShare.of(options["share"]))
        self._session = f"{READERS}{name}/{self._reported.share}"
        self._is_reporting = asyncio.Lock()
        self._reporter = parts.tasks.spawn(self._keep_reporting(), "trilogue-reader")

    async def __aenter__(self) -> PatternSubscription:
        await super().__aenter__()
        await self._report()
        return self

    async def aclose(self) -> None:
        await super().aclose()
        if self._reporter.cancel():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._report(), LAST_REPORT_S_MAX)

    async def _keep_reporting(self) -> None:
        while True:
            await self._report()
            await asyncio.sleep(REPORT_S)

    async def _report(self) -> None:
        with contextlib.suppress(TrilogueError):  # The next report follows. A cursor raises until its start is fixed.
            async with self._is_reporting:
                if (report := self._reported._replace(cursor=self.cursor)) != self._reported:
                    body = json.dumps(report._asdict()).encode()
                    seq = (await self._parts.mutations.once(Mutation(self._session, APPEND, body=body), _SENDER)).seq
                    self._reported = report
                    if seq and not seq % REPORTS_KEPT_MAX:
                        await self._parts.history.trim(self._session, seq)


async def _sessions(parts: ClientParts, prefix: str) -> list[str]:
    async def listed(partitions: list[Partition]) -> list[str]:
        return [one.session for access, _ in partitions async for some in access.with_messages(prefix, 256) for one in some]

    return sorted(await with_all_partitions(parts, _SENDER, listed))[:LISTED_SHARES_MAX]


async def forget_reader(parts: ClientParts, session: str) -> int:
    """Implement `Client.forget` for `$trilogue/readers/NAME`, and return the number of deleted reports."""
    sessions = await _sessions(parts, f"{session}/")
    return sum([(await parts.mutations.once(Mutation(one, DELETE), _SENDER)).head for one in sessions])


async def reader_statuses(parts: ClientParts, timeout_s: float) -> list[ReaderStatus]:
    """Return all shares of all named readers. Lags are measured for `timeout_s`. Raises `TrilogueError`."""
    reports: dict[str, list[tuple[int, _Report]]] = {}

    async def read(session: str) -> None:
        for last in await parts.history.history(session, START, None, last=1):
            name = session.removeprefix(READERS).partition("/")[0]
            reports.setdefault(name, []).append((last.stored_at_us, _Report(**json.loads(last.body))))

    async def measure(item: tuple[ReaderStatus, _Report]) -> None:
        status, (patterns, cursor, *share) = item
        with contextlib.suppress(TrilogueError):
            status["lag_s"] = await lag_of(parts.links, parts.bulk, [patterns], SharedCursor.of(cursor, ReaderShare(*share)))

    await for_each(await _sessions(parts, READERS), read, LAGS_AT_ONCE_MAX)
    statuses: list[ReaderStatus] = []
    reported: list[tuple[ReaderStatus, _Report]] = []
    for name, some in sorted(reports.items()):
        shares = max(some)[1].shares
        own = [ReaderStatus(name=name, share=share, shares=shares, lag_s=None) for share in range(shares)]
        statuses += own
        reported += ((own[report.share], report) for _, report in some if report.shares == shares)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(for_each(reported, measure, LAGS_AT_ONCE_MAX), timeout_s)
    return statuses
