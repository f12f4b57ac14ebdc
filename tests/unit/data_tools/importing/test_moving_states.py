"""A move by export and import carries the states of actors and handlers, so that no finished call runs again."""

import asyncio
import random
import threading
import zlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import polars
import pytest

from bounded_system import give_clients
from moving import abandon, closed, export_to, load, located
from trilogue import App, Context, DurableList, RetryPolicy, retried
from trilogue.client import CallFailed, InvalidImport, SessionParked
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import access_to
from trilogue.client.direct.write_requests import Writes
from trilogue.client.sync import with_client
from trilogue.cluster import ImportReport
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.states import StateExport
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.importing.states import RecordWriter
from trilogue.durable.management.operator_commands import order
from trilogue.durable.workers import failure_keeper
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("shop")
desk = App("desk")
runs = Counter[str]()
keys: list[str] = []
broken: set[str] = set()


def work(name: str, key: str = "") -> str:
    runs[name] += 1
    keys.append(key)
    if name in broken:
        raise RuntimeError(name)
    return name


def padded(name: str, drawn: float) -> bytes:
    return work(name).encode() + noise(20_000)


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
        ctx.actor(Till, to).add.send(amount)
        ctx.send("receipts", f"{ctx.id} paid {to}".encode())

    def forget(self, ctx: Context) -> None:
        ctx.forget()

    def hear(self, total: int) -> None:
        self.replies.append(total)

    def note(self, ctx: Context, name: str) -> tuple[str, datetime, float]:
        work(name, ctx.key)
        return ctx.key, ctx.now, ctx.random.random()

    def plan(self, ctx: Context, count: int) -> None:
        for k in range(count):
            ctx.actor(self).add.schedule(after=timedelta(hours=1 if k < 100 else 10, seconds=k), name=f"{k:0120}")(1)


@desk.actor
@dataclass
class Order:
    lines: DurableList[bytes] = field(default_factory=DurableList)

    def extend(self, count: int) -> int:
        self.lines.extend(noise(1000 + k) for k in range(count))
        return sum(map(len, self.lines))

    def ask(self, ctx: Context, till: str) -> None:
        ctx.actor(Till, till).add.options(reply_to=ctx.actor(Till, "replies").hear).send(5)

    async def place(self, ctx: Context, steps: int) -> tuple[str, int, float]:
        drawn = ctx.random.random()
        for k in range(steps):
            await ctx.once(f"step {k}", padded, f"step of {ctx.id}", drawn)
        ctx.emit("waiting")
        note = await ctx.receive("go", str)
        await ctx.sleep("rest", timedelta(days=1))
        total = await ctx.actor(Till, "orders").add(1)
        ctx.emit("done")
        return note, total, drawn

    async def collect(self, ctx: Context, till: str) -> int:
        return await ctx.actor(Till, till).add(100)

    async def relay(self, ctx: Context, child: str) -> tuple[str, int, float]:
        return await ctx.actor(Order, child).place(1)

    @retried(RetryPolicy(attempts=1))
    async def charge(self, ctx: Context, receipt: bytes) -> int:
        await ctx.once("charge", work, "charge", ctx.key)
        work("ship", ctx.key)
        return len(receipt)


@app.on("chat-*")
def answer(event, ctx: Context) -> None:
    work("answer")
    ctx.state["count"] = ctx.state.get("count", 0) + 1
    ctx.send("answers", b"%d: %s" % (ctx.state["count"], event.body))


@pytest.fixture
def old() -> Iterator[TestSystem]:
    for record in runs, keys, broken:
        record.clear()
    with TestSystem(app, desk, partitions=2) as system:
        yield system


@pytest.fixture
def new(old) -> Iterator[TestSystem]:
    with TestSystem(partitions=3) as system:
        yield system


def switch(old: TestSystem, new: TestSystem, place: Path) -> ImportReport:
    old.stop(app)
    old.stop(desk)
    exported = export_to(old, place, last=True)
    report = load(new, place)
    assert (exported["warnings"], exported["paused"], report.paused) == ([], {}, {})
    new.start(app, desk)
    new.settle()
    return report


