"""A call that has done work does not fail by accident, and those who wait for it learn of its error."""

import asyncio
import contextlib
import copy
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from bounded_system import system_with
from trilogue import App, CallFailed, CallStalled, Context, DurableList, RetryPolicy, TerminalError, retried
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.agents.openai import run_agent
from trilogue.cluster.health.groups import problems_of_group
from trilogue.durable.management.failure_counts import status_with_failures
from trilogue.durable.retries import DeadLetter

pytestmark = [pytest.mark.real_clock, pytest.mark.bounds(stall_patience_ms=50)]

app = App("shop")
done = []
outages = set()


def do(what):
    if what in outages:
        raise ConnectionError(f"{what} is down")
    if what == "declined":
        raise TerminalError("no")
    done.append(what)
    return what


@app.actor
@dataclass
class Order:
    receipt: str = ""
    heard: str = ""
    log: DurableList[str] = field(default_factory=DurableList)
    number: UUID = field(default_factory=uuid4)

    async def pay(self, ctx: Context) -> str:
        if not self.receipt:
            self.receipt = await ctx.once("charge", do, "charge")
            await ctx.once("mail", do, "mail")
        return self.receipt

    async def pay_and_pack(self, ctx: Context) -> str:
        await self.pay(ctx)
        await ctx.once("pack", do, "pack")
        return await ctx.receive("shipped", str)

    async def pay_with_bug(self, ctx: Context) -> str:
        try:
            await ctx.once("charge", do, "charge")
            if "bug" in outages:
                raise KeyError("bug")
        except asyncio.CancelledError:
            await ctx.once("refund", do, "refund")
            raise
        return "paid"

    @retried(RetryPolicy(attempts=2, first_delay_s=0.01))
    async def pay_twice_at_most(self, ctx: Context) -> str:
        return await self.pay(ctx)

    async def end(self, ctx: Context, how: str) -> None:
        await ctx.once("charge", do, "charge")
        await ENDINGS[how](ctx)

    async def change_and_end(self, ctx: Context, change: str, how: str) -> None:
        CHANGES[change](self, ctx, await ctx.once("charge", do, "charge"))
        await ENDINGS[how](ctx)

    @retried(RetryPolicy(attempts=None))
    async def never_give_up(self, ctx: Context) -> None:
        await self.change_and_end(ctx, "field", "refused_by_step")

    async def change_without_work(self, ctx: Context, how: str) -> None:
        self.receipt = "none yet"
        await ENDINGS[how](ctx)

    def act(self, what: str) -> str:
        if what == "refused":
            raise TerminalError("no")
        return do(what)

    def hear(self, error: str) -> None:
        self.heard = error

    def last_heard(self) -> str:
        return self.heard

    def delegate(self, ctx: Context) -> None:
        ctx.actor(Order, "child").pay.options(on_error=self.hear).send()

    async def through(self, ctx: Context, levels: int) -> str:
        try:
            child = ctx.actor(Order, f"level {levels}")
            return await (child.through(levels - 1) if levels else child.pay())
        except Exception:
            await ctx.once("undo", do, "undo")
            raise

    async def start_refused(self, ctx: Context, then: str) -> None:
        child = await ctx.actor(Order, "child").act.start("refused")
        if then == "waits":
            await ctx.receive("never", str)
        if then != "returns":
            with contextlib.suppress(TerminalError if then == "catches" else ()):
                await child.result()

    async def after_child(self, ctx: Context, starts: bool) -> str:
        charge = ctx.actor(Order, "child").act
        await (charge.start("charge") if starts else charge("charge"))
        return await ctx.actor(Order, "mailer").act("mail")


@app.actor(retry=RetryPolicy(attempts=2, first_delay_s=0.01, dead_letter="letters"))
@dataclass
class Gift:
    async def pay(self, ctx: Context) -> None:
        await ctx.once("charge", do, "charge")
        await ctx.once("mail", do, "mail")


async def terminal(ctx):
    raise TerminalError("no")


async def refused_by_child(ctx):
    await ctx.actor(Order, "child").act("refused")


async def refused_by_step(ctx):
    await ctx.once("check", do, "declined")


async def refused_in_a_group(ctx):
    async def check():
        raise ExceptionGroup("checks", [TerminalError("no")])

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(ctx.once("check", check))


async def refused_in_own_task(ctx):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(terminal(ctx))


