"""Actors that await each other: once through every crash, in order, and without lasting deadlocks."""

import asyncio
from dataclasses import dataclass, field

import pytest

from local_system.waiting import eventually
from trilogue.client import CallFailed, CallTimeout
from trilogue.client.client import parts_of
from trilogue.client.commit_io.cancelling import Verdict, cancel_calls
from trilogue.client.commit_io.partition_io import partition_for
from trilogue.client.sync import with_client
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, read_only, retried
from trilogue.commits.calls.outcomes import Cancellation
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

app, elsewhere = App("shop"), App("elsewhere")
QUICK = RetryPolicy(attempts=3, first_delay_s=0.01)
gate = {}


@app.actor
@dataclass
class Log:
    entries: list[str] = field(default_factory=list)

    def add(self, ctx: Context, text: str) -> int:
        self.entries.append(text)
        gate["sender"] = ctx.sender
        return len(self.entries)

    def refuse(self) -> None:
        raise TerminalError("no")

    def flaky(self) -> str:
        if gate.pop("is_down", False):
            raise ConnectionError("down")
        return "up"

    @read_only
    def count(self) -> int:
        return len(self.entries)


@elsewhere.actor
@dataclass
class Remote:
    entries: list[str] = field(default_factory=list)

    async def add(self, ctx: Context, text: str) -> int:
        if text == "slow":
            await ctx.once("work", slow_work)
        self.entries.append(text)
        return len(self.entries)


async def slow_work():
    gate["runs"] = gate.get("runs", 0) + 1
    gate["release"] = asyncio.get_running_loop(), asyncio.Event()
    await gate["release"][1].wait()


@app.actor
@dataclass
class Caller:
    got: list[int] = field(default_factory=list)

    async def once(self, ctx: Context) -> int:
        self.got.append(await ctx.actor(Log, "log").add("a"))
        return self.got[-1]

    async def in_order(self, ctx: Context) -> int:
        log = ctx.actor(Log, "log")
        await log.add.start("first")
        seen = await log.count()
        await log.add.start("second")
        await log.add("third")
        log.add.send("last")
        return seen

    async def reversed(self, ctx: Context) -> list[int]:
        log = ctx.actor(Log, "log")
        first, second = log.add("first"), log.add("second")
        return await asyncio.gather(second, first)

    async def too_late(self, ctx: Context) -> None:
        log = ctx.actor(Log, "log")
        first, second = log.add("first"), log.add("second")
        await second
        await first

    async def in_tasks(self, ctx: Context) -> list[int]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(ctx.actor(Log, k).add("x")) for k in range(3)]
        return [task.result() for task in tasks]

    @retried(QUICK)
    async def fails_afterwards(self, ctx: Context) -> None:
        ctx.actor(Log, "other").add.send("never")
        await ctx.actor(Log, "log").add("awaited")
        raise ValueError("afterwards")

    @retried(QUICK)
    async def needs_service(self, ctx: Context) -> str:
        return await ctx.actor(Log, "log").flaky()

    @retried(QUICK)
    async def compensates(self, ctx: Context) -> None:
        try:
            await ctx.actor(Log, "log").flaky()
        except ConnectionError:
            await ctx.actor(Log, "log").add("undone")
            raise

    async def refused(self, ctx: Context) -> str:
        try:
            await ctx.actor(Log, "log").refuse()
        except TerminalError as error:
            return f"{error}"

    async def relay(self, ctx: Context, ids: list[str], timeout_s: float = 60) -> str:
        self.got.append(1)
        return await ctx.actor(Caller, ids[0]).relay.options(timeout_s=timeout_s)(ids[1:]) if ids else "end"

    async def crosses(self, ctx: Context, other: str, timeout_s: float) -> str:
        await ctx.actor(Remote, ctx.id).add("wait for both")
        try:
            return await ctx.actor(Caller, other).relay.options(timeout_s=timeout_s)([])
        except CallTimeout:
            return "timed out"

    async def remote(self, ctx: Context, text: str, timeout_s: float | None = 60) -> int:
        try:
            return await ctx.actor(Remote, "r").add.options(timeout_s=timeout_s)(text)
        except CallTimeout:
            return -1


@app.on("plain-*")
async def plain(event, ctx):
    ctx.state["count"] = await ctx.actor(Log, "log").add(event.body.decode())


@pytest.fixture
def system():
    gate.clear()
    with TestSystem(app, elsewhere, partitions=2) as system:
        yield system


def entries(system, name="log"):
    system.settle()
    return app.state(system.client, f"Log/{name}").entries


@pytest.mark.part("programs")
@pytest.mark.guarantee("G12")
@at_every_crash_point
def test_an_awaited_call_counts_once_and_has_the_actor_as_its_sender(system):
    assert system.client.actor(Caller, "c").once() == 1
    assert entries(system) == ["a"]
    assert gate["sender"] == "@shop/Caller/c"


@pytest.mark.part("programs")
@pytest.mark.guarantee("G12")
@at_every_crash_point
def test_an_awaited_call_never_overtakes_earlier_calls(system):
    assert system.client.actor(Caller, "c").in_order() == 1
    assert entries(system) == ["first", "second", "third", "last"]


