"""A cancelled call is not sent, a stopped child is not a stopped parent, and a full journal fails the whole call."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from bounded_system import system_with
from trilogue import App, CallFailed, Context, RetryPolicy, retried
from trilogue.actors.protocol.limits import tuned
from trilogue.client import MessageTooLarge

pytestmark = pytest.mark.real_clock

app = App("party")
seen = []


@app.actor
@dataclass
class Guest:
    async def invite(self, ctx: Context, waits: bool = False) -> None:
        await ctx.once("post", seen.append, ctx.id)
        if waits:
            await ctx.receive("reply")


async def behind(gate, call):
    async with gate:
        await call


async def cancelled_task(invite):
    asyncio.create_task(invite()).cancel()


async def cancelled_wrappers(invite):
    asyncio.create_task(behind(asyncio.Lock(), asyncio.wait_for(invite(), 5))).cancel()


async def cancelled_closure(invite):
    async def later():
        await call

    call = invite()
    asyncio.create_task(later()).cancel()


async def no_time(invite):
    await asyncio.wait_for(invite(), 0)


async def timed_out(invite):
    async with asyncio.timeout(0.01):
        await behind(asyncio.Semaphore(0), invite())


async def failed_group(invite):
    async with asyncio.TaskGroup() as group:
        group.create_task(invite())
        group.create_task(behind(asyncio.Semaphore(0), invite()))
        raise ValueError


async def closed(invite):
    invite().close()


WAYS = [cancelled_task, cancelled_wrappers, cancelled_closure, no_time, timed_out, failed_group, closed]


@app.actor
@dataclass
class Host:
    async def cancel(self, ctx: Context, way: int, awaits: bool) -> None:
        ctx.actor(Guest, "one-way").invite.send()
        with contextlib.suppress(TimeoutError, ExceptionGroup):
            await WAYS[way](ctx.actor(Guest, "a").invite)
        if awaits:
            await ctx.actor(Guest, "a").invite()

    async def invite_all(self, ctx: Context, at_once: bool) -> None:
        ctx.actor(Guest, "before").invite.send()
        farewell = ctx.actor(Guest, "farewell").invite()
        gate, calls = asyncio.Semaphore(1), [ctx.actor(Guest, k).invite(True) for k in range(4)]
        try:
            for call in [asyncio.gather(*(behind(gate, one) for one in calls))] if at_once else calls:
                await call
        except asyncio.CancelledError:
            await farewell
            ctx.actor(Guest, "after").invite.send()

    @retried(RetryPolicy(attempts=5))
    async def exceed(self, ctx: Context, kind: str) -> None:
        seen.append("attempt")
        request = {
            "call": lambda name: ctx.actor(Guest, name).invite(True),
            "step": lambda name: ctx.once(name, bytes, 200),
            "wait": ctx.receive,
        }[kind]
        await asyncio.gather(*(request(f"request {k}") for k in range(30)), return_exceptions=True)


@pytest.fixture
def system(bounds):
    seen.clear()
    with system_with(bounds, app) as system:
        yield system


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("way", WAYS)
def test_a_call_that_is_cancelled_before_its_start_is_not_sent(system, way):
    for awaits in (False, True):
        system.client.actor(Host, "h").cancel(WAYS.index(way), awaits)
    system.settle()
    assert sorted(seen) == ["a", "one-way", "one-way"]


@pytest.mark.parametrize("at_once", [False, True])
def test_a_stopped_method_that_returns_sends_only_its_one_way_calls(system, at_once):
    handle = system.client.actor(Host, "h").invite_all.start(at_once)
    system.settle()
    assert handle.cancel(running=True)
    handle.result()
    system.settle()
    assert sorted(seen) == ["0", "after", "before", "farewell"]


def test_the_parent_of_a_stopped_call_does_not_look_stopped(system):
    handle = system.client.actor(Host, "h").invite_all.start(False)
    system.settle()
    assert system.client.actor(Guest, 0).invite.handle(1).cancel(running=True)
    with pytest.raises(CallFailed, match="has awaited another call") as raised:
        handle.result()
    assert raised.value.type_name == "CallFailed"


@pytest.mark.parametrize("kind", ["call", "step", "wait"])
@pytest.mark.parametrize(("bounds", "value"), [(tuned(journal_requests_max=11), 11), (tuned(journal_bytes_max=1_500), 1_500)])
def test_a_full_journal_fails_the_call_once(system, kind, value):
    system.replays = False  # They would count as attempts.
    with pytest.raises(MessageTooLarge, match=f"{value:,}"):
        system.client.actor(Host, "h").exceed(kind)
    assert seen.count("attempt") == 1