async def refusal_raised_again(ctx):
    try:
        await refused_by_step(ctx)
    except TerminalError:
        await ctx.sleep("pause", 60)  # The replay gets the recorded error.
        raise


async def refused_after_undoing(ctx):
    try:
        await refused_by_child(ctx)
    except TerminalError as error:
        await ctx.once("refund", do, "refund")
        raise TerminalError("undone") from error


async def step_in_finally(ctx):
    try:
        await ctx.once("mail", do, "mail")
    finally:
        await ctx.once("log", do, "log")


async def compensated(ctx):
    try:
        await ctx.once("mail", do, "mail")
    except ConnectionError:
        await ctx.once("refund", do, "refund")
        raise


async def compensated_in_tasks(ctx):
    try:
        raise ValueError("the method's own")
    except ValueError:
        await asyncio.gather(*(ctx.actor(Order, name).act("refund") for name in "ab"))
        raise


async def compensated_after_gather(ctx):
    [error] = await asyncio.gather(ctx.once("mail", do, "mail"), return_exceptions=True)
    await ctx.once("refund", do, "refund")
    raise RuntimeError("no mail") from error


async def compensated_group(ctx):
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ctx.once("mail", do, "mail"))
    except* ConnectionError:
        await ctx.once("refund", do, "refund")
        raise


async def failed_compensation(ctx):
    try:
        raise ValueError("the method's own")
    except ValueError:
        await ctx.once("mail", do, "mail")
        raise


async def bug_after_fallback(ctx):
    try:
        await ctx.once("mail", do, "mail")
    except ConnectionError:
        await ctx.once("text", do, "text")
    raise KeyError("bug")


async def only_waited(ctx):
    try:
        await ctx.once("mail", do, "mail")
    except ConnectionError:
        await ctx.sleep("pause", 0)
        raise


async def wrong_arguments(ctx):
    await ctx.actor(Order, "child").act(5)


OWN = [terminal, refused_in_own_task, refused_after_undoing]
RELAYED = [refused_by_child, refused_by_step, refused_in_a_group, refusal_raised_again, step_in_finally, compensated]
ENDS = [*OWN, *RELAYED, compensated_in_tasks, compensated_after_gather, compensated_group]
PARKS = [failed_compensation, bug_after_fallback, only_waited, wrong_arguments]
ENDINGS = {one.__name__: one for one in ENDS + PARKS}
CHANGES = {
    "field": lambda order, ctx, receipt: setattr(order, "receipt", receipt),
    "collection": lambda order, ctx, receipt: order.log.append(receipt),
    "send": lambda order, ctx, receipt: ctx.actor(Order, "ledger").hear.send(receipt),
    "schedule": lambda order, ctx, receipt: ctx.actor(order).hear.schedule(after=1)(receipt),
    "grant": lambda order, ctx, receipt: ctx.grant("ann", "lounge"),
    "forget": lambda order, ctx, receipt: ctx.forget(),
}


@pytest.fixture
def system(bounds):
    done.clear()
    outages.clear()
    outages.add("mail")
    with system_with(bounds, app) as system:
        system.allow_failures()
        yield system


def parked(system):
    return [one.session for one in system.failures if one.is_parked]


def test_an_outage_after_a_charge_passes_and_the_next_call_finds_the_receipt(system):
    order = system.client.actor(Order, "1")
    first, second = order.pay.start(), order.pay.start()
    system.advance(minutes=5)
    assert not first.done()
    outages.clear()
    system.advance(minutes=5)
    assert (first.result(), second.result(), done) == ("charge", "charge", ["charge", "mail"])


def test_an_error_before_any_work_ends_the_call_at_once(system):
    outages.add("charge")
    with pytest.raises(ConnectionError):
        system.client.actor(Order, "1").pay()
    with pytest.raises(ConnectionError):
        system.client.actor(Order, "2").through(0)
    assert not system.failures


@pytest.mark.part("programs")
@pytest.mark.bounds(stall_patience_ms=DEFAULT_LIMITS.stall_patience_ms)
def test_a_waiting_client_gets_the_result_if_the_first_retry_succeeds(system):
    handle = system.client.actor(Order, "1").pay.start()
    system.settle()
    outages.clear()
    assert handle.result() == "charge"


