"""A load that trims sessions and applies retention, and the check of its history.

This process acts as the senders and the reader. The only fixed delay is the one between trims.
"""

import asyncio
import contextlib
import json
import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import monotonic_ns
from typing import Any

from campaigns.supervised import SupervisedSystem
from history_checker import (
    Acked,
    Anomaly,
    EnqueuedMessage,
    History,
    Read,
    Reading,
    StoreContents,
    check_history,
    mark_of,
    read_register,
    read_store,
)
from local_system.bare import NEW, TOKEN
from local_system.waiting import eventually
from trilogue.actors.protocol.limits import KIB, tuned
from trilogue.client import Ack, Client, HistoryTrimmed, Unavailable
from trilogue.cluster.files import write_record

SMALL = tuned(
    body_bytes_max=16 * KIB, submit_bytes_max=32 * KIB, frame_bytes_target=64 * KIB, frame_bytes_max=192 * KIB,
    journal_file_bytes=256 * KIB, retention_look_ms=300, index_recent_bytes_max=64 * KIB, index_resting_bytes_max=16 * KIB,
)  # fmt: skip
KEEP_BYTES = 768 * KIB
SENDERS = ("alice", "bob", "carol")
SESSIONS = tuple(f"room-{k}" for k in range(6))
TRIMMED = SESSIONS[:4]
"""The sessions that are trimmed explicitly. Only retention deletes messages from the others."""
LEFT = 10
BODY_BYTES = 2000
WAITING_MAX = 400
POUR_EVERY_S = 0.04
TRIM_EVERY_S = 0.02
PATIENCE_S = 600.0


def system_with_small_files(root: Path) -> SupervisedSystem:
    """Return a system with retention and a spare store, not yet started."""
    record = NEW._replace(stores=4, first_stores=4, spare_sessions=1, keep_bytes=KEEP_BYTES)
    write_record(root, record)
    return SupervisedSystem(root, stores=4, limits=SMALL, record=record)


def until_whole(system: SupervisedSystem) -> dict[str, Any]:
    """Wait until the log is fully replicated, and return the writer's status."""
    return system.until_writer(members=lambda members: len(members) == 3, ranges=lambda ranges: len(ranges) == 1)


