"""An event that would lose work fails with `UsageError` before it commits, and a correct one never does."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from functools import cached_property

import pytest

from trilogue import App, CallFailed, Context, DurableList, RetryPolicy, TerminalError, read_only, retried
from trilogue.client import UsageError
from trilogue.testing import TestSystem

pytestmark = [
    pytest.mark.real_clock,
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]

app = App("shop")
effects = []
clients = []
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


@app.actor
@dataclass
class Stock:
    def add(self, text: str = "stock") -> None:
        effects.append(text)

    def refuse(self) -> None:
        raise TerminalError("sold out")

    @read_only
    def count(self) -> int:
        return 3


@app.actor
@dataclass
class Order:
    is_paid: bool = False
    notes: dict[str, list[str]] = field(default_factory=lambda: {"all": []})
    log: DurableList[str] = field(default_factory=DurableList)

    @retried(RetryPolicy(attempts=1))
    async def run(self, ctx: Context, name: str) -> None:
        await PROGRAMS[name](self, ctx)
        self.log.append("committed")

    async def pay(self, ctx: Context) -> bool:
        await ctx.once("charge", self._charge)
        if "fixed" in effects:
            self.is_paid = True
        return self.is_paid

    def plain(self, ctx: Context, name: str) -> None:
        PLAIN[name](ctx)

    def _charge(self):
        effects.append("charge")
        self.is_paid = True

    @cached_property
    def summary(self):
        return {"is paid": self.is_paid}


def stock(ctx):
    return ctx.actor(Stock, "tea")


def charge(ctx, name="charge"):
    return ctx.once(name, effects.append, name)


def fail():
    raise ConnectionError


@pytest.fixture
def system():
    effects.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        clients[:] = [system.client]
        yield system


def run(system, function, *, stops=False):
    """Run the function as the body of a method, and return the call's result or raise its error."""
    handle = system.client.actor(Order, "1").run.start(program(function).__name__)
    system.settle()
    if stops:
        assert handle.cancel(running=True)
    system.advance(days=2)
    return handle.result()


def refused(system, function, text, **options):
    with pytest.raises(UsageError, match=text):
        run(system, function, **options)
    assert app.state(system.client, "Order/1") in (None, Order())


# ---------------------------------------------------------------------- operations without `await`

