"""Forgetting, listing and rebuilding the sessions of handlers, as docs/guides/actors/lifecycle.md describes them."""

import asyncio
import contextlib
import enum
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from handling import handled
from in_process_system import System, in_system
from trilogue.actors.protocol.limits import tuned
from trilogue.client import HistoryTrimmed, InvalidSession, NoResult, SessionParked, UsageError
from trilogue.client.client import parts_of
from trilogue.client.connection.links import Links
from trilogue.cluster import App, Context, Event, RetryPolicy, TerminalError, read_only
from trilogue.durable.management import group_status, operator_commands


def note(event: Event, ctx: Context) -> None:
    ctx.state.setdefault("seen", []).append(event.timer or event.body.decode())
    if event.body.startswith(b"send"):
        ctx.send("out", event.body)
    if event.body.startswith(b"later"):
        ctx.later(int(event.body[5:]), name="alarm")
    if event.body.startswith(b"poison"):
        raise TerminalError(event.body.decode())


def app_of(function: Any = note, name: str = "g", **options: Any) -> App:
    app = App(name)
    app.on("s*", **options)(function)
    return app


# ---------------------------------------------------------------------- forgetting


@pytest.mark.part("programs")
@in_system
async def test_a_forgotten_session_starts_with_an_empty_state_in_every_group(system: System) -> None:
    """What its handlers send before and after the forgetting is stored exactly once."""
    apps = app_of(), app_of(name="h")
    async with system.working(apps[0]), system.working(apps[1]):
        await handled(system, apps[0], b"later5", b"send 1")
        await apps[1].state(system.client, "s", after=2)
        assert await system.client.forget("s") == 2
        await asyncio.sleep(6)
        assert [await app.state(system.client, "s") for app in apps] == [{}, {}]
        assert await apps[0].ids(system.client, "s*") == []
        with pytest.raises(HistoryTrimmed):
            await system.client.history("s", after=0)
        await handled(system, apps[0], b"send 2")
        assert [await app.state(system.client, "s", after=3) for app in apps] == [{"seen": ["send 2"]}] * 2
    assert await system.bodies("out") == [b"send 1", b"send 1", b"send 2", b"send 2"]
    assert (await group_status.status(system.client, "g"))["parked"] == []


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path


@pytest.fixture
def erasing_every_second(monkeypatch: pytest.MonkeyPatch) -> None:
    from trilogue.actors.store.compactor import Compactor

    create = Compactor.__init__

    def created(self: Compactor, journal: Any, held: Any, indexes: Any, limits: Any, *more: Any) -> None:
        create(self, journal, held, indexes, tuned(limits, erase_every_ms=1_000), *more)

    monkeypatch.setattr(Compactor, "__init__", created)


def stored(root: Path, text: bytes) -> bool:
    return any(text in path.read_bytes() for path in root.rglob("*") if path.is_file())


@pytest.mark.part("programs")
@in_system
async def test_forgetting_removes_bodies_states_and_errors_from_the_files_of_the_stores(
    system: System, root: Path, erasing_every_second: None
) -> None:
    def shout(event: Event, ctx: Context) -> None:
        note(event, ctx)
        ctx.state["last"] = event.body.upper()

    app, removed = app_of(shout), app_of(shout, "removed")
    async with system.working(app), system.working(removed):
        await handled(system, app, b"stays", session="s2")
        for k in range(70):  # Enough for the worker to trim old commits.
            await handled(system, app, b"private %d" % k)
        await system.client.replace("s", 3, b"private edit")
        await system.client.trim("s", before=10)
        with pytest.raises(SessionParked):
            await handled(system, app, b"poison private")
    await operator_commands.remove(system.client, "removed")
    await asyncio.sleep(5)  # The store's first count of reclaimable bytes would find the deletion anyway.
    assert [stored(root, b"private"), stored(root, b"PRIVATE")] == [True, True]
    await system.client.forget("s")
    await asyncio.sleep(10)
    assert [stored(root, b"private"), stored(root, b"PRIVATE")] == [False, False]
    assert await system.bodies("s2") == [b"stays"]
    assert (await app.state(system.client, "s2"))["last"] == b"STAYS"


