"""A call stays one call when it is resumed, and a failure that is closed stays closed."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from shops import outages
from shops.outages import broken, effects, scenarios, serve
from trilogue import App, CallFailed, CallTimeout, Context, NoResult, RetryPolicy, TerminalError, retried, signal_queue
from trilogue.durable.workers import failure_keeper
from trilogue.testing import at_every_crash_point

app = App("identity")
depot = App("depot")
DAY_S = 86_400
pytestmark = [pytest.mark.filterwarnings("ignore:.*cannot be continued"), pytest.mark.real_clock]
new_world = outages.new_world


@depot.actor
@dataclass
class Parcel:
    @retried(RetryPolicy(attempts=1))
    @signal_queue("go")
    async def ship(self, ctx: Context, waits: bool = False) -> list[str]:
        try:
            await ctx.once("hold", serve, f"hold {ctx.id}")
            await ctx.once("label", serve, f"label {ctx.id}")
            notes = [await ctx.receive("go", str)] if waits else []
            while waits and (note := await ctx.receive("go", str, timeout=600)):
                notes.append(note)
            await ctx.once("ship", serve, f"ship {ctx.id}")
        except asyncio.CancelledError:
            await ctx.once("release", serve, f"release {ctx.id}")
            raise
        return notes

    async def forward(self, ctx: Context) -> list[str]:
        return await parcel(ctx).ship()

    async def refuse(self, ctx: Context) -> None:
        await ctx.once("hold", serve, f"hold {ctx.id}")
        if f"label {ctx.id}" in broken:
            raise TerminalError("declined")

    @signal_queue("vote")
    async def vote(self, ctx: Context) -> list[str]:
        votes = [await ctx.receive("vote", str)]
        await ctx.once("label", serve, f"label {ctx.id}")
        while vote := await ctx.receive("vote", str, timeout=600):
            votes.append(vote)
        return votes

    async def rest(self, ctx: Context) -> None:
        await ctx.sleep("rest", 1800)

    def weigh(self) -> None:
        serve("label a")


@app.actor
@dataclass
class Order:
    seq: int = 0

    async def place(self, ctx: Context) -> object:
        return await scenarios[-1](ctx)

    @retried(RetryPolicy(attempts=3, first_delay_s=300, max_delay_s=300, jitter=0))
    async def insist(self, ctx: Context) -> object:
        return await scenarios[-1](ctx)

    @retried(RetryPolicy(attempts=1))
    async def once(self, ctx: Context) -> object:
        return await scenarios[-1](ctx)

    async def begin(self, ctx: Context) -> None:
        self.seq = (await parcel(ctx).ship.start(True)).seq

    @retried(RetryPolicy(attempts=1))
    async def use(self, ctx: Context) -> object:
        return await scenarios[-1](await parcel(ctx).ship.handle(self.seq))


def parcel(ctx, id="a"):
    return ctx.actor(Parcel, id)


def start(system):
    broken.add("label a")
    system.allow_failures()
    system.start(app, depot)


def place(system, scenario, method="place"):
    """Start an order, let the label of its parcel fail, and repair that after two minutes."""
    scenarios.append(scenario)
    start(system)
    handle = getattr(system.client.actor(Order, "1"), method).start()
    system.advance(minutes=2)
    broken.discard("label a")
    return handle


def failed_parcel(system, method="ship", *args):
    start(system)
    handle = getattr(system.client.actor(Parcel, "a"), method).start(*args)
    system.settle()
    broken.clear()
    return handle


def failures(system):
    return [call for one in (app, depot) for call in one.calls(system.client, status="failed")]


def open_failures(system):
    return [f"{call.class_name}/{call.id}" for call in failures(system) if not call.is_closed]


def resume_parcels(system, **options):
    depot.resume(system.client, depot.calls(system.client, status="failed"), **options)
    system.settle()


SHIPPED = ["hold a", "label a", "ship a"]
RELEASED = ["hold a", "release a"]


# ---------------------------------------------------------------------- a client's handle


def test_the_old_seq_keeps_its_error_and_names_the_new_seq(system):
    handle = failed_parcel(system)
    with pytest.raises(ConnectionError) as before:
        handle.result()
    later = handle.resume()
    with pytest.raises(ConnectionError, match=f"resumed as call {later.seq}") as after:
        handle.result()
    assert (before.value.resumed_as, after.value.resumed_as) == (None, later.seq)


def test_the_old_seq_of_a_skipped_call_names_the_new_seq(system):
    system.start(depot)
    handle = system.client.actor(Parcel, "a").ship.start(True)
    system.settle()
    system.skip("Parcel/a")
    later = handle.resume()
    with pytest.raises(NoResult, match=f"resumed as call {later.seq}") as raised:
        handle.result()
    assert raised.value.resumed_as == later.seq


@pytest.mark.part("programs")
def test_the_old_handle_reaches_the_continuation(system):
    handle = failed_parcel(system, "ship", True)
    assert (handle.done(), handle.signal("go", "too early")) == (True, False)
    later = handle.resume()
    system.settle()
    assert (handle.done(), handle.signal("go", "now")) == (False, True)
    system.advance(hours=1)
    assert (handle.done(), later.result()) == (True, ["now"])


@pytest.mark.part("programs")
def test_a_keyed_signal_counts_once_for_all_seqs(system):
    start(system)
    handle = system.client.actor(Parcel, "a").vote.start()
    handle.signal("vote", "ann", key="ann")
    system.settle()
    broken.clear()
    later = handle.resume()
    assert all(one.signal("vote", key, key=key) for key in ("ann", "bob") for one in (later, handle))
    system.advance(hours=1)
    assert later.result() == ["ann", "bob"]


def test_a_signal_that_is_stored_while_its_call_fails_reaches_the_continuation(system, monkeypatch):
    keep_work, stored, method = failure_keeper.keep_work, [], system.client.actor(Parcel, "a").ship

    async def keep_and_signal(*args):
        kept = await keep_work(*args)
        stored.append(await asyncio.to_thread(lambda: method.handle(1).signal("go", "just in time")))
        return kept

    monkeypatch.setattr(failure_keeper, "keep_work", keep_and_signal)
    later = failed_parcel(system, "ship", True).resume()
    system.advance(hours=1)
    assert (stored, later.result()) == ([True], ["just in time"])


def test_a_cancel_closes_a_failure_which_an_operator_may_still_resume(system):
    handle = failed_parcel(system)
    assert not handle.cancel()
    resume_parcels(system)
    assert (open_failures(system), effects) == ([], ["hold a"])
    handle.resume().result()
    assert effects == SHIPPED


def test_a_failed_call_without_a_journal_can_be_cancelled(system):
    assert failed_parcel(system, "weigh").cancel()
    assert open_failures(system) == []


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_stop_lets_a_failed_call_compensate(system, is_queued, is_fixed):
    handle = failed_parcel(system)
    broken.update([] if is_fixed else ["label a"])
    system.stop(depot)
    if is_queued:
        handle.resume()
        assert not handle.cancel()
    assert handle.cancel(running=True)
    system.start(depot)
    system.settle()
    resume_parcels(system, include_closed=True)
    assert (effects, failures(system)) == (RELEASED, [])


# ---------------------------------------------------------------------- parents follow their children


@pytest.mark.parametrize("days", [1, 45])
@pytest.mark.parametrize("is_task", [False, True])
def test_a_waiting_parent_gets_the_result_of_its_resumed_child(system, days, is_task):
    async def scenario(ctx):
        child = asyncio.ensure_future(parcel(ctx).ship()) if is_task else await parcel(ctx).ship.start()
        await ctx.sleep("rest", days * DAY_S)
        return await (child if is_task else child.result())

    handle = place(system, scenario)
    resume_parcels(system)
    system.advance(days=days, minutes=30)
    assert (handle.result(), effects) == ([], SHIPPED)


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_resumed_first", [False, True])
def test_a_parents_signal_reaches_its_child_whenever_that_is_resumed(system, is_resumed_first):
    async def scenario(ctx):
        child = await parcel(ctx).ship.start(True)
        await ctx.sleep("rest", 3600)
        await child.signal("go", "once")
        await ctx.sleep("rest again", 3600)
        return await child.result()

    handle = place(system, scenario)
    system.advance(minutes=0 if is_resumed_first else 90)
    resume_parcels(system)
    system.advance(hours=3)
    assert handle.result() == ["once"]


@pytest.mark.part("programs")
def test_a_seq_in_a_field_leads_to_the_resumed_child(system):
    async def scenario(child):
        return await child.done(), await child.cancel(running=True)

    scenarios.append(scenario)
    start(system)
    system.client.actor(Order, "1").begin()
    system.settle()
    broken.clear()
    resume_parcels(system)
    assert system.client.actor(Order, "1").use() == (False, True)
    system.settle()
    assert effects == ["hold a", "label a", "release a"]


@pytest.mark.part("programs")
def test_a_method_that_has_failed_with_the_error_of_a_stored_seq_gets_the_new_result(system):
    async def scenario(child):
        await child.signal("go", "kept")
        return await child.result()

    scenarios.append(scenario)
    start(system)
    system.client.actor(Order, "1").begin()
    system.settle()
    handle = system.client.actor(Order, "1").use.start()
    system.settle()
    broken.clear()
    resume_parcels(system)
    later = handle.resume()
    system.advance(hours=1)
    assert later.result() == ["kept"]


@pytest.mark.part("programs")
def test_a_continued_child_with_a_journal_does_not_time_out(system):
    async def scenario(ctx):
        try:
            return await parcel(ctx).ship()
        except CallTimeout:
            return "never ran"

    handle = place(system, scenario, "insist")
    system.client.actor(Parcel, "a").rest.send()
    system.advance(hours=1)
    assert (handle.result(), effects) == ([], SHIPPED)


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_child_resumed", [False, True])
def test_a_resumed_parent_continues_its_skipped_child(system, is_child_resumed):
    async def scenario(ctx):
        return await parcel(ctx, "b").ship(True)

    handle = place(system, scenario)
    system.skip("Parcel/b")
    with pytest.raises(CallFailed, match="skipped"):
        handle.result()
    if is_child_resumed:
        resume_parcels(system)
    later = handle.resume()
    system.settle()
    assert system.client.actor(Parcel, "b").ship.handle(1).signal("go", "at last")
    system.advance(hours=1)
    assert (later.result(), effects) == (["at last"], ["hold b", "label b", "ship b"])


def test_a_lost_child_parks_its_parent_which_cannot_catch_that(system):
    async def scenario(ctx):
        try:
            return await parcel(ctx).ship()
        except TerminalError:
            return "declined"

    scenarios.append(scenario)
    start(system)
    system.client.actor(Order, "1").once.send()
    system.advance(days=32)
    broken.clear()
    for _ in range(2):
        system.retry("Order/1")
        system.settle()
        [parked] = system.failures
        assert "expired or was deleted" in parked.error
    assert effects == ["hold a"]
    system.retry("Order/1", anyway=True)
    system.settle()
    assert effects == ["hold a", *SHIPPED]


# ---------------------------------------------------------------------- parents close their children


@pytest.mark.parametrize(("use", "expected"), [("stop", RELEASED), ("cancel", ["hold a"]), ("done", ["hold a"])])
def test_a_retry_does_not_revive_a_child_that_its_parent_has_given_up(system, use, expected):
    async def scenario(ctx):
        child = await parcel(ctx).ship.start()
        await ctx.sleep("wait", 60)
        await (child.done() if use == "done" else child.cancel(running=use == "stop"))
        await ctx.once("mail", serve, "mail")

    broken.add("mail")
    handle = place(system, scenario, "insist")
    broken.clear()
    system.advance(hours=1)
    assert (handle.result(), effects) == (None, [*expected, "mail"])


@pytest.mark.part("programs")
def test_a_retry_does_not_continue_a_child_that_a_client_has_cancelled(system):
    async def scenario(ctx):
        return await parcel(ctx).ship()

    handle = place(system, scenario, "insist")
    system.client.actor(Parcel, "a").ship.handle(1).cancel()
    system.advance(hours=1)
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    assert effects == ["hold a"]


@pytest.mark.part("programs")
def test_a_resumed_parent_does_not_make_a_stopped_child_again(system):
    async def scenario(ctx):
        return await parcel(ctx, "b").ship(True)

    handle = place(system, scenario)
    assert system.client.actor(Parcel, "b").ship.handle(1).cancel(running=True)
    system.settle()
    with pytest.raises(CallFailed, match="stopped"):
        handle.resume().result()
    assert effects == ["hold b", "label b", "release b"]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("state", ["retrying", "parked", "failed"])
@pytest.mark.parametrize("form", ["awaited", "started", "grandchild"])
def test_a_stop_reaches_the_failed_children_of_a_parent(system, state, form):
    async def scenario(ctx):
        if form == "started":
            return await (await parcel(ctx).ship.start()).result()
        return await (parcel(ctx).ship() if form == "awaited" else parcel(ctx, "middle").forward())

    scenarios.append(scenario)
    start(system)
    order = system.client.actor(Order, "1")
    stored = {"retrying": order.insist.start, "parked": order.once.send, "failed": order.place.start}[state]()
    system.advance(minutes=2)
    broken.clear()
    handle = order.once.handle(stored.seq) if state == "parked" else stored
    assert handle.cancel(running=True)
    system.advance(hours=1)
    assert (effects, failures(system), system.failures) == (RELEASED, [], [])


def test_a_stop_reaches_the_failed_child_of_a_sleeping_parent(system):
    async def scenario(ctx):
        await parcel(ctx).ship.start()
        await ctx.sleep("rest", timedelta(days=1))

    assert place(system, scenario).cancel(running=True)
    system.settle()
    assert (effects, failures(system)) == (RELEASED, [])


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("method", ["ship", "refuse"])
@pytest.mark.parametrize("then", ["returns", "sleeps", "gathers", "raises"])
def test_a_parent_that_acts_on_a_failure_closes_it(system, then, method):
    async def scenario(ctx):
        call = getattr(parcel(ctx), method)
        if then == "gathers":
            return len(await asyncio.gather(call(), return_exceptions=True))
        try:
            await call()
        except CallFailed:
            if then == "raises":
                raise
            if then == "sleeps":
                await ctx.sleep("rest", DAY_S)

    place(system, scenario)
    failed = ["Order/1", "Parcel/a"] if method == "ship" else ["Order/1"]  # A parent passes a refusal on.
    assert open_failures(system) == (failed if then == "raises" else [])


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_caught_failures_of_a_loop_are_closed_through_every_crash(system):
    async def scenario(ctx):
        for id in "aab":
            try:
                return await parcel(ctx, id).refuse()
            except TerminalError:
                pass
        return "declined"

    assert place(system, scenario).result() is None
    assert (len(failures(system)), open_failures(system)) == (2, [])