OPERATIONS = {
    "step": charge,
    "sleep": lambda ctx: ctx.sleep("rest", 5),
    "receive": lambda ctx: ctx.receive("approval", timeout=5),
    "call": lambda ctx: stock(ctx).add(),
    "start": lambda ctx: stock(ctx).add.start(),
    "handle": lambda ctx: stock(ctx).add.handle(),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_discarded_operation_fails_the_call_before_its_next_operation(system, operation):
    async def body(order, ctx):
        OPERATIONS[operation](ctx)
        with contextlib.suppress(UsageError):
            await charge(ctx, "ship")

    refused(system, body, "was never awaited")
    assert effects == []


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_kept_operation_fails_the_call_at_its_return(system, operation):
    kept = []

    async def body(order, ctx):
        kept.append(OPERATIONS[operation](ctx))

    refused(system, body, "was never awaited")
    assert effects == []
    kept.clear()


@pytest.mark.parametrize("verb", ["result", "done", "cancel"])
def test_a_handle_must_be_awaited_too(system, verb):
    async def body(order, ctx):
        getattr(await stock(ctx).add.start(), verb)()

    refused(system, body, f"{verb}.* was never awaited")


@pytest.mark.parametrize("operation", ["step", "sleep", "call", "start"])
def test_an_operation_may_be_kept_across_a_wait_or_be_closed(system, operation):
    async def body(order, ctx):
        OPERATIONS[operation](ctx).close()
        later = OPERATIONS[operation](ctx)
        await ctx.sleep("a day", 86_400)
        await later

    run(system, body)
    assert len(effects) == (operation != "sleep")


@pytest.mark.parametrize("first", [lambda ctx: stock(ctx).refuse(), lambda ctx: ctx.once("fail", fail)])
def test_a_failure_excuses_the_operations_that_it_keeps_from_running(system, first):
    async def body(order, ctx):
        with contextlib.suppress(CallFailed, ConnectionError):
            for operation in [first(ctx), charge(ctx), stock(ctx).add()]:
                await operation

    run(system, body)
    assert effects == []


def test_invalid_arguments_excuse_the_other_calls_of_a_gather(system):
    async def body(order, ctx):
        with contextlib.suppress(UsageError):
            await asyncio.gather(stock(ctx).add(), stock(ctx).add.options(timeout_s=5)(no_such=1))

    run(system, body)
    assert effects == []


def test_calls_to_one_actor_leave_in_the_order_in_which_they_were_made(system):
    async def body(order, ctx):
        task = asyncio.create_task(stock(ctx).add("first"))
        second = stock(ctx).add("second")
        stock(ctx).add.send("third")
        await asyncio.gather(second, task)

    run(system, body)
    assert effects == ["first", "second", "third"]


# ---------------------------------------------------------------------- tasks


def test_a_task_that_is_left_running_fails_the_call_and_is_cancelled(system):
    async def body(order, ctx):
        async def notify():
            await asyncio.sleep(0)
            effects.append("late")

        heartbeat = asyncio.create_task(asyncio.Event().wait())
        asyncio.create_task(notify())  # noqa: RUF006
        heartbeat.cancel()

    refused(system, body, "the task .*notify is still running")
    assert effects == []


@pytest.mark.parametrize("way", ["gather", "group", "cancel", "timeout", "in a step"])
def test_a_task_may_outlive_the_call_after_a_failure_a_cancellation_or_a_timeout(system, way):
    async def refuse():
        raise ConnectionError

    async def spawn():
        effects.append(asyncio.create_task(asyncio.sleep(0.01)))

    async def body(order, ctx):
        with contextlib.suppress(ConnectionError, ExceptionGroup, TimeoutError):
            if way == "gather":
                await asyncio.gather(ctx.sleep("rest", 10**6), refuse())
            elif way == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(refuse())
                    group.create_task(ctx.sleep("rest", 10**6))
            elif way == "cancel":
                asyncio.create_task(ctx.sleep("rest", 10**6)).cancel()
            elif way == "timeout":
                await asyncio.wait([asyncio.create_task(asyncio.Event().wait())], timeout=0.01)
            else:
                await ctx.once("spawn", spawn)

    run(system, body)


# ---------------------------------------------------------------------- sends that would leave late, or never

SENDS = {
    "call": lambda ctx: stock(ctx).add.send(),
    "message": lambda ctx: ctx.send("inbox", b"please approve"),
    "grant": lambda ctx: ctx.grant("ann", "inbox"),
    "schedule": lambda ctx: stock(ctx).add.schedule(after=1)(),
}


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("send", SENDS)
def test_a_wait_with_a_held_send_fails_the_call(system, send, is_parallel):
    async def body(order, ctx):
        async def ask():
            await ctx.once("prepare", int)
            SENDS[send](ctx)

        wait = ctx.receive("approval", timeout=86_400)
        await asyncio.gather(wait, ask()) if is_parallel else [await ask(), await wait]

    refused(system, body, "would leave only when it ends")
    assert effects == []


HELD = {
    "call": lambda ctx: stock(ctx).add.send(),
    "schedule": lambda ctx: stock(ctx).add.schedule(after=1)(),
    "message": lambda ctx: ctx.send("Stock/tea", b""),
}


@pytest.mark.parametrize("starts", [False, True])
@pytest.mark.parametrize("held", HELD)
def test_a_child_may_not_overtake_what_is_held_for_its_actor_even_if_the_method_catches_the_error(system, held, starts):
    async def body(order, ctx):
        HELD[held](ctx)
        await ctx.actor(Stock, "coffee").add("elsewhere")
        with contextlib.suppress(UsageError):
            await (stock(ctx).add.start() if starts else stock(ctx).add())

    refused(system, body, "would overtake an earlier one-way send")
    assert (effects, system.client.history("Stock/tea")) == (["elsewhere"], [])


def test_a_call_that_has_already_waited_with_a_held_send_continues(system):
    sends = []

    async def body(order, ctx):
        for month in range(3):
            for _ in sends:
                stock(ctx).add.send(f"month {month}")
            await ctx.sleep("month", 86_400)

    handle = system.client.actor(Order, "1").run.start(program(body).__name__)
    system.settle()
    sends.append("deployed")  # A held send has no record, so this is the journal of a call that has always made it.
    system.advance(days=4)
    handle.result()
    assert effects == ["month 0", "month 1", "month 2"]


def test_a_send_may_follow_the_last_wait(system):
    async def body(order, ctx):
        await stock(ctx).add.start("first")
        for _ in range(2):
            await ctx.sleep("rest", 3_600)
        stock(ctx).add.send("last")

    run(system, body)
    assert effects == ["first", "last"]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("undo", [*SENDS.values(), charge, lambda ctx: ctx.actor(ctx.state).pay.schedule(after=1)()])
@pytest.mark.parametrize("ending", ["raise", "refuse", "stop"])
def test_a_compensation_that_raise_would_discard_fails_the_call(system, undo, ending):
    async def body(order, ctx):
        try:
            await (ctx.receive("never") if ending == "stop" else stock(ctx).refuse())
        except CallFailed, asyncio.CancelledError:
            undo(ctx)
            if ending == "refuse":
                raise TerminalError("no order") from None
            raise

    handle = system.client.actor(Order, "1").run.start(program(body).__name__)
    system.settle()
    if ending == "stop":
        handle.cancel(running=True)
    system.advance(days=1)
    with pytest.raises(UsageError, match=r"which discards it|never awaited"):
        handle.result()
    assert effects == []


def test_a_refusal_still_discards_the_sends_that_are_no_reaction_to_it(system):
    async def body(order, ctx):
        try:
            fail()
        except ConnectionError:
            stock(ctx).add.send()
        stock(ctx).add.send()
        raise TerminalError("no order")

    with pytest.raises(TerminalError, match="no order"):
        run(system, body)
    assert effects == []


# ---------------------------------------------------------------------- steps that change the state


def assigning(order):
    async def work():
        order.is_paid = True

    return (work,)


CHANGES = {
    "method": lambda order: (order._charge,),
    "closure": assigning,
    "argument": lambda order: (setattr, order, "is_paid", True),
    "part": lambda order: (order.notes["all"].append, "note"),
    "collection": lambda order: (order.log.append, "note"),
}


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_step_that_changes_the_state_fails_the_call(system, change, is_parallel):
    async def body(order, ctx):
        step = ctx.once("change", *CHANGES[change](order))
        await (asyncio.gather(ctx.once("other", asyncio.sleep, 0.05), step) if is_parallel else step)

    refused(system, body, "has changed the state")


@pytest.mark.part("programs")
def test_a_step_may_read_the_state_while_another_task_changes_it(system):
    async def body(order, ctx):
        began, changed = asyncio.Event(), asyncio.Event()

        async def read():
            began.set()
            await changed.wait()
            return order.summary

        async def change():
            await began.wait()
            order.notes["all"].append("note")
            changed.set()

        await asyncio.gather(ctx.once("read", read), change())
        await ctx.once("cache", lambda: order.summary.update(more=1))

    run(system, body)


def test_the_change_of_a_step_parks_its_call_without_repeating_the_step_until_an_operator_lets_it_go_on(system):
    handle = system.client.actor(Order, "1").pay.start()
    system.advance(days=1)
    [failure] = system.failures
    assert ("has changed the state" in failure.error, handle.done(), effects) == (True, False, ["charge"])
    effects.append("fixed")
    app.resume(system.client, app.calls(system.client, status="parked"), anyway=True)
    assert (handle.result(), effects) == (True, ["charge", "fixed"])


# ---------------------------------------------------------------------- clients

WRITES = {
    "send": lambda client: client.send("inbox", b""),
    "post_many": lambda client: client.post_many([("inbox", b"")]),
    "send_batch": lambda client: client.send_batch("inbox", [b""]),
    "delete": lambda client: client.delete("inbox"),
    "call": lambda client: client.actor(Stock, "tea").add(),
    "one-way call": lambda client: client.actor(Stock, "tea").add.send(),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_client_may_write_only_in_a_step(system, write):
    async def outside(order, ctx):
        async with system.async_client() as client:
            await WRITES[write](client)

    async def inside(order, ctx):
        async with system.async_client() as client:

            async def work():
                await WRITES[write](client)

            await client.history("inbox")
            assert await client.actor(Stock, "tea").count() == 3
            await ctx.once("write", work)

    refused(system, outside, "outside of a step")
    assert (effects, system.client.history("inbox")) == ([], [])
    run(system, inside)


# ---------------------------------------------------------------------- methods that are not async


def compensate(ctx):
    try:
        fail()
    finally:
        stock(ctx).add.send()


PLAIN = {
    "never awaited": lambda ctx: stock(ctx).add(),
    "is one-way": lambda ctx: stock(ctx).add.options(on_error=stock(ctx).add)(),
    "which discards it": compensate,
    "a task that it cannot await": lambda ctx: asyncio.create_task(asyncio.sleep(0)),
    "outside of a step": lambda ctx: clients[0].post("inbox", b""),
}


@pytest.mark.parametrize("text", PLAIN)
def test_a_plain_method_is_checked_too(system, text):
    with pytest.raises(UsageError, match=text):
        system.client.actor(Order, "1").plain(text)
    system.settle()
    assert (effects, system.client.history("inbox")) == ([], [])
