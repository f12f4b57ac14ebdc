"""Fills a child's log from its parent's, and verifies the result (``protocol.layout``).

- The child's own writer does the work, so the copy is replicated like any frame, and a successor continues where the log ends.
- Only committed frames are copied. The parent's writer says how many there are, and a store that has them all returns them.
- While the parent takes messages and the child gains on it, the child rests between two pages, so that acks come first.
- *Verifying.* The child is *verified* if the stores' indexes show the same last seq in both logs for each of its sessions. That
  is checked once it has caught up, and again when it has the whole log. The parent's log is dropped only after the second
  check.
- The child writes a frame for each one in a parent's span. Its stores merge them again later.
- The parent may fold while it is copied. So the first check skips a session whose messages up to that frame are all trimmed.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

from trilogue import wire
from trilogue.actors.config import SessionConfig, trust_of
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Corrupt, TrilogueError, Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.folds import ChainFollower, expanded, span_of
from trilogue.actors.protocol.format.frames import Header
from trilogue.actors.protocol.format.inherited_frames import ChildFilter, marker_in
from trilogue.actors.protocol.format.records import Inherited, Sealed
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.replication.store_links import ASK_AGAIN_S
from trilogue.actors.runtime.process import spawn
from trilogue.actors.status import InheritanceStatus

CAUGHT_UP_S: Final = 0.25
"""A child has caught up if it has copied all that was committed at most this long ago."""
RETRY_S: Final = 0.05
ASK_TIMEOUT_MS: Final = 1_000
INDEX_EVERY_S: Final = 0.1


class Inheritance:
    """One writer's work on a child. `is_switching` returns whether the parent has been told to end its log."""

    def __init__(
        self, config: SessionConfig, log: ReplicatedLog, layout: Layout, parents: Layout, is_switching: Callable[[], bool]
    ) -> None:
        self._config, self._limits = config, config.limits
        self._log = log
        self._layout = layout
        self._is_switching = is_switching
        self._clock = asyncio.get_running_loop().time
        partition = partition_number(log.partition)
        self._filter = ChildFilter(layout, partition)
        self._parent = parents.logs[layout.ancestor(partition, parents.partitions)]
        self._connections: dict[str, Connection] = {}  # To the parent's writer and stores, by address.
        self._writer = ""
        self._holders: list[str] = []
        self._upto = 0  # The parent's last committed frame.
        self._copied = ChainFollower()
        self._caught_up_s = -math.inf
        self._has_commit = asyncio.Event()
        self._checking: asyncio.Task[None] | None = None
        self._is_checked = self._is_verified = self._is_whole = False
        self._checked_sessions = 0
        self._problem = ""

    def status(self) -> InheritanceStatus:
        has_all_copies = len(self._log.ranges) == 1 and not self._log.why_waiting()
        has_caught_up = self._clock() - self._caught_up_s < 2 * CAUGHT_UP_S
        return {
            "copied": min(self._log.committed, self._upto),
            "frames": self._upto,
            "checked": self._checked_sessions,
            "is_ready": self._is_checked and has_caught_up and has_all_copies and not self._problem,
            "is_verified": self._is_verified and has_all_copies,
            "problem": self._problem,
        }

    def committed(self) -> None:
        self._has_commit.set()

    async def copy(self, last: Inherited | None) -> None:
        """Continue the log, whose last frame begins with `last`. Return when it has all of the parent's frames."""
        log = self._log
        self._copied = ChainFollower(log.last_index, last.crcs[-1] or None if last is not None else 0)
        await self._note_own_names()
        looked_s, behind = -math.inf, math.inf
        is_whole = False
        while not is_whole:
            began_s, before = self._clock(), self._upto
            if log.last_index >= before or began_s - looked_s > CAUGHT_UP_S:
                await self._patiently(self._look)
                looked_s = began_s
                is_yielding, behind = before < self._upto and self._upto - log.last_index < behind, self._upto - log.last_index
            is_whole = await self._copy_page()
            if log.last_index >= self._upto:
                self._caught_up_s = looked_s
                self._checking = self._checking or spawn(self._check_and_keep_indexed(), "the check of the copy")
                look_ms = self._limits.division_switch_look_ms if self._is_switching() else self._limits.division_look_ms
                await asyncio.sleep(0 if is_whole else look_ms / 1000)
            elif is_yielding and not self._is_switching():
                await asyncio.sleep(self._clock() - began_s)
        if self._checking is not None:
            self._checking.cancel()
        await self._until(lambda: log.is_idle)

    async def verify(self, *, has_copied: bool) -> None:
        """Verify the whole log, which is the second check. `has_copied` is false if an earlier writer has completed it."""
        try:
            if not has_copied:
                await self._note_own_names()
                while not await self._patiently(self._has_ended):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_S)
            self._is_whole = True
            self._is_verified = await self._check(self._upto)
        finally:
            for connection in [*self._connections.values()]:
                connection.close()

    # ------------------------------------------------------------------ copying

    async def _copy_page(self) -> bool:
        """Propose the next frames. Return True after the last one."""
        log = self._log
        if (first := log.last_index + 1) > self._upto:
            return False
        last = min(self._upto, first + self._limits.division_frames_max - 1)
        for frame in await self._patiently(partial(self._read, wire.Frames(first, last))):
            header = header_of(frame, self._limits.frame_bytes_max)
            try:
                self._copied.take(frame, last)
            except Corrupt:
                self._problem = f"frame {log.last_index + 1} does not continue the copy: the old log was set back"
                await asyncio.Event().wait()
            for payload, count in self._inherited(frame, range(log.last_index + 1, self._copied.index + 1), header):
                await self._until_there_is_room()
                await self._until(lambda: log.next_index > 0)
                log.propose(payload, count)
            if isinstance(marker := marker_in(frame), Sealed) and marker.generation == self._layout.generation:
                self._upto = header.index
                return True
        return False

    def _inherited(self, frame: bytes, indexes: range, header: Header) -> Iterator[tuple[bytes, int]]:
        """Yield the payload and the count of each of the child's frames that come from this frame."""
        if not header.is_span or (span := span_of(frame)) is None:
            yield self._filter.inherit(frame)
            return
        for index in indexes:
            yield self._filter.inherit(expanded(span, index), header.header_crc if index == header.index else 0)

    async def _until_there_is_room(self) -> None:
        """Keep the copy from using up a full store's reserve."""
        while refusal := self._log.space.refusal:
            self._problem = refusal
            await asyncio.sleep(ASK_AGAIN_S)
            self._problem = ""

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._has_commit.clear()
            await self._has_commit.wait()

    async def _note_own_names(self) -> None:
        async for names in self._names(partial(self._ask_own, upto=self._log.committed)):
            self._filter.note(names)

    # ------------------------------------------------------------------ verifying

    async def _check_and_keep_indexed(self) -> None:
        """Do the first check. Then keep a store's index up to date, because the partition cannot open without it."""
        await self._until(lambda: self._log.committed >= self._upto - self._limits.division_frames_max)
        self._is_checked = await self._check(self._log.committed)
        while True:
            await self._ask_own(wire.States([]), upto=self._log.committed)
            await asyncio.sleep(INDEX_EVERY_S)

    async def _check(self, frame: int) -> bool:
        """Compare the last seqs that the two logs had at this frame."""
        ask_own = partial(self._ask_own, upto=frame)

        def ask_parent(read: wire.LogRead[Any]) -> Awaitable[Any]:
            return self._patiently(partial(self._read, read, frame))

        async for names in self._names(ask_parent):
            self._checked_sessions += len(names)
            here = {name: own for name in names if (own := self._filter.name_of(name)) is not None}
            expected = await _heads_at(ask_parent, [*here], frame)
            for name, wanted, found in zip(here, expected, await _heads_at(ask_own, [*here.values()], frame), strict=True):
                if found != wanted and not await self._is_folded(name, max(found, wanted), ask_parent):
                    self._problem = f"session {name!r} ends at seq {wanted} in the old log, but at seq {found} in the new one"
                    return False
        return True

    async def _is_folded(self, session: str, seq: int, ask_parent: Callable[[wire.LogRead[Any]], Awaitable[Any]]) -> bool:
        """Return whether this is the first check, and the parent has trimmed the session beyond this seq."""
        if self._is_whole:
            return False
        [[first_available]] = await ask_parent(wire.Facts([session], [wire.Fact.FIRST]))
        return bool(first_available > seq)

    async def _names(self, ask: Callable[[wire.LogRead[Any]], Awaitable[Any]]) -> AsyncIterator[list[str]]:
        start: str | None = ""
        while start is not None:
            names, _, start = await ask(wire.Names(wire.Among.KNOWN, start, self._limits.division_names_max))
            yield names

    async def _has_ended(self) -> bool:
        """Return whether the parent's log is sealed, and set `_upto` to its first sealed frame."""
        await self._look()
        [frame] = await self._read(wire.Frames(self._upto, self._upto))
        if not isinstance(marker := marker_in(frame), Sealed):
            return False
        self._upto = marker.frame
        return True

    # ------------------------------------------------------------------ requests

    async def _ask_own(self, read: wire.LogRead[Any], upto: int) -> Any:
        return await retry_until(math.inf, partial(self._log.ask, read, upto))

    async def _patiently[Result](self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat a request about the parent until it succeeds, and locate the parent again after each failure."""
        while True:
            try:
                return await work()
            except TrilogueError, Refused:
                await asyncio.sleep(RETRY_S)
            with contextlib.suppress(TrilogueError, Refused):
                await self._look()

    async def _look(self) -> None:
        """Learn how long the parent's log is, and which stores have all of it."""
        if not self._writer:
            _, self._writer = (await self._log.where({"addresses": []})).get("writers", {}).get(self._parent, (0, ""))
        try:
            upto, holders = await self._request(self._writer, wire.Holders(self._parent))
        except TrilogueError, Refused:
            self._writer = ""
            raise
        self._upto = max(self._upto, upto)
        if {*holders} != {*self._holders}:
            self._holders = holders

    async def _read[Value](self, read: wire.LogRead[Value], upto: int = 0) -> Value:
        """Ask a store about the parent's log. After a failure, the next store is asked."""
        try:
            if found := await self._request(next(iter(self._holders), ""), read.at(self._parent, upto)):
                return found
            raise Unavailable("a store lacks the old log's frames")
        except TrilogueError, Refused:
            self._holders = [*self._holders[1:], *self._holders[:1]]
            raise

    async def _request[Value](self, address: str, request: wire.Request[Value]) -> Value:
        if not address:
            raise Unavailable("the old log has no writer, or no store has all of it")
        if (connection := self._connections.get(address)) is None or connection.closed:
            config = self._config
            opened = await connect(address, trust_of(config), limits=config.limits)
            if (connection := self._connections.get(address)) is None or connection.closed:
                connection = self._connections[address] = opened
            else:  # The check and the copy have connected at the same time.
                opened.close()
        timeout_ms = ASK_TIMEOUT_MS if isinstance(request, wire.Holders) else None
        return await connection.request(request, timeout_ms=timeout_ms)


async def _heads_at(ask: Callable[[wire.LogRead[Any]], Awaitable[Any]], sessions: list[str], frame: int) -> list[int]:
    heads: list[int] = []
    while len(heads) < len(sessions):  # A store may answer only for the first few.
        heads += [head for [head] in await ask(wire.Facts(sessions[len(heads) :], [wire.Fact.LAST_AT_FRAME], frame))]
    return heads
