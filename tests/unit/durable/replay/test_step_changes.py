"""A step's change to a value of its method is noticed at every size, and a correct method is never parked for one."""

import asyncio
import time
from dataclasses import dataclass, field
from datetime import datetime
from types import SimpleNamespace

import numpy as np
import pandas as pd
import polars as pl
import pydantic
import pytest

from trilogue import App, Context, DurableDict, DurableList, RetryPolicy
from trilogue.client.agents.openai import run_agent, with_context
from trilogue.testing import TestSystem

pytestmark = [pytest.mark.guarantee("G12"), pytest.mark.real_clock]

app = App("depot")
bodies = []
OUTSIDE = {"logs": {"all": []}}


@dataclass
class Order:
    number: int
    is_paid: bool = False
    tags: set[str] = field(default_factory=set)
    placed: datetime = field(default_factory=datetime.now)


class Basket(pydantic.BaseModel):
    items: list[str] = []


class Api:
    """A client, which counts its requests."""

    requests = 0

    def get(self):
        self.requests += 1


@app.actor
@dataclass
class Depot:
    orders: list[Order] = field(default_factory=list)
    archive: DurableList[Order] = field(default_factory=DurableList)
    index: DurableDict[int, Order] = field(default_factory=DurableDict)
    weights: np.ndarray = field(default_factory=lambda: np.zeros(1))
    frame: pd.DataFrame = field(default_factory=pd.DataFrame)
    column: pl.Series = field(default_factory=lambda: pl.Series([0]))
    seen_s: float = 0

    def fill(self, count: int) -> None:
        self.orders = [*map(Order, range(count))]
        self.archive.extend(map(Order, range(count)))
        self.index.update((k, Order(k)) for k in range(count))
        self.weights, self.frame, self.column = np.zeros(count), pd.DataFrame({"a": range(count)}), pl.Series(range(count))

    async def run(self, ctx: Context) -> str:
        await bodies[-1](self, ctx)
        return "done"

    async def _pay(self, number, changes=True):
        self.orders[number].is_paid |= changes


@pytest.fixture
def system():
    with TestSystem(app, replays=False) as system:
        system.allow_failures()
        yield system


def start(system, body, count=300):
    bodies[:] = [body]
    (depot := system.client.actor(Depot, "1")).fill(count)
    handle = depot.run.start()
    system.settle()
    return handle


def outcome(system, body, count=300):
    """Return the call's result, or why it is parked."""
    handle = start(system, body, count)
    system.advance(hours=2)
    return system.failures[0].error if system.failures else handle.result()


def rest(ctx):
    return ctx.sleep("rest", 3_600)