@pytest.mark.part("programs")
@in_system
async def test_forgetting_removes_a_members_former_rooms_from_the_files_of_the_stores(
    system: System, root: Path, erasing_every_second: None
) -> None:
    for k in range(70):  # Enough for a compaction.
        await system.client.grant("ann", f"private {k}")
        await system.client.revoke("ann", f"private {k - 1}")
    await system.client.read("private", 0, member="ann")
    await asyncio.sleep(5)
    assert stored(root, b"private")
    await system.client.forget("$trilogue/grants/ann~")
    await system.client.forget("~read/ann")
    await asyncio.sleep(10)
    assert not stored(root, b"private")


@pytest.mark.part("programs")
@in_system
async def test_forgetting_cancels_a_running_call_and_skips_the_waiting_messages(system: System) -> None:
    running, cancelled = asyncio.Event(), asyncio.Event()

    async def slow(event: Event, ctx: Context) -> None:
        note(event, ctx)
        if event.body == b"send slowly":
            running.set()
            try:
                await asyncio.sleep(100)
            except asyncio.CancelledError:
                cancelled.set()  # The handler returns normally, as if it had finished.

    app = app_of(slow)
    async with system.working(app):
        await system.client.send("s", b"send slowly")
        await running.wait()
        await system.client.send("s", b"send too")
        await system.client.forget("s")
        await cancelled.wait()
        assert await handled(system, app, b"new") == {"seen": ["new"]}
    assert await system.bodies("out") == []


@pytest.mark.part("programs")
@in_system
async def test_forgetting_a_busy_session_keeps_exactly_the_messages_that_came_later(system: System) -> None:
    app, numbers = app_of(), itertools.count(1)

    async def send() -> None:
        while True:
            await system.client.send("s", b"%d" % next(numbers))
            await asyncio.sleep(0.02)

    async with system.working(app):
        sending = asyncio.create_task(send())
        await app.state(system.client, "s", after=20)
        upto = max(await asyncio.gather(system.client.forget("s"), system.client.forget("s")))
        await app.state(system.client, "s", after=upto + 5)
        sending.cancel()
        seen = (await handled(system, app, b"%d" % next(numbers)))["seen"]
    assert seen == [str(seq) for seq in range(upto + 1, upto + 1 + len(seen))]


@contextlib.contextmanager
def hanging_after(client: Any, requests: int, hangs: asyncio.Event) -> Iterator[None]:
    """Simulate the client's death: after `requests` requests to SessionActors, all further ones hang."""
    ask, count = Links.ask, itertools.count()

    async def counted(links: Links, *arguments: Any, **options: Any) -> Any:
        if links is parts_of(client).links and next(count) >= requests:
            hangs.set()
            await asyncio.Event().wait()
        return await ask(links, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Links, "ask", counted)
        yield


@pytest.mark.long
@in_system
async def test_forgetting_can_be_repeated_after_a_crash_at_any_request(system: System) -> None:
    app = app_of()
    async with system.working(app):
        for requests in itertools.count():
            session, hangs = f"s{requests}", asyncio.Event()
            await handled(system, app, b"send old", session=session)
            async with system.new_client() as dying:
                with hanging_after(dying, requests, hangs):
                    tasks = asyncio.create_task(dying.forget(session)), asyncio.create_task(hangs.wait())
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    for task in tasks:
                        task.cancel()
            await system.client.forget(session)
            assert await handled(system, app, b"send new", session=session) == {"seen": ["send new"]}
            if not hangs.is_set():
                break
    assert requests > 8
    assert sorted(await system.bodies("out")) == [b"send new"] * (requests + 1) + [b"send old"] * (requests + 1)


@in_system
async def test_forgetting_delivers_the_committed_sends_of_a_dead_worker(system: System) -> None:
    from trilogue.client.direct.write_requests import Writes

    app, post = app_of(), Writes.post
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Writes, "post", lambda self, *run: None if run[1] == "out" else post(self, *run))
        async with system.working(app) as worker:
            await handled(system, app, b"send")
            worker.cancel()
    assert await system.bodies("out") == []
    await system.client.forget("s")
    assert await system.bodies("out") == [b"send"]


