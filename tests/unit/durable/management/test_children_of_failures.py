"""A bulk resume revives no child whose result nobody wants any more, and still resumes all others."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from shops import outages
from shops.outages import broken, effects, scenarios, serve
from trilogue import App, Context, TerminalError

pytestmark = pytest.mark.real_clock

app = App("family")
new_world = outages.new_world


@pytest.fixture(autouse=True)
def _failures_are_allowed(system):
    system.allow_failures()


@app.actor
@dataclass
class Card:
    async def charge(self, ctx: Context, delay_s: float = 0) -> None:
        await ctx.sleep("delay", delay_s)
        await ctx.once("charge", serve, f"charge {ctx.id}")


@app.actor
@dataclass
class Payment:
    async def pay(self, ctx: Context) -> None:
        await card(ctx).charge()


@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context) -> None:
        await scenarios[-1](ctx)

    async def rest(self, ctx: Context) -> None:
        await ctx.sleep("rest", 86_400)


def card(ctx, id="a"):
    return ctx.actor(Card, id)


def place(system, scenario, id="1"):
    """Let an order run during an outage of an hour."""
    scenarios.append(scenario)
    broken.update(["charge a", "charge b"])
    system.start(app)
    handle = system.client.actor(Order, id).place.start()
    system.advance(hours=1)
    broken.clear()
    return handle


def resume_all(system, **options):
    """Return the classes of the calls that were listed as open."""
    calls = app.calls(system.client, status="failed")
    app.resume(system.client, calls, **options)
    system.advance(hours=1)
    return [one.class_name for one in calls if not one.is_closed]


async def awaits(ctx):
    await card(ctx).charge()


async def awaits_a_grandchild(ctx):
    await ctx.actor(Payment, "p").pay()


async def handles_a_grandchild(ctx):
    with contextlib.suppress(ConnectionError):
        await awaits_a_grandchild(ctx)


async def handles_a_group(ctx):
    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(card(ctx).charge())
            group.create_task(card(ctx, "b").charge(60))


async def handles_a_group_and_sleeps(ctx):
    await handles_a_group(ctx)
    await ctx.sleep("rest", 86_400)


async def refuses(ctx):
    try:
        await awaits(ctx)
    except ConnectionError:
        raise TerminalError("not now") from None


async def only_starts(ctx):
    await card(ctx).charge.start()


async def starts_and_refuses(ctx):
    await only_starts(ctx)
    raise TerminalError("not now")


async def asks_later(ctx):
    handle = await card(ctx).charge.start()
    await ctx.sleep("rest", 86_400)
    await handle.result()


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("id", ["1", "x" * 240])
@pytest.mark.parametrize("scenario", [handles_a_grandchild, handles_a_group, handles_a_group_and_sleeps, refuses])
def test_a_child_is_closed_once_its_parent_has_gone_on(system, scenario, id):
    place(system, scenario, id)
    assert (resume_all(system), effects) == (["Order"] * (scenario is refuses), [])


def test_the_child_of_a_refusal_stays_closed_when_the_refusal_has_expired(system):
    place(system, refuses)
    system.advance(days=10)
    assert (resume_all(system), effects) == ([], [])


@pytest.mark.parametrize("scenario", [awaits, awaits_a_grandchild])
def test_cancelling_a_failed_parent_closes_its_children(system, scenario):
    place(system, scenario).cancel()
    assert (resume_all(system), effects) == ([], [])


def test_a_stop_closes_the_children_before_it_has_its_turn(system):
    handle = place(system, awaits)
    system.client.actor(Order, "1").rest.start()
    assert handle.cancel(running=True)
    assert (resume_all(system), effects) == ([], [])


@pytest.mark.parametrize("scenario", [awaits, awaits_a_grandchild, only_starts, starts_and_refuses, asks_later])
def test_a_child_that_is_still_wanted_is_resumed(system, scenario):
    place(system, scenario)
    assert "Card" in resume_all(system)
    assert effects == ["charge a"]


def test_a_closed_grandchild_can_be_selected(system):
    place(system, handles_a_grandchild)
    resume_all(system, include_closed=True)
    assert effects == ["charge a"]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("include_closed", [False, True])
@pytest.mark.parametrize("scenario", [awaits, awaits_a_grandchild])
def test_a_family_that_starts_afresh_charges_once(system, scenario, include_closed):
    place(system, scenario)
    resume_all(system, afresh=True, include_closed=include_closed)
    assert effects == ["charge a"]