def bodies(system: TestSystem, session: str) -> list[bytes]:
    return [message.body for message in system.client.history(session)]


@pytest.mark.part("programs")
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
        assert [load(new, tmp_path).states for _ in range(2)] == [0, 0]
    before = runs.copy()
    assert switch(old, new, tmp_path).states == 3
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


def total_of(system: TestSystem, name: str) -> int:
    system.settle()
    return app.state(system.client, f"Till/{name}").total


def first_round(old: TestSystem, new: TestSystem, place: Path) -> ImportReport:
    old.settle()
    export_to(old, place)
    return load(new, place)


def states_in(place: Path) -> bytes:
    target = ExportTarget.open(str(place))
    return b"".join(zlib.decompress(target.read(path)) for path in sorted(target.files()) if "/_states" in path)


@pytest.mark.part("programs")
def test_schedules_and_collections_continue(old, new, tmp_path, monkeypatch) -> None:
    give_clients(monkeypatch, export_state_file_bytes=100_000)
    old.client.actor(Till, "many").plan(300)
    old.client.actor(Till, "daily").add.schedule(every=timedelta(days=1))(7)
    old.client.actor(Order, "list").extend(300)
    first_round(old, new, tmp_path)
    for system in old, new:
        system.advance(hours=2)
    size = old.client.actor(Order, "list").extend(400)
    schedules, done = old.client.actor(Till, "many").add.schedules(), total_of(old, "many")
    switch(old, new, tmp_path)
    assert (new.client.actor(Till, "many").add.schedules(), done) == (schedules, 100)
    assert new.client.actor(Order, "list").extend(1) == size + 1000
    new.advance(days=2)
    assert (total_of(new, "many"), total_of(new, "daily"), runs["add"]) == (300, 14, 302)


@pytest.mark.part("programs")
def test_unfinished_calls_continue_with_their_steps_signals_events_and_children(old, new, tmp_path) -> None:
    long = old.client.actor(Order, "long").place.start(20)
    parent = old.client.actor(Order, "parent").relay.start("child")
    first_round(old, new, tmp_path)
    long.signal("go", "early")
    old.settle()
    old.stop(desk)
    old.client.actor(Order, "child").place.handle(1).signal("go", "late")
    switch(old, new, tmp_path)
    assert {call.id for call in desk.calls(new.client)} == {"long", "parent", "child"}
    new.advance(days=2)
    assert new.client.actor(Order, "parent").relay.result(parent.seq)[0] == "late"
    moved = new.client.actor(Order, "long").place.handle(long.seq)
    assert [event.value for event in moved.events()] == ["waiting", "done"]
    assert runs == {"step of long": 20, "step of child": 1, "add": 2}
    abandon(old, tmp_path)
    old.start(app, desk)
    old.advance(days=2)
    assert moved.result()[::2] == long.result()[::2]


@pytest.mark.part("programs")
def test_waiting_calls_run_once_with_their_sends_replies_keys_and_times(old, new, tmp_path) -> None:
    old.client.actor(Till, "ann").add(10)
    first_round(old, new, tmp_path)
    old.stop(app)
    noted = old.client.actor(Till, "ann").note.start("note")
    old.client.actor(Till, "ann").pay.send("bob", 3)
    old.client.actor(Order, "1").ask("fresh")
    old.client.send("chat-1", b"hi")
    old.settle()
    new.advance(hours=1)
    switch(old, new, tmp_path)
    assert [total_of(new, name) for name in ("ann", "bob", "fresh")] == [7, 3, 5]
    assert (app.state(new.client, "Till/replies").replies, bodies(new, "answers")) == ([5], [b"1: hi"])
    abandon(old, tmp_path)
    old.start(app)
    assert new.client.actor(Till, "ann").note.result(noted.seq) == noted.result()


@pytest.mark.part("programs")
def test_a_forgotten_session_without_handlers_is_not_paused(old, tmp_path) -> None:
    old.client.send("news", b"hi")
    old.client.forget("news")
    old.client.send("news", b"again")
    assert export_to(old, tmp_path)["paused"] == {}