@in_system
async def test_forgetting_an_unknown_session_does_nothing(system: System) -> None:
    """Forgetting an internal session is refused."""
    assert await system.client.forget("nobody") == 0
    with pytest.raises(InvalidSession):
        await system.client.forget("$trilogue/checkpoints/g~0")


# ---------------------------------------------------------------------- listing


class Tier(enum.Enum):
    GOLD = 1


@dataclass
class Line:
    price: Decimal = Decimal("1.50")
    parent: Line | None = None


@dataclass
class Order:
    session: int = 0
    tier: Tier = Tier.GOLD
    at: datetime | None = None
    lines: list[Line] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    extra: Any = None


def order(event: Event, ctx: Context) -> None:
    ctx.state = Order(int(event.body), at=datetime(2030, 1, 2, tzinfo=UTC), lines=[Line()], counts={"a": 1}, extra=[1, "b"])


@pytest.mark.part("programs")
@in_system
async def test_the_ids_method_lists_exactly_the_sessions_of_the_given_handler(system: System) -> None:
    """This includes trimmed sessions, and sessions with long or unprintable names."""
    app = App("g")
    app.on("special")(note)
    app.on("s*")(note)
    sessions = ["s", "s\n", "s" + "é" * 120, "s~1", *(f"s{k}" for k in range(70))]
    async with system.working(app):
        await asyncio.gather(*(handled(system, app, b"x", session=one) for one in [*sessions, "special"]))
    await system.client.send("s-unhandled", b"x")
    await system.client.trim("s\n", before=2)
    assert await app.ids(system.client, "s*") == sorted(sessions)
    assert await app.ids(system.client, "special") == ["special"]
    batches = [batch async for batch in app.batches(system.client, "s*")]
    assert len(batches) > 2
    assert sorted(one for batch in batches for one in batch["session"].to_pylist()) == sorted(sessions)
    with pytest.raises(UsageError, match="no handler for 'other'"):
        app.ids(system.client, "other")


@pytest.mark.part("programs")
@in_system
async def test_a_table_has_a_typed_column_for_each_field(system: System) -> None:
    app = app_of(order, state=Order)
    empty = await app.table(system.client, Order)
    async with system.working(app):
        await handled(system, app, b"7")
        table = await app.table(system.client, Order)
        await handled(system, app, b"%d" % 2**70, session="s-huge")
    assert (empty.num_rows, empty.schema) == (0, table.schema)
    assert table.schema.field("at").type == pa.timestamp("us", tz="UTC")
    assert table.to_pylist() == [
        {
            "_session": "s", "session": 7, "tier": "GOLD", "at": datetime(2030, 1, 2, tzinfo=UTC),
            "lines": [{"price": Decimal("1.5"), "parent": None}], "counts": [("a", 1)], "extra": '[1,"b"]',
        }
    ]  # fmt: skip
    with pytest.raises(UsageError, match="'session' of 's-huge' does not fit"):
        await app.table(system.client, Order)


@in_system
async def test_the_keys_of_dict_states_become_columns(system: System) -> None:
    states = {"s1": {"n": 1, "mixed": "a", "tags": ["x"]}, "s2": {"n": 2.5, "mixed": 1}}
    app = app_of(lambda event, ctx: ctx.state.update(states[event.session]))
    async with system.working(app):
        await asyncio.gather(*(handled(system, app, b"", session=one) for one in states))
    expected = {"session": ["s1", "s2"], "n": [1.0, 2.5], "mixed": ['"a"', "1"], "tags": [["x"], None]}
    assert (await app.table(system.client, "s*")).to_pydict() == expected


# ---------------------------------------------------------------------- rebuilding


def count_twice(event: Event, ctx: Context) -> None:
    """The new version of the handler: it also counts, and accepts the poison message."""
    with contextlib.suppress(TerminalError):
        note(event, ctx)
    ctx.state["count"] = ctx.state.get("count", 0) + 2