def test_each_way_of_waiting_learns_that_the_call_is_not_over(system):
    pay = system.client.actor(Order, "1").pay.options(key="k", timeout_s=None)

    async def from_another_client():
        async with system.async_client("other") as client:
            await client.actor(Order, "1").pay.result(1)

    for wait in pay, pay, lambda: pay.result(1), lambda: pay.handle(1).result(), lambda: asyncio.run(from_another_client()):
        with pytest.raises(CallStalled, match="is not over") as raised:
            wait()
        error = copy.copy(raised.value)
        assert (error.seq, error.type_name, error.message) == (1, "ConnectionError", "mail is down")
        assert not isinstance(error, CallFailed | ConnectionError)
    outages.clear()
    system.advance(minutes=5)
    assert (pay(), done) == ("charge", ["charge", "mail"])


def test_a_call_that_has_got_past_its_error_is_not_stalled(system):
    method = system.client.actor(Order, "1").pay_and_pack
    handle = method.start()
    system.settle()
    outages.clear()
    system.advance(minutes=1)
    with pytest.raises(TimeoutError) as raised:
        method.options(timeout_s=0.3).result(handle.seq)
    assert not isinstance(raised.value, CallStalled)


@pytest.mark.part("programs")
def test_parents_go_on_waiting_and_their_client_learns_of_the_error(system):
    through = system.client.actor(Order, "top").through
    with pytest.raises(CallStalled, match=r"'Order/level 0'.*ConnectionError: mail is down"):
        through(2)
    system.advance(hours=3)
    assert parked(system) == ["Order/level 0"]
    outages.clear()
    system.retry("Order/level 0")
    system.settle()
    assert (through.result(1), done) == ("charge", ["charge", "mail"])


@pytest.mark.part("programs")
@pytest.mark.parametrize("starts", [False, True])
def test_a_child_counts_as_work(system, starts):
    handle = system.client.actor(Order, "1").after_child.start(starts)
    system.advance(seconds=30)
    outages.clear()
    system.advance(minutes=5)
    assert (handle.result(), done) == ("mail", ["charge", "mail"])


@pytest.mark.parametrize("how", [one.__name__ for one in ENDS])
def test_an_error_on_purpose_ends_the_call(system, how):
    handle = system.client.actor(Order, "1").end.start(how)
    system.advance(minutes=2)
    with pytest.raises(CallFailed):
        handle.result()
    assert not system.failures


@pytest.mark.parametrize("how", [one.__name__ for one in OWN])
def test_its_own_refusal_ends_a_call_that_has_changes(system, how):
    with pytest.raises(CallFailed):
        system.client.actor(Order, "1").change_and_end("field", how)
    assert not system.failures


@pytest.mark.parametrize(
    ("change", "how"), [*(("field", one.__name__) for one in RELAYED), *((one, "refused_by_step") for one in [*CHANGES][1:])]
)
def test_no_other_error_ends_a_call_that_has_work_and_changes(system, change, how):
    handle = system.client.actor(Order, "1").change_and_end.start(change, how)
    system.advance(hours=2)
    assert (parked(system), done.count("charge")) == (["Order/1"], 1)
    assert "raise TerminalError(…) from error" in system.failures[0].error
    with pytest.raises(CallStalled):
        handle.result()


def test_a_call_that_a_refusal_has_stalled_keeps_its_changes_once_the_step_succeeds(system, monkeypatch):
    handle = system.client.actor(Order, "1").change_and_end.start("field", "refused_by_step")
    system.settle()
    monkeypatch.setitem(ENDINGS, "refused_by_step", lambda ctx: ctx.once("check", do, "accepted"))
    system.retry("Order/1")
    system.settle()
    assert (handle.result(), app.state(system.client, "Order/1").receipt, done) == (None, "charge", ["charge", "accepted"])


def test_a_policy_without_a_last_attempt_does_not_end_a_call(system):
    handle = system.client.actor(Order, "1").never_give_up.start()
    system.settle()
    assert (handle.done(), parked(system)) == (False, ["Order/1"])


def test_a_childs_refusal_ends_a_call_that_has_changes_but_no_work(system):
    with pytest.raises(TerminalError):
        system.client.actor(Order, "1").change_without_work("refused_by_child")


def test_a_compensation_that_a_crash_interrupts_still_ends_the_call(system):
    system.crash("after_step", name="refund")
    with pytest.raises(ConnectionError):
        system.client.actor(Order, "1").end("compensated")
    assert not system.failures


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", [one.__name__ for one in PARKS])
def test_any_other_error_parks_the_call(system, how):
    handle = system.client.actor(Order, "1").end.start(how)
    system.advance(hours=2)
    assert (handle.done(), parked(system), done.count("charge")) == (False, ["Order/1"], 1)


