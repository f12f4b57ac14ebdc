"""A key names one request, however often a system goes back in time.

A provider remembers the request of each key, as a payment service does, and is never set back. Random histories of payments
are saved at random moments, and continued from any earlier save.
"""

import random
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from trilogue import App, Context, RetryPolicy, SyncClient, TrilogueError, launch, retried
from trilogue.cluster import import_messages
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.restore import restore_backup
from trilogue.data_tools.backups.writing import write_backup
from trilogue.data_tools.export.exporting import ExportSelection, export

ANCHOR = datetime(2020, 1, 1, tzinfo=UTC)
ACCOUNTS = "ann", "bob"
PATIENCE_S = 60

app = App("bank")


@dataclass
class Provider:
    requests: dict[str, str] = field(default_factory=dict)  # The first one of each key.
    keys: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))  # By request, one for each run.
    mixed_up: list[str] = field(default_factory=list)
    is_refusing: bool = True

    def pay(self, key: str, request: str) -> None:
        if (first := self.requests.setdefault(key, request)) != request:
            self.mixed_up.append(f"{request} got the result of {first} for the key {key}")
        self.keys[request].append(key)


provider = Provider()


def pay(key: str, request: str) -> None:
    provider.pay(key, request)


@pytest.fixture(autouse=True)
def new_provider(monkeypatch):
    monkeypatch.setitem(globals(), "provider", Provider())


@app.actor
@dataclass
class Account:
    async def pay(self, ctx: Context, request: str) -> str:
        await ctx.once("uuid", pay, str(ctx.uuid()), f"uuid of {request}")
        await ctx.once("random", pay, str(ctx.random.random()), f"number of {request}")
        await ctx.once("pay", pay, ctx.key, request)
        return ctx.key

    def pay_without_step(self, ctx: Context, request: str) -> None:
        pay(ctx.key, request)

    def pay_and_fail(self, ctx: Context, request: str) -> None:
        pay(ctx.key, request)
        if provider.is_refusing:
            raise RuntimeError(request)


@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context, account: str, request: str) -> None:
        await ctx.once("deposit", pay, ctx.key, request)
        await ctx.receive("go")
        await ctx.actor(Account, account).pay(f"child of {request}")
        await ctx.once("tip", pay, f"{ctx.key}/tip", f"tip of {request}")

    async def pay_all(self, ctx: Context) -> None:
        await ctx.receive("go")
        ann = ctx.actor(Account, "ann")
        await ann.pay.options(name="deposit")("named")
        ann.pay.send("sent")
        ann.pay.schedule(after=0.01)("later")
        ann.pay.schedule(after=0, every=timedelta(days=30))("regularly")


@app.actor
@dataclass
class Diary:
    key: str = ""

    def note(self, ctx: Context) -> str:
        self.key = ctx.key
        return self.key

    @retried(RetryPolicy(attempts=1, dead_letter="unpaid"))
    def bill(self, ctx: Context) -> None:
        pay(ctx.key, "bill")
        if provider.is_refusing:
            raise RuntimeError("refused")


@app.on("invoices")
def invoice(event, ctx: Context) -> None:
    pay(ctx.key, event.body.decode())


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


@contextmanager
def running(data: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    with launch(data=data, in_process=True, allow_tmpfs=True, partitions=2) as system:
        monkeypatch.setenv("TRILOGUE_ADDRESS", system.address)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(data / "token"))
        with SyncClient("clerk") as client:
            yield client


def back_up(data: Path, to: Path) -> None:
    run(write_backup(locate(None, data), Directory(to), Mock()))


def restore(backup: Path, data: Path) -> None:
    restore_backup(Directory(backup), data, Mock())


@dataclass
class Books:
    """What one state of the system has left to do."""

    queued: list[str] = field(default_factory=list)
    orders: list[tuple[str, int]] = field(default_factory=list)
    failed: list[tuple[str, int]] = field(default_factory=list)
    scheduled: set[str] = field(default_factory=set)
    order_count: int = 0