@pytest.mark.part("programs")
@in_system
async def test_a_rebuild_replays_messages_and_fired_timers(system: System) -> None:
    """It repeats no send, and pending timers still fire."""
    old, new = app_of(retry=RetryPolicy(dead_letter="dead")), app_of(count_twice)
    async with system.working(old):
        await handled(system, old, b"forgotten")
        await system.client.forget("s")
        await handled(system, old, b"send 1", b"later1", b"poison")
        await asyncio.sleep(2)
        await handled(system, old, b"later9")
        assert await old.rebuild(system.client, "s*") == (0, 1, {})
    assert await new.rebuild(system.client, "s*") == (1, 0, {})
    seen = ["send 1", "later1", "alarm", "later9"]
    assert await new.state(system.client, "s") == {"seen": seen, "count": 8}
    async with system.working(new):
        await asyncio.sleep(10)
        assert await handled(system, new, b"send 2") == {"seen": [*seen, "alarm", "send 2"], "count": 12}
    assert await system.bodies("out") == [b"send 1", b"send 2"]


@pytest.mark.part("programs")
@in_system
async def test_a_rebuild_loses_no_message_while_a_worker_is_handling_the_session(system: System) -> None:
    old, new = app_of(), app_of(count_twice)
    async with system.working(old):
        await handled(system, old, b"a", b"b")

    async def send() -> None:
        while True:
            await system.client.send("s", b"c")
            await asyncio.sleep(0.0002)

    async with system.working(new):
        sending = asyncio.create_task(send())
        await new.state(system.client, "s", after=10)
        assert await new.rebuild(system.client, "s") == (1, 0, {})
        sending.cancel()
        state = await handled(system, new, b"d")
    assert state["count"] == 2 * len(state["seen"]) == 2 * len(await system.bodies("s"))


@pytest.mark.part("programs")
@in_system
async def test_a_rebuild_uses_stored_step_results_and_never_runs_a_step(system: System) -> None:
    charges: list[int] = []

    def handler(factor: int) -> Any:
        async def charge(seq: int) -> int:
            charges.append(seq)
            return 10 * len(charges)

        async def pay(event: Event, ctx: Context) -> None:
            with contextlib.suppress(BaseException):
                ctx.state["paid"] = ctx.state.get("paid", 0) + factor * await ctx.once("charge", charge, event.seq)

        return pay

    old, new = app_of(handler(1)), app_of(handler(2))
    async with system.working(old):
        await handled(system, old, b"", b"")
        before = await handled(system, old, *[b""] * 30, session="s-long")
    report = await new.rebuild(system.client, "s*")
    assert (report.changed, [*report.refused], len(charges)) == (1, ["s-long"], 32)
    assert "ctx.once" in report.refused["s-long"]
    assert [await new.state(system.client, one) for one in ("s", "s-long")] == [{"paid": 60}, before]


@pytest.mark.parametrize("catches", [(), BaseException])
@in_system
async def test_a_rebuild_is_refused_if_a_step_had_other_arguments(system: System, catches: Any) -> None:
    def handler(cents: int) -> Any:
        async def pay(event: Event, ctx: Context) -> None:
            with contextlib.suppress(catches):
                await ctx.once("charge", abs, cents)
            ctx.state["paid"] = cents

        return pay

    async with system.working(old := app_of(handler(10))):
        await handled(system, old, b"")
    reason = (await app_of(handler(25)).rebuild(system.client, "s*")).refused["s"]
    assert all(part in reason for part in ("step 'charge' has other arguments", "10", "25", "`ctx.patched`"))
    assert "--anyway" not in reason
    assert await old.state(system.client, "s") == {"paid": 10}