@pytest.mark.part("programs")
def test_the_sends_of_a_last_commit_are_stored_once(old, new, tmp_path, monkeypatch) -> None:
    old.client.actor(Till, "ann").pay("bob", 1)
    old.settle()
    post, dropped = Writes.post, threading.Semaphore(0)

    def post_unless_to_bob(writes: Writes, log: int, session: str, *run: Any) -> None:
        dropped.release() if session == "Till/bob" else post(writes, log, session, *run)

    with monkeypatch.context() as patch:
        patch.setattr(Writes, "post", post_unless_to_bob)
        old.client.actor(Till, "ann").pay("bob", 2)
        collecting = old.client.actor(Order, "1").collect.start("bob")
        assert [dropped.acquire(timeout=60) for _ in range(2)] == [True, True]
        assert {*export_to(old, tmp_path)["paused"]} == {"Till/ann", "Order/1"}
    old.crash()
    assert "old system" in load(new, tmp_path, source_stopped=True).paused["Till/ann"]
    new.start(app, desk)
    new.settle()
    for group, session in ("shop", "Till/ann"), ("desk", "Order/1"):
        assert with_client(new.client, partial(order, group=group, session=session, what="resume"))
    new.client.actor(Till, "ann").pay("bob", 4)
    assert new.client.actor(Order, "1").collect.result(collecting.seq) >= 100
    assert (total_of(new, "bob"), len(bodies(new, "receipts"))) == (107, 3)


@pytest.mark.part("programs")
def test_a_failure_that_is_only_in_its_actors_commit_is_listed_after_the_move(old, new, tmp_path, monkeypatch) -> None:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(failure_keeper, "publish", never)
    old.allow_failures()
    broken.add("ship")
    with pytest.raises(CallFailed):
        old.client.actor(Order, "1").charge(b"receipt")
    export_to(old, tmp_path)
    load(new, tmp_path, source_stopped=True)
    assert [(call.id, call.seq) for call in desk.calls(new.client, status="failed")] == [("1", 1)]


@pytest.mark.part("programs")
def test_failed_and_parked_calls_can_be_resumed(old, new, tmp_path) -> None:
    old.allow_failures()
    new.allow_failures()
    broken.update({"ship", "answer"})
    receipt = noise(3_000_000)
    for name in "12":
        with pytest.raises(CallFailed):
            old.client.actor(Order, name).charge(receipt)
        first_round(old, new, tmp_path)
    old.client.trim("Order/1", before=2)
    old.client.send("chat-1", b"hi")
    for system in old, new:
        system.advance(hours=3)
    switch(old, new, tmp_path)
    failed = desk.calls(new.client, status="failed")
    assert [(call.id, call.seq) for call in failed] == [(call.id, call.seq) for call in desk.calls(old.client, status="failed")]
    with pytest.raises(SessionParked, match="RuntimeError: answer"):
        app.state(new.client, "chat-1", after=1)
    broken.clear()
    assert desk.resume(new.client, failed) == [2, 2]
    new.retry("chat-1")
    new.settle()
    assert [new.client.actor(Order, name).charge.result(2) for name in "12"] == [len(receipt)] * 2
    assert (runs["charge"], len({*keys} - {""}), bodies(new, "answers")) == (2, 2, [b"1: hi"])


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_own_call", [False, True])
def test_a_forgotten_state_leaves_the_export_and_the_new_system(old, new, tmp_path, is_own_call) -> None:
    secret = b"the combination is 1234"
    old.client.actor(Till, "ann").keep(secret + noise(3_000_000))
    first_round(old, new, tmp_path)
    assert secret in states_in(tmp_path)
    old.client.actor(Till, "ann").forget() if is_own_call else old.client.forget("Till/ann")
    old.settle()
    switch(old, new, tmp_path)
    assert secret not in states_in(tmp_path)
    assert new.client.actor(Till, "ann").look() == (0, b"", [])

    async def stored_bytes(client) -> int:
        access = access_to(parts_of(client), "Till/ann")
        runs = [run async for name, _, head in access.named("$trilogue/") for run in await access.whole(name, head)]
        return sum(len(body) for run in runs for body in run.bodies)

    assert with_client(new.client, stored_bytes) < 10_000