class TrimmedSystem:
    """A running system under load, as an async context manager. `written_bytes` counts acked body bytes, which every store
    received."""

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        self.root = system.root
        self.system = system
        self.history = History()
        self.written_bytes = 0
        self.trims = 0
        self.random = random.Random(seed)
        self._sizes: dict[str, int] = {}
        self._acks: dict[str, list[tuple[Ack, bytes]]] = {session: [] for session in SESSIONS}
        self._pouring = asyncio.Event()
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._count = 0

    async def __aenter__(self) -> TrimmedSystem:
        for sender in (*SENDERS, "trimmer"):
            client = Client(sender, address=",".join(self.system.addresses), token=TOKEN, limits=SMALL)
            self._clients.append(await client.__aenter__())
        self._pouring.set()
        self._tasks = [
            asyncio.create_task(self._pour(client, sender)) for client, sender in zip(self._clients, SENDERS, strict=False)
        ]
        self._tasks += [asyncio.create_task(self._trim_on()), asyncio.create_task(self._read_on())]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ------------------------------------------------------------------ load

    async def _pour(self, client: Client, sender: str) -> None:
        while True:
            await self._pouring.wait()
            if client.waiting < WAITING_MAX:
                for _ in range(self.random.choice((1, 1, 2, 5, 20, 60))):
                    self._hand_over(client, sender, self.random.choice(SESSIONS))
            await asyncio.sleep(POUR_EVERY_S)

    def _hand_over(self, client: Client, sender: str, session: str) -> None:
        self._count += 1
        body = b"%s.%d " % (sender.encode(), self._count) + bytes(self.random.randrange(BODY_BYTES))
        self.history.handed.append(EnqueuedMessage(mark_of(body), sender, session, sender, monotonic_ns()))
        client.post(session, body).add_done_callback(partial(self._answered, body))

    def _answered(self, body: bytes, future: asyncio.Future[Ack]) -> None:
        if future.cancelled():
            return
        if error := future.exception():
            self.history.failed[mark_of(body)] = str(error)
            return
        ack = future.result()
        self._acks[ack.session].append((ack, body))
        self.written_bytes += len(body)
        numbers = ack.seq, ack.sender_id, ack.n, ack.copies, ack.duplicate, ack.epoch
        self.history.acked.append(Acked(mark_of(body), monotonic_ns(), *numbers, by=ack.sender))

    # ------------------------------------------------------------------ trimming and reading

    async def _trim_on(self) -> None:
        while True:
            await self._trim(self.random.choice(TRIMMED), self.random.choice((LEFT, 100)))
            await asyncio.sleep(TRIM_EVERY_S)

    async def _trim(self, session: str, left: int) -> None:
        acked = max((ack.seq for ack, _ in self._acks[session]), default=0)
        if acked > left:
            try:
                first = await self._clients[-1].trim(session, before=acked - left)
            except Unavailable:
                return  # The trim may have succeeded anyway. The checker finds out from the log.
            assert first >= acked - left
            self.trims += 1

    async def _read_on(self) -> None:
        """Read every session repeatedly, resuming each time where the previous read ended."""
        readings = {session: Reading("reader", session, 0, monotonic_ns()) for session in SESSIONS}
        self.history.readings += readings.values()
        cursors = dict.fromkeys(SESSIONS, 0)
        while True:
            for reading in readings.values():
                with contextlib.suppress(Unavailable):
                    await self._read_page(reading, cursors)
            await asyncio.sleep(0.05)

    async def _read_page(self, reading: Reading, cursors: dict[str, int]) -> int:
        """Read one page and return the number of messages in it."""
        session = reading.session
        try:
            page = await self._clients[-1].history(session, after=cursors[session], limit=200)
        except HistoryTrimmed as trimmed:
            reading.begins.add(trimmed.first_available)
            cursors[session] = trimmed.first_available - 1
            return 1
        for message in page:
            mark = mark_of(message.body)
            reading.reads.append(Read(message.seq, message.sender_id, message.n, mark, monotonic_ns()))
            cursors[session] = message.seq
        return len(page)

    async def _read_all(self) -> None:
        """Read each session from start to end, once nothing is in flight."""
        heads = await self._clients[-1].heads(SESSIONS)
        cursors = dict.fromkeys(SESSIONS, 0)
        for session in SESSIONS:
            reading = Reading("in the end", session, 0, monotonic_ns())
            self.history.readings.append(reading)
            while cursors[session] < heads[session] and await self._read_page(reading, cursors):
                pass
            reading.read_upto = heads[session]

    # ------------------------------------------------------------------ checking

    async def rest(self) -> None:
        """Wait for all acks and trims, then read back all remaining messages."""
        self._pouring.clear()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        async with asyncio.timeout(PATIENCE_S):
            for client, sender in zip(self._clients, SENDERS, strict=False):
                await client.flush()
                self.history.flushed.add(sender)
            for session in TRIMMED:
                await self._trim(session, LEFT)
            await self._read_all()
        await self._in_thread(partial(until_whole, self.system))

    def disk_bytes(self) -> dict[str, int]:
        """Return the disk usage of each store's journal in bytes."""
        stores = [self.root / store for store in self.system.stores]
        return {store.name: sum(path.stat().st_blocks * 512 for path in store.glob("journal-*.trl")) for store in stores}

    async def until_on_disk(self, bytes_max: int) -> dict[str, int]:
        """Wait until no replica's journal exceeds `bytes_max`, and return their sizes.

        Spare stores are excluded: they receive no trims, so they keep their old data.
        """
        members = (await self._in_thread(partial(self.system.until_writer, state="open")))["members"]

        def small() -> dict[str, int]:
            sizes = {store: size for store, size in self.disk_bytes().items() if store in members}
            return sizes if max(sizes.values()) <= bytes_max else {}

        what = f"no store of {members} takes more than {bytes_max} bytes"
        return dict(await self._in_thread(lambda: eventually(small, PATIENCE_S, lambda: f"{what}: {self.disk_bytes()}")))

    async def retried(self, count: int) -> int:
        """Resubmit trimmed messages as their original senders, and return how many. Each must get its original seq."""
        gone = []
        for session in SESSIONS:
            first = 1
            try:
                await self._clients[-1].history(session, limit=1)
            except HistoryTrimmed as trimmed:
                first = trimmed.first_available
            gone += [(ack, body) for ack, body in self._acks[session] if ack.seq < first]
        asked = self.random.sample(gone, min(count, len(gone)))
        wanted = {(ack.session, ack.sender_id, ack.n): (ack.seq, True) for ack, _ in asked}
        assert await self.system.retried(self.system.writers[0], asked) == wanted
        return len(asked)

    async def end(self) -> None:
        """Close the clients and kill every process."""
        for client in self._clients:
            await client.close()
        self.system.end()

    def contents(self) -> list[StoreContents]:
        """Read the contents of all stores."""
        return [read_store(self.root / store) for store in self.system.stores]

    def anomalies(self, contents: list[StoreContents] | None = None) -> list[Anomaly]:
        """Return the anomalies that the checker finds."""
        directories = [self.root / store for store in self.system.stores]
        return check_history(self.history, contents or self.contents(), copies=3, register=read_register(directories))

    def verify(self) -> dict[str, Any]:
        """Run `trilogue verify` on the store directories and return its report."""
        command = [sys.executable, "-m", "trilogue.cluster", "verify", "--json", "--data", str(self.root)]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S)
        assert done.returncode == 0, f"trilogue verify: {done.stdout}{done.stderr}"
        return dict(json.loads(done.stdout))

    @staticmethod
    async def _in_thread(work: Callable[[], Any]) -> Any:
        return await asyncio.to_thread(work)
