"""The system of `test_data_lifecycle`, and every way of reading it. Its one store keeps real files, which a backup copies."""

import asyncio
import shutil
import time
import uuid
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
from lifecycle_model import CALL

from asgi import AsgiRequest
from trilogue import wire
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client, HistoryTrimmed
from trilogue.client.reading.cursors import parse_cursor
from trilogue.cluster import App, Context, read_only
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running.locate import LocatedSystem, connection_to
from trilogue.data_tools.export import read_tasks
from trilogue.data_tools.export.datasets import plan_after
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.testing import TestSystem, in_process

COLUMNS = ["session", "seq", "sender", "body"]
DEADLINE_S = 60
shop = App("shop")
bank = App("bank")


@shop.on("order")
def confirm(event, ctx) -> None:
    ctx.send("mail", event.body)


@bank.actor
@dataclass
class Account:
    balance: int = 0

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    def transfer(self, ctx: Context, to: str, amount: int) -> None:
        self.balance -= amount
        ctx.actor(Account, to).deposit.send(amount)

    @read_only
    def get(self) -> int:
        return self.balance


def plain(rows) -> list[tuple]:
    """Return (session, seq, sender, body) for messages or a table's rows, in their order within each session."""
    if isinstance(rows, pa.Table):
        rows = [tuple(row.values()) for row in rows.select(COLUMNS).to_pylist()]
    else:
        rows = [(one.session, one.seq, one.sender, None if one.edit == "erased" else one.body) for one in rows]
    shown = [(name, seq, sender, CALL if name.startswith("Account/") else body) for name, seq, sender, body in rows]
    return sorted((row for row in shown if not row[0].startswith("~")), key=lambda row: row[0])


class System:
    """A running system on a copy of the store directory `origin`, or an empty one. No worker runs until `start_workers`."""

    def __init__(self, folder: Path, partitions: int, cluster: str | None = None, origin: Path | None = None) -> None:
        self.partitions, self.cluster = partitions, cluster or uuid.uuid4().hex
        self.directory = folder / uuid.uuid4().hex
        if origin:
            shutil.copytree(origin, self.directory)
        else:
            self.directory.mkdir()
        limits = tuned(retention_look_ms=20, journal_file_bytes=8 << 20)  # Each backup copies whole files.
        actors = partial(in_process.InProcessActors, cluster=self.cluster, directory=self.directory, limits=limits)
        with mock.patch.object(in_process, "InProcessActors", lambda count, token, **_: actors(count, token)):
            self.test = TestSystem(partitions=partitions, timeout_s=DEADLINE_S)
        self.client, self.kept = self.test.client, None
        self.located = LocatedSystem(self.test.address.split(","), self.test.token, None)

    def start_workers(self) -> None:
        self.test.start(shop, bank)
        self.test.settle()

    def keep(self, session: str, count: int) -> None:
        """Set one retention rule, as a Supervisor does."""
        self.kept = count

        async def plan() -> None:
            for address in self.located.addresses:
                async with connection_to(address, self.test.token) as connection:
                    connection.send(wire.Plan(1, "", 0, {}, ["store-1"], [], 1, 1, 0, 0, [[session, 0, count]]))
                    await connection.request(wire.Status())

        asyncio.run(plan())

    def first_seq(self, session: str) -> int:
        try:
            self.client.history(session, after=0, limit=1)
        except HistoryTrimmed as trimmed:
            return trimmed.first_available
        return 1

    def wait_for_retention(self, session: str, first: int) -> None:
        deadline_s = time.monotonic() + DEADLINE_S
        while self.first_seq(session) < first:
            assert time.monotonic() < deadline_s, "retention makes no progress"
            time.sleep(0.005)

    # ------------------------------------------------------------------ reading

    def session_readers(self, session: str, after: int | None, count: int) -> dict:
        """Return a function for each way to read the `count` messages after a seq, or without a position."""
        client, position = self.client, () if after is None else (after,)

        def subscribed():
            with client.subscribe(session, *position) as messages:
                return [*islice(messages, count)]

        return {
            "history": lambda: client.history(session, *position),
            "table": lambda: client.table(session, *position),
            "sync": lambda: [*client.sync({session: after or 0})],
            **({"subscribe": subscribed} if count else {}),
        }

    def over_http(self, session: str) -> bytes:
        async def get() -> bytes:
            gateway = Gateway(client=partial(Client, "test"))
            await gateway.open()
            try:
                return (await AsgiRequest(gateway, "GET", f"stream/{session}", member="test")).body
            finally:
                await gateway.close()

        return asyncio.run(get())

    def follow(self, cursor: str | None) -> tuple[list[tuple], str]:
        with self.client.follow("*", cursor, live=False, on_trimmed=lambda _: None) as messages:
            return plain(messages), messages.cursor

    def dataset(self, cursor: str | None) -> tuple[list[tuple], str]:
        parts, _, later = asyncio.run(plan_after(None, cursor and parse_cursor(cursor), skips_trimmed=True))
        tables = [table for part in parts for table in read_tasks.read(part, COLUMNS, is_retry=False)]
        return plain(pa.concat_tables(tables) if tables else []), later

    def export(self, place: Path) -> list[tuple]:
        asyncio.run(export(self.located, str(place), ExportSelection([], None), lambda _: None))
        return plain(pq.read_table(place).sort_by("seq") if any(place.glob("*/part-*")) else [])
