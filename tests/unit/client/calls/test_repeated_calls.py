"""A caller that gives up and repeats a call with its key must not fill the outbox."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue.client import ConflictingKey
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
