"""A move by export and import carries the states of actors and handlers, so that no finished call runs again."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import polars
import pytest

from trilogue import App, Context
from trilogue.cluster import ImportReport, import_messages
from trilogue.cluster.export.exporting import ExportSelection, export
from trilogue.cluster.locate import LocatedSystem
from trilogue.testing import TestSystem

app = App("shop")
runs = Counter[str]()
keys: list[str] = []
broken: set[str] = set()


def work(name: str, key: str = "") -> str:
    runs[name] += 1
    keys.append(key)
    if name in broken:
        raise RuntimeError(name)
    return name


def noise(size_bytes: int) -> bytes:
    return random.Random(size_bytes).randbytes(size_bytes)


@app.actor
@dataclass
class Till:
    total: int = 0
    blob: bytes = b""
    replies: list[int] = field(default_factory=list)

    def add(self, amount: int) -> int:
        work("add")
        self.total += amount
        return self.total

    def keep(self, blob: bytes) -> bytes:
        self.blob = blob
        return blob[::-1]

    def look(self) -> tuple[int, bytes, list[int]]:
        return self.total, self.blob, self.replies

    def pay(self, ctx: Context, to: str, amount: int) -> None:
        self.total -= amount
        ctx.actor(Till, to).add(amount)
        ctx.send("receipts", f"{ctx.id} paid {to}".encode())

    def forget(self, ctx: Context) -> None:
        ctx.forget()


@app.on("chat-*")
def answer(event, ctx: Context) -> None:
    work("answer")
    ctx.state["count"] = ctx.state.get("count", 0) + 1
    ctx.send("answers", b"%d: %s" % (ctx.state["count"], event.body))


@pytest.fixture
def old() -> Iterator[TestSystem]:
    for record in runs, keys, broken:
        record.clear()
    with TestSystem(app, partitions=2) as system:
        yield system


@pytest.fixture
def new(old) -> Iterator[TestSystem]:
    with TestSystem(partitions=3) as system:
        yield system


def export_to(system: TestSystem, place: Path, *sessions: str, token: str | None = None) -> dict[str, Any]:
    located = LocatedSystem(system.address.split(","), token or system.token, None)
    return asyncio.run(export(located, str(place), ExportSelection([*sessions], None, 0), lambda _: None))


def load(system: TestSystem, place: Path, **options: Any) -> ImportReport:
    return import_messages(place, address=system.address, token=system.token, **options)


def switch(old: TestSystem, new: TestSystem, place: Path) -> ImportReport:
    old.stop(app)
    exported = export_to(old, place)
    report = load(new, place)
    assert (exported["warnings"], exported["paused"], report.paused) == ([], {}, {})
    new.start(app)
    new.settle()
    return report


def bodies(system: TestSystem, session: str) -> list[bytes]:
    return [message.body for message in system.client.history(session)]


def test_states_move_in_rounds_and_nothing_runs_again(old, new, tmp_path) -> None:
    names = ["ann", "b" * 200]
    for round_ in range(3):
        for name in names:
            for _ in range(25):
                old.client.actor(Till, name).add(2)
        old.client.actor(Till, "ann").keep(noise(3_000_000 >> 4 * round_))
        old.client.actor(Till, "ann").pay(names[1], 10)
        old.client.send("chat-1", b"hi")
        old.settle()
        export_to(old, tmp_path)
        assert [load(new, tmp_path).states for _ in range(2)] == [3, 0]
    before = runs.copy()
    switch(old, new, tmp_path)
    assert runs == before
    assert new.client.actor(Till, "ann").look() == (120, noise(3_000_000 >> 8), [])
    assert new.client.actor(Till, names[1]).look() == (180, b"", [])
    assert [new.client.actor(Till, "ann").add.result(seq) for seq in (1, 25, 28, 79)] == [2, 50, 42, 130]
    assert new.client.actor(Till, "ann").keep.result(26) == noise(3_000_000)[::-1]
    new.client.actor(Till, "ann").pay("eve", 1)
    new.client.send("chat-1", b"again")
    new.settle()
    assert bodies(new, "answers") == [b"1: hi", b"2: hi", b"3: hi", b"4: again"]
    assert len(bodies(new, "receipts")) == 4
    assert {*polars.read_parquet(tmp_path)["session"]} == {*(f"Till/{name}" for name in names), "chat-1", "answers", "receipts"}