CHANGES = {
    "last order": lambda depot: setattr(depot.orders[-1], "is_paid", True),
    "set": lambda depot: depot.orders[-1].tags.add("new"),
    "order of a list": lambda depot: depot.orders.reverse(),
    "array": lambda depot: depot.weights.put(250, 1),
    "pandas": lambda depot: depot.frame.iat.__setitem__((250, 0), -1),
    "polars": lambda depot: depot.column.__setitem__(250, -1),
    "unread item": lambda depot: setattr(depot.archive[250], "is_paid", True),
    "removed item": lambda depot: depot.archive.__delitem__(250),
    "unread entry": lambda depot: depot.index[250].tags.add("new"),
    "replaced entry": lambda depot: depot.index.__setitem__(250, Order(0)),
    "added entry": lambda depot: depot.index.__setitem__(-1, Order(0)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_anywhere_in_a_large_state_fails_the_step(system, change):
    assert "has changed the state" in outcome(system, lambda depot, ctx: ctx.once("change", CHANGES[change], depot))


async def appends_by_method(depot, ctx):
    notes = []
    await ctx.once("change", notes.append, "note")


async def changes_captured_model(depot, ctx):
    basket = Basket()
    await ctx.once("change", lambda: basket.items.append("tea"))


async def assigns_variable(depot, ctx):
    total = 0

    async def add():
        nonlocal total
        total += 1

    await ctx.once("change", add)


async def fills_argument(depot, ctx):
    sums = np.zeros(100_000)
    await ctx.once("change", np.put, sums, 99_999, 1)


async def changes_part_of_new_argument(depot, ctx):
    notes = []
    await ctx.once("change", lambda options: options["notes"].append("note"), {"notes": notes})


async def gathers_100_steps(depot, ctx):
    await asyncio.gather(*(ctx.once(f"pay {k}", depot._pay, k) for k in range(100)))


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(
    "body",
    [
        appends_by_method,
        changes_captured_model,
        assigns_variable,
        fills_argument,
        changes_part_of_new_argument,
        gathers_100_steps,
    ],
)
def test_a_change_to_a_value_of_the_method_fails_the_step(system, body):
    assert "has changed" in outcome(system, body)


def test_a_task_group_of_such_steps_is_parked_after_a_few_attempts(system):
    async def body(depot, ctx):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ctx.once("pay", depot._pay, 0))

    start(system, body, 1)
    system.advance(minutes=1)
    assert system.failures[0].is_parked


async def in_pool(count, work):
    async def one(k):
        async with places:
            await work(k)

    async def stand_by():
        await ended.wait()

    places, ended = asyncio.Semaphore(4), asyncio.Event()
    bystander = asyncio.create_task(stand_by())  # For all that the worker knows, it has a thread at work.
    await asyncio.gather(*map(one, range(count)))
    ended.set()
    await bystander


async def one_of_a_pool(depot, ctx):
    await in_pool(12, lambda k: ctx.once(f"pay {k}", depot._pay, k, k == 6))
    await rest(ctx)


async def one_of_a_pool_appends(depot, ctx):
    notes = []
    await in_pool(12, lambda k: ctx.once(f"note {k}", notes.extend, ["note"] * (k == 6)))
    await rest(ctx)


async def one_of_a_pool_edits_an_item(depot, ctx):
    await in_pool(12, lambda k: ctx.once(f"tag {k}", lambda: depot.archive[k].tags.update(["new"] * (k == 6))))
    await rest(ctx)


async def beside_a_wait(depot, ctx):
    await asyncio.gather(rest(ctx), in_pool(12, lambda k: ctx.once(f"pay {k}", depot._pay, k, k == 6)))


async def returns_what_it_has_changed(depot, ctx):
    notes = []
    await ctx.once("note", lambda given: given.append("note") or given, notes)
    await rest(ctx)


@pytest.mark.parametrize(
    "body", [one_of_a_pool, one_of_a_pool_appends, one_of_a_pool_edits_an_item, beside_a_wait, returns_what_it_has_changed]
)
def test_a_change_that_no_step_can_be_blamed_for_parks_the_replay_until_an_operator_lets_it_go_on(system, body):
    handle = start(system, body)
    assert not system.failures
    system.advance(hours=2)
    assert "differs where the call was suspended" in system.failures[0].error
    system.retry("Depot/1", anyway=True)
    assert handle.result() == "done"


def work_of(kind, depot, ctx, changes):
    """Return work of which one step may change a value, without being blamed."""
    notes, numbers, refusals = [], [0] * 20_000, iter([True])

    async def pay_late(k):
        await asyncio.sleep(k)
        depot.orders[k].is_paid = changes and k == 6

    async def pay(k):
        await ctx.once(f"pay {k}", pay_late, k)
        depot.orders[k].tags.add("asked")

    async def note_late(k):
        await asyncio.sleep(k)
        notes.extend(["step"] * (changes and k == 6))

    async def note(k):
        await ctx.once(f"note {k}", note_late, k)
        notes.append(k)

    async def count(k):
        if k == 6 and next(refusals, False):  # The time until its retry pays for a digest.
            raise ConnectionError
        numbers[k] = 2 * (changes and k == 6)

    async def in_turn():
        for k in range(7):
            await ctx.once(f"count {k}", count, k, retry=RetryPolicy(first_delay_s=10))

    return in_turn() if kind == "large" else asyncio.gather(*map(pay if kind == "state" else note, range(7)))


@pytest.mark.parametrize("changes", [True, False])
@pytest.mark.parametrize("ends_by", ["crash", "error"])
@pytest.mark.parametrize("kind", ["state", "variable", "large"])
def test_such_a_change_is_noticed_if_the_attempt_ends_before_any_suspension(system, kind, ends_by, changes):
    async def body(depot, ctx):
        await work_of(kind, depot, ctx, changes)
        await ctx.once("last", lambda: errors and 1 / errors.pop())

    errors = [0] * (ends_by == "error")
    if ends_by == "crash":
        system.crash("after_step", name="last")
    found = outcome(system, body, 8)
    assert ("differs when step" if changes else "done") in found


def test_a_rebuild_may_compute_another_value_than_the_one_that_was_in_doubt(system):
    def version(tag):
        async def body(depot, ctx):
            depot.orders[0].tags.add(tag)
            await work_of("state", depot, ctx, False)

        return body

    assert outcome(system, version("old"), 8) == "done"
    bodies.append(version("new"))
    assert app.rebuild(system.client, Depot).refused == {}


@pytest.mark.part("programs")
def test_one_change_among_many_steps_on_a_large_value_is_noticed(system):
    async def body(depot, ctx):
        numbers = [0] * 150_000
        for k in range(8):
            await ctx.once(f"step {k}", lambda k=k: numbers.__setitem__(k, int(k == 6)))
        await rest(ctx)

    assert "the variable 'numbers' differs" in outcome(system, body, 1)


async def reads_everything(depot, ctx):
    await ctx.once("read", lambda: [depot.archive[7].number, depot.index[8].number, len(depot.frame), sum(depot.weights)][:1])
    depot.seen_s = time.time()


async def changes_the_state_beside_its_steps(depot, ctx):
    async def work(k):
        await asyncio.sleep(time.monotonic_ns() // 1_000 % 3 / 1_000)
        depot.orders.append(Order(k, tags={*"abcdef"}))
        await ctx.once(f"read {k}", lambda: depot.archive[k].number)
        depot.index[k].is_paid = True

    await in_pool(12, work)


async def changes_what_is_outside(depot, ctx):
    def connect():
        nonlocal api
        api = Api()

    log, api = OUTSIDE["logs"]["all"], Api()
    await ctx.once("connect", connect)
    await ctx.once("log", log.append, 1)
    await in_pool(6, lambda k: ctx.once(f"log {k}", lambda: log.append(k)))
    await ctx.once("get", api.get)
    await ctx.once("get again", lambda: api.get())


async def changes_what_the_method_drops(depot, ctx):
    def clean(frame):
        frame["b"] = 1
        return frame.dropna()

    await ctx.once("new list", list.sort, [2, 1])
    frame = pd.DataFrame({"a": [1]})
    frame = await ctx.once("clean", clean, frame)
    await ctx.sleep("with the frame", 600)


@pytest.mark.parametrize(
    "work", [reads_everything, changes_the_state_beside_its_steps, changes_what_is_outside, changes_what_the_method_drops]
)
def test_a_correct_method_is_not_parked(system, work):
    async def body(depot, ctx):
        await work(depot, ctx)
        await rest(ctx)

    assert outcome(system, body) == "done"


def test_a_deploy_may_add_a_field_to_a_value_in_doubt(system):
    def version(**fields):
        line = pydantic.create_model("Line", **fields)

        async def body(depot, ctx):
            async def work(k):
                await ctx.once(f"count {k}", lambda: len(depot.orders))
                depot.orders.append(line(number=k))

            await in_pool(6, work)
            await rest(ctx)
            depot.orders.clear()

        return body

    handle = start(system, version(number=int))
    bodies.append(version(number=int, note=(str, "none")))
    system.advance(hours=2)
    assert (system.failures, handle.result()) == ([], "done")


@pytest.mark.part("programs")
@pytest.mark.parametrize("has_context", [False, True])
@pytest.mark.parametrize("make", [Basket, lambda: SimpleNamespace(items=[], api=Api())])
def test_only_a_tool_that_is_no_step_may_change_the_agents_context(system, make, has_context):
    agents, scripts = pytest.importorskip("agents"), pytest.importorskip("agents.testing")
    agents.set_tracing_disabled(True)

    async def add(run: agents.RunContextWrapper) -> str:
        run.context.items.append("tea")
        return "added"

    async def add_in_method(ctx: Context, run: agents.RunContextWrapper) -> str:
        return await add(run)

    async def body(depot, ctx):
        tool = agents.function_tool(with_context(add_in_method) if has_context else add, name_override="add")
        await run_agent(ctx, agents.Agent("shop", model=model, tools=[tool]), "tea, please", context=make())
        await rest(ctx)

    model = scripts.ScriptedModel([[scripts.function_call("add", {}, call_id="1")], [scripts.assistant_message("ok")]])
    assert ("done" if has_context else "has changed the agent's context") in outcome(system, body, 1)
