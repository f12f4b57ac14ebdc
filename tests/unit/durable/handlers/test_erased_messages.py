"""What handlers and actors do with a message that is erased before they have finished with it."""

import asyncio
import json
from dataclasses import dataclass

import pytest

from in_process_system import System, in_system
from trilogue.client import UsageError
from trilogue.cluster import App, Context, Event, RetryPolicy
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.workers import worker
from trilogue.testing import TestSystem


def parse(event: Event, ctx: Context) -> None:
    ctx.state.setdefault("seen", []).append(json.loads(event.body))


def app_of(function=parse, **policy) -> App:
    app = App("g")
    app.on("s", retry=RetryPolicy(**policy))(function)
    return app


@in_system
async def test_erased_messages_are_skipped_and_the_state_can_be_rebuilt(system: System) -> None:
    """There are more gaps than a commit lists. A replaced message arrives with its new body."""
    client, app = system.client, app_of(attempts=1)
    *_, last = await asyncio.gather(*(client.post("s", b"%d" % seq) for seq in range(1, 61)))
    await asyncio.gather(*(client.erase("s", seq) for seq in range(1, 61) if seq % 3 != 2))
    await client.replace("s", 2, b"0")
    async with system.working(app):
        assert await app.state(client, "s", after=last) == {"seen": [0, *range(5, 61, 3)]}
        assert await app.rebuild(client, "s") == (0, 1, {})
        await client.erase("s", 59)
        assert "erased" in (await app.rebuild(client, "s")).refused["s"]


@in_system
async def test_an_empty_message_still_reaches_the_handler(system: System) -> None:
    app = app_of(lambda event, ctx: ctx.state.update(body=event.body))
    async with system.working(app):
        assert await app.state(system.client, "s", after=await system.client.send("s", b"")) == {"body": b""}


@pytest.mark.part("programs")
@pytest.mark.parametrize(("attempts", "is_retried"), [(None, False), (1, False), (1, True)])
@in_system
async def test_a_session_continues_once_its_failed_message_is_erased(system: System, attempts, is_retried: bool) -> None:
    client, app = system.client, app_of(attempts=attempts)
    async with system.working(app):
        await client.send("s", b"secret")
        last = await client.send("s", b"2")
        await asyncio.sleep(10)
        await client.erase("s", 1)
        [parked] = (await group_status.status(client, "g"))["parked"]
        assert parked["reason"] == "the failed message was erased, so the next attempt passes over it"
        if is_retried:
            await operator_commands.order(client, "g", "s", "retry")
        else:
            await asyncio.sleep(worker.REVIEW_FIRST_S)
        assert await app.state(client, "s", after=last) == {"seen": [2]}
        assert (await group_status.status(client, "g"))["parked"] == []


@pytest.mark.real_clock
def test_a_suspended_event_continues_with_its_own_copy() -> None:
    async def slowly(event: Event, ctx: Context) -> None:
        await ctx.sleep("wait", 3600)
        parse(event, ctx)

    with TestSystem(app := app_of(slowly)) as system:
        system.client.send("s", b"1")
        system.advance(600)
        system.client.erase("s", 1)
        system.advance(3600)
        assert app.state(system.client, "s") == {"seen": [1]}


@in_system
async def test_an_erased_call_fails_and_its_actor_continues(system: System) -> None:
    app = App("g")

    @app.actor
    @dataclass
    class Notes:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    notes = system.client.actor(Notes, "n")
    waiting = asyncio.ensure_future(notes.add())
    await asyncio.sleep(1)
    await system.client.erase("Notes/n", 1)
    async with system.working(app):
        with pytest.raises(UsageError, match="it was erased"):
            await waiting
        assert await notes.add() == 1