@pytest.mark.part("programs")
def test_an_awaited_call_counts_once_after_an_outage_of_a_week(system):
    system.stop(elsewhere)
    handle = system.client.actor(Caller, "c").remote.start("x")
    system.settle()
    system.crash()
    system.settle()
    system.crash("before_commit", session="Caller/c")
    system.start(elsewhere)
    system.advance(days=7)
    assert handle.result() == 1
    assert elsewhere.state(system.client, "Remote/r").entries == ["x"]


def test_calls_keep_the_order_in_which_they_were_made_under_gather(system):
    assert system.client.actor(Caller, "c").reversed() == [2, 1]


def test_a_call_does_not_leave_before_it_is_awaited(system):
    system.client.actor(Caller, "c").too_late()
    assert entries(system) == ["second", "first"]


def test_task_groups_accept_calls(system):
    assert system.client.actor(Caller, "c").in_tasks() == [1, 1, 1]


def test_a_plain_handler_can_await_an_actor(system):
    assert app.state(system.client, "plain-1", after=system.client.send("plain-1", b"x")) == {"count": 1}


@pytest.mark.part("programs")
def test_an_awaited_call_survives_the_callers_failure_and_is_not_repeated(system):
    with pytest.raises(ValueError, match="afterwards"):
        system.client.actor(Caller, "c").fails_afterwards()
    assert entries(system) == ["awaited"]
    assert entries(system, "other") == []


@pytest.mark.part("programs")
def test_a_retry_repeats_a_failed_call_unless_the_method_has_acted_on_the_failure(system):
    gate["is_down"] = True
    assert system.client.actor(Caller, "c").needs_service() == "up"
    gate["is_down"] = True
    with pytest.raises(ConnectionError):
        system.client.actor(Caller, "c").compensates()
    assert entries(system) == ["undone"]


def test_the_error_of_an_awaited_call_can_be_caught(system):
    assert system.client.actor(Caller, "c").refused() == "no"


def test_a_cycle_in_one_chain_fails_at_once_and_names_the_chain(system):
    began = system.now
    with pytest.raises(CallFailed, match="Caller/a -> Caller/b -> Caller/c -> Caller/b"):
        system.client.actor(Caller, "a").relay(["b", "c", "b"])
    assert system.now == began
    assert system.client.actor(Caller, "a").relay(["b", "c"]) == "end"
    assert app.state(system.client, "Caller/b").got == [1]


@pytest.mark.guarantee("G12")
def test_a_deadlock_of_two_chains_ends_with_a_call_that_never_runs(system):
    system.stop(elsewhere)
    a = system.client.actor(Caller, "a").crosses.start("b", 10)
    b = system.client.actor(Caller, "b").crosses.start("a", 1_000)
    system.settle()
    system.start(elsewhere)
    system.advance(hours=1)
    assert (a.result(), b.result()) == ("timed out", "end")
    assert [app.state(system.client, f"Caller/{name}").got for name in "ab"] == [[1], []]


@pytest.mark.part("programs")
def test_a_call_to_an_actor_without_a_worker_times_out_and_never_runs(system):
    system.stop(elsewhere)
    handles = [system.client.actor(Caller, k).remote.start(f"late {k}") for k in range(5)]
    patient = system.client.actor(Caller, "patient").remote.start("patient", None)
    system.advance(minutes=2)
    assert [handle.result() for handle in handles] == [-1] * 5
    system.start(elsewhere)
    assert patient.result() == 1
    system.settle()
    assert elsewhere.state(system.client, "Remote/r").entries == ["patient"]


def test_a_timeout_neither_interrupts_the_called_actor_nor_ends_a_call_that_has_begun():
    gate.clear()
    with TestSystem(app, elsewhere) as system:
        slow = system.client.actor(Caller, "a").remote.start("slow", 100)
        eventually(lambda: "release" in gate, 60, "the slow step runs")
        # The clock cannot advance while the step runs, so cancel as a worker does after a timeout.
        seq = system.client.actor(Remote, "r").add.start("late").seq
        assert with_client(system.client, lambda client: cancel(client, {seq - 1, seq})) == {
            seq - 1: Verdict.BEGUN,
            seq: Verdict.CANCELLED,
        }
        loop, release = gate["release"]
        loop.call_soon_threadsafe(release.set)
        assert slow.result() == 1
        system.settle()
        assert (gate["runs"], elsewhere.state(system.client, "Remote/r").entries) == (1, ["slow"])


async def cancel(client, seqs):
    access, names = await partition_for(parts_of(client), "elsewhere", "Remote/r")
    return await cancel_calls(access, names, "Remote/r", seqs, Cancellation.TIMED_OUT)


def test_an_actor_holds_no_permit_while_it_awaits():
    capped = App("capped")

    @capped.actor(concurrency=1)
    @dataclass
    class Node:
        async def size(self, ctx: Context, depth: int) -> int:
            calls = [ctx.actor(Node, f"{ctx.id}.{k}").size(depth - 1) for k in range(2 if depth else 0)]
            return 1 + sum(await asyncio.gather(*calls))

    with TestSystem(capped) as system:
        assert system.client.actor(Node, "n").size.options(timeout_s=50)(3) == 15