@pytest.mark.long
@in_system
async def test_a_rebuild_reports_why_a_session_cannot_be_replayed(system: System) -> None:
    """Such a session keeps its state."""

    def strict(event: Event, ctx: Context) -> None:
        if event.body == b"bad":
            raise ValueError("bad input")
        if event.body != b"later0":
            count_twice(event, ctx)

    old, new = app_of(retry=RetryPolicy(dead_letter="dead")), app_of(strict)
    bodies = {
        "s-trimmed": [b"a", b"b"], "s-erased": [b"a"], "s-fails": [b"bad"], "s-timer": [b"later0"],
        "s-skips": [b"a", b"poison"] * 20,
    }  # fmt: skip
    async with system.working(old):
        await asyncio.gather(*(handled(system, old, *some, session=session) for session, some in bodies.items()))
        for _ in range(17):
            await handled(system, old, b"later1", session="s-timers")
            await asyncio.sleep(1.1)
    assert await old.rebuild(system.client, "s-skips") == (0, 1, {})
    await system.client.trim("s-trimmed", before=2)
    await system.client.erase("s-erased", 1)
    before = await old.table(system.client, "s*")
    assert await new.rebuild(system.client, "s*") == (0, 0, {
        "s-erased": "its message 1 was erased",
        "s-fails": "its message 1 fails now: ValueError: bad input",
        "s-skips": "the messages that fail now are not the ones that failed or were skipped originally",
        "s-timer": "its timer 'alarm' fired after message 1, but the replay has not set that timer",
        "s-timers": "more than 16 of its timers have fired, and no record of them is kept",
        "s-trimmed": "its message 1 was trimmed",
    })  # fmt: skip
    assert await old.table(system.client, "s*") == before


# ---------------------------------------------------------------------- actor classes


def bank(fee: int) -> tuple[App, Any]:
    app = App("bank")

    @app.actor
    @dataclass
    class Account:
        balance: int = 0
        fees: int = 0

        def deposit(self, amount: int) -> str:
            self.balance, self.fees = self.balance + amount, self.fees + fee
            return f"receipt {self.balance}"

        def transfer(self, ctx: Context, to: str, amount: int) -> None:
            if amount > self.balance and not fee:
                raise TerminalError("not enough money")
            self.balance -= amount
            ctx.actor(Account, to).deposit.send(amount)

        def promise(self, ctx: Context, amount: int) -> None:
            ctx.actor(Account, ctx.id).deposit.schedule(after=1)(amount)

        async def nap(self, ctx: Context) -> None:
            await ctx.sleep("nap", 100)

        @read_only
        def statement(self) -> int:
            return self.balance

    return app, Account


@pytest.mark.part("programs")
@in_system
async def test_forgetting_an_actor_deletes_its_results(system: System, root: Path, erasing_every_second: None) -> None:
    """Callers that are still waiting get `NoResult`."""
    app, account = bank(0)
    ann = system.client.actor(account, "ann")
    async with system.working(app):
        first = await ann.deposit.start(1)
        await asyncio.gather(*(ann.deposit(1) for _ in range(40)))  # Enough for the results to be archived.
        await system.client.actor(account, "bob/1").transfer("bob/1", 0)
        await operator_commands.order(system.client, app.group.name, "Account/ann", "pause")
        waiting = asyncio.gather(ann.nap(), ann.deposit(1), return_exceptions=True)
        await asyncio.sleep(2)
        assert stored(root, b"receipt 41")
        await system.client.forget("Account/ann")
        assert await ann.statement() == 0
        assert [type(error) for error in await waiting] == [NoResult] * 2
        with pytest.raises(NoResult):
            await first.result()
        assert await app.ids(system.client, account) == ["bob/1"]
        await asyncio.sleep(10)
        assert not stored(root, b"receipt 41")
        again = await ann.deposit.start(1)
        assert (await asyncio.gather(*(ann.deposit(1) for _ in range(40))))[-1] == "receipt 41"
        await ann.deposit(1)
        assert await ann.deposit.result(again.seq) == "receipt 1"


@pytest.mark.part("programs")
@in_system
async def test_rebuilt_actors_keep_their_results(system: System) -> None:
    """A call that failed originally has no effect in the rebuild either."""
    (old, account), (new, new_account) = bank(0), bank(1)
    ann = system.client.actor(account, "ann")
    async with system.working(old):
        first = await ann.deposit.start(10)
        await ann.transfer("bob", 3)
        with pytest.raises(TerminalError):
            await ann.transfer("bob", 99)  # The new code would allow this.
        await ann.promise(5)
        while (await old.state(system.client, "Account/ann")).balance != 12:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        assert await new.rebuild(system.client, new_account) == (2, 0, {})
        assert await ann.deposit.result(first.seq) == "receipt 10"
    expected = {"id": ["ann", "bob"], "balance": [12, 3], "fees": [2, 1]}
    assert (await new.table(system.client, new_account)).to_pydict() == expected
    assert len(await system.bodies("Account/bob")) == 1
