"""Reads one log's committed frames for a backup. Rules:

1. It stays with one store, if possible that of the previous backup, because stores compact their frames differently. If that
   store fails, it continues with another one.
2. A store first removes the bodies that were erased before the cut. If it takes too long, the backup is doubtful.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Corrupt, ProtocolError, Unavailable
from trilogue.actors.protocol.format.inherited_frames import marker_in
from trilogue.actors.protocol.format.records import Inherited
from trilogue.actors.protocol.layout import partition_number
from trilogue.cluster.restoring.manifest import ChainEnd, LogCopy
from trilogue.cluster.restoring.pieces import follow
from trilogue.cluster.running.locate import LocatedSystem, ask, connection_to
from trilogue.cluster.running.status import StatusPoller, layout_in
from trilogue.data_tools.backups.cut import CUT_WAIT_S, Cut

ERASE_WAIT_S: Final = 60.0
FULL_ERASE_WAIT_S: Final = 5.0
POLL_S: Final = 0.2
ERASE_PAUSE_S: Final = 0.02
"""A busy store erases mostly within the requests, which take 50 ms each. A longer pause would leave that work undone."""


class LogDivided(Exception):
    """Partitions have been added, so the log no longer serves."""


class LogSource:
    """One log of a running system. The async methods raise `LogDivided`, or `Unavailable` if no store serves it for long."""

    def __init__(self, system: LocatedSystem, cut: Cut, previous: LogCopy) -> None:
        self.log = previous.log
        self.store = previous.store
        self.rewrites = ""
        """The state of `store` that everything read so far includes, or "" if it came from several stores."""
        self.may_have_erased = False
        """True if a store still had erased bodies when it was read."""
        self._previous = previous
        self._cut = cut
        self._poller = StatusPoller(system)
        self._names = {one["address"]: name for name, one in cut.status["actors"].items()}
        self._holders = sorted(cut.holders[self.log], key=lambda address: self._names.get(address) != previous.store)
        self._stack = contextlib.AsyncExitStack()
        self._connection: Connection | None = None
        self._reported = ""  # The connected store's response to REWRITTEN, with `_rewritten`.
        self._rewritten: list[list[int]] | None = None

    async def close(self) -> None:
        self._connection = None
        await self._stack.aclose()

    async def rewritten(self) -> list[list[int]] | None:
        """Return the inclusive ranges of the frames that may have changed since the previous backup, or None for all."""

        async def report(_: Connection) -> None:
            self.rewrites = self._reported

        await self._with_store(report)
        return self._rewritten

    async def has(self, end: ChainEnd) -> bool:
        """Return whether the log has this frame, as opposed to another one with its index."""

        async def compare(store: Connection) -> bool:
            crc, epoch = await store.request(wire.FrameCrc(end.frame).at(self.log))
            return bool(epoch == end.epoch and crc in (end.crc, None))  # A frame inside a span has no CRC.

        return end.frame <= self._cut.ends[self.log] and (not end.frame or await self._with_store(compare))

    async def has_inherited(self, end: ChainEnd) -> bool:
        """Return whether the log has the frame of an ancestor, as far as compaction lets it tell."""
        if not 0 < end.frame <= self._cut.ends[self.log]:
            return not end.frame
        frames = await self._with_store(lambda store: store.request(wire.Frames(end.frame, end.frame).at(self.log)))
        markers = [marker for marker in map(marker_in, frames) if isinstance(marker, Inherited)]
        return all(end.crc in marker.crcs or 0 in marker.crcs for marker in markers)

    async def frames(self, end: ChainEnd, upto: int, stop: ChainEnd | None) -> AsyncIterator[tuple[ChainEnd, bytes]]:
        """Yield the results of `follow` for the frames after `end`, at least up to the index `upto`."""

        async def page(store: Connection) -> list[tuple[ChainEnd, bytes]]:
            reached, taken = end, []
            for frame in await store.request(wire.Frames(end.frame + 1, upto).at(self.log)):
                reached, stored = follow(reached, frame, stop)
                taken.append((reached, stored))
            if not taken:
                raise Unavailable(f"{self.store} lacks frame {end.frame + 1}")
            return taken

        while end.frame < upto:
            for one in await self._with_store(page):
                end, _ = one
                yield one

    async def _with_store[Result](self, use: Callable[[Connection], Awaitable[Result]]) -> Result:
        clock = asyncio.get_running_loop().time
        deadline = None
        while True:
            try:
                return await use(self._connection or await self._connect())
            except (Unavailable, Refused, Corrupt, ProtocolError) as error:
                await self.close()
                self.rewrites = ""
                deadline = deadline or clock() + CUT_WAIT_S
                if clock() > deadline:
                    raise Unavailable(f"partition {partition_number(self.log)} cannot be copied: {error}") from None
                if not self._holders:
                    await asyncio.sleep(POLL_S)
                    await self._find_holders()

    async def _find_holders(self) -> None:
        with contextlib.suppress(Unavailable):
            status = await self._poller.status()
            if layout_in(status).generation > self._cut.layout.generation:
                raise LogDivided
            self._names = {one["address"]: name for name, one in status["actors"].items()}
            if writer := status["partitions"][partition_number(self.log)]["address"]:
                _, self._holders = await ask(writer, self._poller.system.trust, wire.Holders(self.log))

    async def _connect(self) -> Connection:
        if not self._holders:
            raise Unavailable("no store that responds has all its frames")
        address = self._holders.pop(0)
        store = await self._stack.enter_async_context(connection_to(address, self._poller.system.trust))
        self.store = self._names.get(address, address)
        self._reported, self._rewritten = "", None
        await self._wait_for_erasures(store)
        self._reported, self._rewritten = await store.request(wire.Rewritten(self._previous.rewrites).at(self.log))
        self._connection = store
        return store

    async def _wait_for_erasures(self, store: Connection) -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        segments: Any = None
        while True:
            segments, is_full = await store.request(wire.EraseNow(segments).at(self.log, self._cut.ends[self.log]))
            if segments == []:
                return
            if clock() - began > (FULL_ERASE_WAIT_S if is_full else ERASE_WAIT_S):
                self.may_have_erased = True
                return
            await asyncio.sleep(ERASE_PAUSE_S)