@pytest.mark.part("programs")
def test_a_state_that_changes_during_the_export_would_be_paused_until_the_next_round(old, new, tmp_path, monkeypatch) -> None:
    for name in ("ann", "cy"):
        old.client.actor(Till, name).add(10)
    old.settle()
    read = StateExport.read

    async def read_and_pay(states: StateExport) -> None:
        await read(states)
        await asyncio.to_thread(old.client.actor(Till, "ann").pay, "bob", 3)
        await asyncio.to_thread(old.settle)

    with monkeypatch.context() as patch:
        patch.setattr(StateExport, "read", read_and_pay)
        exported = export_to(old, tmp_path)
    assert ({*exported["paused"]}, exported["warnings"][-1].endswith("'Till/ann', 'Till/bob'")) == (
        {"Till/ann", "Till/bob"},
        True,
    )
    before, report = runs.copy(), load(new, tmp_path, source_stopped=True, dry_run=True)
    assert (report.paused, runs) == (exported["paused"], before)
    switch(old, new, tmp_path)
    assert ([total_of(new, name) for name in ("ann", "bob", "cy")], runs) == ([7, 3, 10], before)


@pytest.mark.part("programs")
def test_after_an_interrupted_import_nothing_runs_until_it_is_repeated(old, new, tmp_path, monkeypatch) -> None:
    for _ in range(40):
        old.client.actor(Till, "ann").add(1)
    old.stop(app)
    old.stop(desk)
    export_to(old, tmp_path, last=True)
    write = RecordWriter.write

    async def write_and_fail(*arguments) -> None:
        await write(*arguments)
        raise OSError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(RecordWriter, "write", write_and_fail)
        with pytest.raises(OSError, match="interrupted"):
            load(new, tmp_path)
    assert "closed until" in closed(new)
    assert load(new, tmp_path).states == 1
    new.start(app)
    assert (new.client.actor(Till, "ann").add(1), new.client.actor(Till, "ann").add.result(3), runs["add"]) == (41, 3, 41)


@pytest.mark.part("programs")
def test_only_selected_states_move_and_a_parent_without_its_child_is_paused(old, new, tmp_path) -> None:
    old.client.actor(Order, "parent").relay.start("child")
    for name in ("ann", "bob"):
        old.client.actor(Till, name).add(1)
    old.settle()
    old.stop(desk)
    exported = export_to(old, tmp_path, "Till/*", "Order/parent")
    assert (exported["states"], [*exported["paused"]]) == (3, ["Order/parent"])
    report = load(new, tmp_path, exclude=["Till/bob"], source_stopped=True)
    assert (report.states, report.left_behind["states"], [*report.paused]) == (2, 1, ["Order/parent"])
    new.start(app)
    assert [new.client.actor(Till, name).add(1) for name in ("ann", "bob")] == [2, 1]


@pytest.mark.part("programs")
def test_a_group_that_began_now_still_skips_the_older_messages(old, new, tmp_path) -> None:
    late = App("late", begin="now")
    late.on("news-*")(lambda event, ctx: ctx.send("seen", event.body))
    for session in ("news-1", "news-2"):
        old.client.send(session, b"before")
    old.start(late)
    old.stop(late)
    old.client.send("news-2", b"after")
    switch(old, new, tmp_path)
    new.start(late)
    new.settle()
    assert bodies(new, "seen") == [b"after"]


@pytest.mark.part("programs")
def test_a_damaged_file_of_states_is_refused_before_anything_is_stored(old, new, tmp_path) -> None:
    old.client.actor(Till, "ann").add(1)
    export_to(old, tmp_path)
    min(tmp_path.glob("*/_states-*")).write_bytes(b"damaged")
    verified = asyncio.run(compare(located(old), str(tmp_path), mock.MagicMock()))
    assert [problem["kind"] for problem in verified["problems"]] == ["damaged"]
    with pytest.raises(InvalidImport, match="the states are unreadable"):
        load(new, tmp_path)
    assert new.client.heads(["Till/ann"]) == {"Till/ann": 0}
