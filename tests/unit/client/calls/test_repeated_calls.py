"""A caller that gives up and repeats a call with its key must not fill the outbox."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue.actors.protocol.limits import tuned
from trilogue.client import CallTimeout, ConflictingKey, NoResult
from trilogue.cluster import App

app = App("repeats")


@app.actor
@dataclass
class Counter:
    total: int = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


def abandon(call):
    """Start a call and cancel it, before the event loop can deliver its ack."""
    call.send(None).cancel()
    call.close()


@in_system
async def test_repeats_of_an_unacked_call_take_no_room_in_the_outbox(system):
    async with system.working(app):
        first, second = (system.client.actor(Counter, "a").add.options(key=key) for key in "xy")
        for _ in range(20):
            abandon(first(1))
            abandon(second(10))
        assert system.client.state.waiting == 2
        assert await asyncio.gather(second(10), first(1), first(1)) == [11, 1, 1]


@in_system
async def test_a_repeat_of_an_unacked_call_with_other_arguments_conflicts(system):
    async with system.working(app):
        add = system.client.actor(Counter, "a").add.options(key="x")
        abandon(add(1))
        with pytest.raises(ConflictingKey):
            await add(2)
        assert await add(1) == 1


@pytest.mark.parametrize("form", ["send", "start"])
@in_system
async def test_repeated_sends_and_starts_share_one_message(system, form):
    store = getattr(system.client.actor(Counter, "a").add.options(key="x"), form)
    for _ in range(20):
        abandon(store(1))
    assert system.client.state.waiting == 1
    assert [one.seq for one in await asyncio.gather(store(1), store(1))] == [1, 1]
    assert await messages_sent(system) == 1


@in_system
async def test_only_the_send_that_has_joined_is_a_duplicate(system):
    add = system.client.actor(Counter, "a").add.options(key="x")
    assert [ack.duplicate for ack in await asyncio.gather(add.send(1), add.send(1))] == [False, True]


@in_system
async def test_a_call_that_joins_an_acked_start_gets_the_result(system):
    add = system.client.actor(Counter, "a").add.options(key="x")
    abandon(add.start(1))
    async with system.working(app):
        await app.state(system.client, "Counter/a", after=1)
        assert await add(1) == 1


async def messages_sent(system):
    """Return how many messages the client has sent to the counter, including those that repeated a key."""
    return (await system.client.actor(Counter, "a").add.send(0)).n - 1


async def with_late_result(system):
    """Give up on a call three times, and then let it and one other call run."""
    add = system.client.actor(Counter, "a").add
    for _ in range(3):
        with pytest.raises(CallTimeout):
            await add.options(key="x", timeout_s=0.01)(1)
        await system.client.flush()
    async with system.working(app):
        await add(10)
    return add.options(key="x")


@pytest.mark.parametrize("bound", [None, "original_kept_ms", "originals_kept_max", "originals_bytes_max"])
def test_repeats_of_an_acked_call_are_sent_only_beyond_a_bound(tmp_path, monkeypatch, bound):
    @in_system
    async def check(system):
        add = await with_late_result(system)
        assert await add(1) == 1
        assert await messages_sent(system) == (5 if bound else 2)

    patient = tuned(original_kept_ms=10**6)
    check(tmp_path, monkeypatch, tuned(patient, **{bound: 0}) if bound else patient)


@in_system
async def test_a_late_result_is_not_given_to_other_arguments_or_after_a_forget(system):
    add = await with_late_result(system)
    with pytest.raises(ConflictingKey):
        await add(2)
    await system.client.forget("Counter/a")
    async with system.working(app):
        with pytest.raises(NoResult):
            await add(1)