class History:
    def __init__(self, seed: int, root: Path) -> None:
        self.random = random.Random(seed)
        self.books = Books()
        self.saves: list[tuple[Path, Books]] = []
        self._paths = (root / str(number) for number in count())
        self._requests = (f"request {number}" for number in count())
        self.data = next(self._paths)

    def live(self, client: SyncClient) -> None:
        for _ in range(2):
            runs_before = {request: len(provider.keys[request]) for request in self.books.queued}
            self._queue(client)
            with app.start():
                self._work_off(client, runs_before)
                self._finish_some(client)
            self._queue(client)
            back_up(self.data, backup := next(self._paths))
            self.saves.append((backup, deepcopy(self.books)))
        with app.start():  # No save has this work.
            self._queue(client)
            self._work_off(client, {})

    def go_back(self) -> None:
        backup, books = self.random.choice(self.saves)
        self.books, self.data = deepcopy(books), next(self._paths)
        restore(backup, self.data)

    def _queue(self, client: SyncClient) -> None:
        books = self.books
        for kind in self.random.choices(["call", "no step", "order", "failure", "schedule", "message"], k=4):
            name, request = self.random.choice(ACCOUNTS), next(self._requests)
            account = client.actor(Account, name)
            if kind == "order":
                books.order_count += 1
                order = str(books.order_count)
                books.orders.append((order, client.actor(Order, order).place.start(name, request).seq))
            elif kind == "failure":
                books.failed.append((name, account.pay_and_fail.start(request).seq))
            elif kind == "schedule" and name not in books.scheduled:
                books.scheduled.add(name)
                account.pay.schedule(at=ANCHOR, every=timedelta(days=36_000), name="rent")(request)
            elif kind == "message":
                client.send("invoices", request.encode())
            else:
                (account.pay_without_step if kind == "no step" else account.pay).send(request)
            books.queued.append(request)

    def _work_off(self, client: SyncClient, runs_before: dict[str, int]) -> None:
        until(lambda: all(len(provider.keys[one]) > runs_before.get(one, 0) for one in self.books.queued))
        self.books.queued.clear()
        for name, seq in self.books.failed:
            with pytest.raises(RuntimeError):
                client.actor(Account, name).pay_and_fail.handle(seq).result()

    def _finish_some(self, client: SyncClient) -> None:
        books = self.books
        for order, seq in self.random.sample(books.orders, (len(books.orders) + 1) // 2):
            books.orders.remove((order, seq))
            handle = client.actor(Order, order).place.handle(seq)
            handle.signal("go")
            handle.result()
        provider.is_refusing = False
        for name, seq in self.random.sample(books.failed, len(books.failed) // 2):
            books.failed.remove((name, seq))
            client.actor(Account, name).pay_and_fail.handle(seq).resume().result()
        provider.is_refusing = True


@pytest.mark.parametrize("seed", range(4))
def test_a_provider_never_answers_one_request_with_the_result_of_another(seed, tmp_path, monkeypatch):
    history = History(seed, tmp_path)
    for life in range(4):
        if life:
            history.go_back()
        with running(history.data, monkeypatch) as client:
            history.live(client)
    assert provider.mixed_up == []
    assert {request: keys for request, keys in provider.keys.items() if len({*keys}) > 1} == {}
    assert any(len(keys) > 1 for keys in provider.keys.values())


def test_what_a_restored_call_makes_again_has_its_former_key_under_another_seq(tmp_path, monkeypatch):
    def finish(client: SyncClient, runs: int) -> None:
        with app.start():
            client.actor(Order, "1").pay_all.handle(1).signal("go")
            until(lambda: all(len(provider.keys[request]) >= runs for request in ("named", "sent", "later", "regularly")))

    with running(tmp_path / "first", monkeypatch) as client:
        client.actor(Order, "1").pay_all.start()
        back_up(tmp_path / "first", tmp_path / "backup")
        finish(client, 1)
    restore(tmp_path / "backup", tmp_path / "second")
    with running(tmp_path / "second", monkeypatch) as client:
        client.actor(Account, "ann").pay.send("new")
        finish(client, 2)
    assert provider.mixed_up == []
    assert {request: keys for request, keys in provider.keys.items() if len({*keys}) > 1} == {}


def test_what_a_client_repeats_with_its_key_after_a_restore_has_its_former_keys(tmp_path, monkeypatch):
    def repeat(client: SyncClient, runs: int) -> None:
        ann = client.actor(Account, "ann")
        ann.pay.options(key="a")("awaited")
        ann.pay_without_step.options(key="b").send("one-way")
        ann.pay.options(key="c").schedule(after=0)("scheduled")
        client.actor(Order, "1").place.options(key="d").start("bob", "order").signal("go")
        until(
            lambda: all(len(provider.keys[one]) >= runs for one in ("one-way", "scheduled", "child of order", "tip of order"))
        )

    with running(tmp_path / "first", monkeypatch) as client, app.start():
        back_up(tmp_path / "first", tmp_path / "backup")
        client.actor(Account, "ann").pay.options(key="e")("lost")
        repeat(client, 1)
    restore(tmp_path / "backup", tmp_path / "second")
    with running(tmp_path / "second", monkeypatch) as client, app.start():
        repeat(client, 2)
        client.actor(Account, "ann").pay.options(key="e")("other work under the key of the lost call")
    assert provider.mixed_up == []
    assert {request: keys for request, keys in provider.keys.items() if len({*keys}) > 1} == {}


def paid(data: Path, monkeypatch: pytest.MonkeyPatch, request: str) -> str:
    with running(data, monkeypatch) as client, app.start():
        return client.actor(Account, "ann").pay(request)


def test_a_copy_of_a_data_directory_has_new_keys_but_a_renamed_one_does_not(tmp_path, monkeypatch):
    assert paid(tmp_path / "data", monkeypatch, "first") == "bank/Account/ann/1"
    shutil.copytree(tmp_path / "data", tmp_path / "snapshot")
    (tmp_path / "data").rename(tmp_path / "renamed")
    assert paid(tmp_path / "renamed", monkeypatch, "lost") == "bank/Account/ann/2"
    shutil.copytree(tmp_path / "snapshot", tmp_path / "data")
    assert paid(tmp_path / "data", monkeypatch, "new").startswith("bank/Account/ann/2.")
    assert provider.mixed_up == []


@pytest.mark.parametrize("has_states", [False, True])
def test_after_a_move_imported_messages_keep_their_keys_and_no_other_gets_one_that_was_used(tmp_path, monkeypatch, has_states):
    def move(source: Path, target: Path) -> None:
        """Move the invoices. Then handle an invoice and a payment in the old system, and others in the new one."""
        where = f"{source} export"
        with running(source, monkeypatch) as client, app.start():
            app.state(client, "invoices", after=client.send("invoices", f"moved from {source.name}".encode()))
            run(export(locate(None, source), where, ExportSelection(["invoices"], None), Mock()))
            client.actor(Account, "ann").pay(f"payment in {source.name}")
            client.send("invoices", f"left in {source.name}".encode())
            until(lambda: provider.keys[f"left in {source.name}"])
        with running(target, monkeypatch):
            import_messages(where, source_stopped=has_states, messages_only=not has_states)
        with running(target, monkeypatch) as client, app.start():
            client.actor(Account, "ann").pay(f"first payment in {target.name}")
            client.send("invoices", f"new in {target.name}".encode())
            until(lambda: provider.keys[f"new in {target.name}"])

    move(tmp_path / "a", tmp_path / "b")
    assert provider.keys["moved from a"] == ["bank/invoices/1"] * (1 if has_states else 2)
    move(tmp_path / "b", tmp_path / "c")
    assert provider.mixed_up == []


def test_calls_that_fail_or_wait_between_two_rounds_of_a_move_keep_their_keys(tmp_path, monkeypatch):
    def move(*, is_last: bool = False) -> None:
        with running(tmp_path / "old", monkeypatch):
            old = locate(None, tmp_path / "old")
            run(export(old, str(tmp_path / "export"), ExportSelection([], None), Mock(), is_last=is_last))
        with running(tmp_path / "new", monkeypatch):
            import_messages(tmp_path / "export")

    move()
    with running(tmp_path / "old", monkeypatch) as client:
        with app.start(), pytest.raises(TrilogueError, match="failed once"):
            client.actor(Account, "ann").pay_and_fail("failed once")
        client.actor(Account, "ann").pay.send("waiting")
    move(is_last=True)
    provider.is_refusing = False
    with running(tmp_path / "new", monkeypatch) as client, app.start():
        app.resume(client, app.calls(client, status="failed"))
        assert client.actor(Account, "ann").pay("new").startswith("bank/Account/ann/4.")
    assert (provider.keys["failed once"], provider.keys["waiting"]) == (["bank/Account/ann/1"] * 2, ["bank/Account/ann/2"])


def test_a_stamp_survives_the_resumption_of_a_scheduled_call_and_a_rebuild(tmp_path, monkeypatch):
    def bill(client):
        client.actor(Diary, "ann").bill.schedule(at=ANCHOR)()
        until(lambda: app.calls(client, status="failed"))

    with running(tmp_path / "data", monkeypatch) as client:
        back_up(tmp_path / "data", tmp_path / "backup")
        with app.start():
            bill(client)
    restore(tmp_path / "backup", tmp_path / "restored")
    with running(tmp_path / "restored", monkeypatch) as client, app.start():
        bill(client)
        provider.is_refusing = False
        app.resume(client, app.calls(client, status="failed"))
        until(lambda: len(provider.keys["bill"]) == 3)
        lost, first, resumed = provider.keys["bill"]
        assert lost != first == resumed

        key = client.actor(Diary, "bob").note()
        assert not app.rebuild(client, "Diary/bob").refused
        assert app.state(client, "Diary/bob").key == key
        assert key.startswith("bank/Diary/bob/1.")


@pytest.mark.part("gate")
def test_a_restore_with_a_clock_that_is_behind_the_backup_still_separates_the_keys(tmp_path, monkeypatch):
    with running(tmp_path / "data", monkeypatch) as client:
        client.actor(Account, "ann").pay.send("queued")
        back_up(tmp_path / "data", tmp_path / "backup")
    paid(tmp_path / "data", monkeypatch, "lost")
    restore(tmp_path / "backup", tmp_path / "restored")
    monkeypatch.setattr("trilogue.cluster.files.wall_us", lambda: 1)
    paid(tmp_path / "restored", monkeypatch, "new")
    assert provider.keys["queued"] == ["bank/Account/ann/1"] * 2
    assert provider.mixed_up == []