def test_the_methods_own_policy_ends_the_call(system):
    with pytest.raises(ConnectionError):
        system.client.actor(Order, "1").pay_twice_at_most()


def test_the_dead_letter_of_the_class_ends_the_call_and_answers_its_caller(system):
    handle = system.client.actor(Gift, "1").pay.start()
    system.advance(seconds=1)
    with pytest.raises(ConnectionError):
        handle.result()
    assert [DeadLetter.from_bytes(one.body).attempts for one in system.client.history("letters")] == [2]


@pytest.mark.part("programs")
def test_an_on_error_method_does_not_hear_of_a_stall(system):
    order = system.client.actor(Order, "1")
    order.delegate()
    system.advance(hours=2)
    assert (order.last_heard(), parked(system)) == ("", ["Order/child"])


@pytest.mark.part("programs")
@pytest.mark.parametrize("form", ["start", "send"])
def test_a_deploy_tries_a_parked_call_once_more_however_old_it_is(system, form):
    outages.add("bug")
    getattr(system.client.actor(Order, "1").pay_with_bug, form)()
    system.advance(days=60)
    system.start(app)
    system.settle()
    assert parked(system) == ["Order/1"]
    outages.clear()
    system.start(app)
    system.settle()
    assert (system.failures, done) == ([], ["charge"])


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("hours", [0, 2])
@pytest.mark.parametrize("method", ["pay", "pay_with_bug"])
def test_a_stop_ends_a_stalled_call(system, method, hours):
    outages.add("bug")
    handle = getattr(system.client.actor(Order, "1"), method).start()
    system.advance(hours=hours)
    assert handle.cancel(running=True)
    system.settle()
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    assert not system.failures
    assert done == ["charge", "refund"][: 1 + (method != "pay")]


def failed_calls(system):
    async def counts():
        async with system.async_client() as client:
            return await status_with_failures(client, "shop")

    system.settle()
    status = asyncio.run(counts())
    return status["failed"], [one.kind.name for one in problems_of_group(status) if "failed" in one.kind.name]


@pytest.mark.parametrize("then", ["catches", "raises", "waits"])
def test_the_refusal_of_a_started_child_is_no_problem_if_its_parent_asks_or_still_may(system, then):
    system.client.actor(Order, "1").start_refused.start(then)
    for days in 0, 8:
        system.advance(days=days)
        assert failed_calls(system)[1] == []


def test_a_refusal_that_nobody_collects_is_a_problem_and_so_is_its_expiry(system, caplog):
    system.client.actor(Order, "1").start_refused("returns")
    system.advance(days=8)
    counts, problems = failed_calls(system)
    assert (counts["uncollected"], problems) == (1, ["calls_failed"])
    system.advance(days=16)
    assert failed_calls(system)[1] == ["calls_failed", "failed_calls_expiring"]
    system.advance(days=7)
    assert failed_calls(system)[1] == ["failed_calls_dropped"]
    assert "have expired, such as one to 'Order/child'" in caplog.text


def test_only_a_failed_call_with_work_is_reported_when_it_expires(system):
    for method, arguments in ("pay_twice_at_most", ()), ("act", ("mail",)), ("end", ("terminal",)):
        getattr(system.client.actor(Order, method), method).start(*arguments)
    system.advance(days=31)
    assert failed_calls(system)[0]["dropped"] == 1


@pytest.mark.part("programs")
def test_a_tripwire_ends_a_call_unless_that_has_changes_and_other_work_than_its_models(system):
    agents = pytest.importorskip("agents")
    scripts = pytest.importorskip("agents.testing")
    agents.set_tracing_disabled(True)  # Its exporter would outlive the test, and might upload the trace.
    blocks = agents.output_guardrail(lambda *_: agents.GuardrailFunctionOutput(None, tripwire_triggered=True))
    model = scripts.ScriptedModel([[scripts.assistant_message("x")]] * 3)
    ENDINGS["tripwire"] = lambda ctx: run_agent(ctx, agents.Agent("desk", model=model, output_guardrails=[blocks]), "the code?")
    order = system.client.actor(Order, "1")
    for method in order.end, order.change_without_work:
        with pytest.raises(agents.OutputGuardrailTripwireTriggered):
            method("tripwire")
    with pytest.raises(CallStalled):
        order.change_and_end("field", "tripwire")
