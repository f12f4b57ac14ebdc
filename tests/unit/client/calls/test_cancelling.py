"""Polling and cancelling a started call, and listing schedules."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from in_process_system import TOKEN, System, in_system
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.client import CallFailed, Client, Forbidden, NoResult, Rights, UsageError
from trilogue.cluster import App, Context, TerminalError, exposed
from trilogue.durable.management import operator_commands

app = App("desk")
FAR = datetime(2071, 6, 15, tzinfo=UTC)


@app.actor
@dataclass
class Desk:
    log: list[str] = field(default_factory=list)

    @exposed
    def note(self, text: str, price: Decimal = Decimal(0)) -> list[str]:
        self.log.append(text)
        return self.log

    def jam(self) -> None:
        raise TerminalError("jammed")

    @exposed
    async def nap(self, ctx: Context, seconds: float) -> str:
        await ctx.once("nap", asyncio.sleep, seconds)
        self.log.append("nap")
        return "rested"

    def delegate(self, ctx: Context, to: str) -> None:
        ctx.actor(Desk, to).note.options(on_error=self.refused).send("delegated")

    async def ask(self, ctx: Context, to: str) -> None:
        await ctx.actor(Desk, to).note("asked")

    def refused(self, error: str) -> None:
        self.log.append(error)


def restricted(system: System, *read: str) -> Client:
    token = token_with_patterns(TOKEN, Rights("ann", read=["*", *read], write=["*"], trim=["*"]))
    return Client("ann", address=",".join(system.known.addresses), token=token)


@pytest.mark.part("programs")
@pytest.mark.parametrize("obstacle", ["parked", "hung"])
@in_system
async def test_the_callers_of_a_cancelled_call_get_an_error_at_once_and_it_never_runs(system: System, obstacle: str) -> None:
    desk = system.client.actor(Desk, "a")
    async with system.working(app):
        await (desk.jam.send() if obstacle == "parked" else desk.nap.send(60))
        waiting = asyncio.ensure_future(desk.note.options(timeout_s=20)("cancelled"))
        await asyncio.sleep(2)
        kept = await desk.note.start("kept")
        handle = await desk.note.handle(2)
        assert (await handle.done(), await handle.cancel(), await handle.done()) == (False, True, True)
        for caller in (waiting, handle.result(timeout_s=5)):
            with pytest.raises(CallFailed, match="the call was cancelled") as caught:
                await caller
            assert caught.value.type_name == "CallCancelled"
            assert isinstance(caught.value, TerminalError)
        assert not await kept.done()
        if obstacle == "parked":
            await operator_commands.order(system.client, "desk", "Desk/a", "skip")
        assert await kept.result(timeout_s=None) == ["nap"] * (obstacle == "hung") + ["kept"]
        assert (await kept.done(), await kept.cancel(), await handle.cancel()) == (True, False, True)
        with pytest.raises(CallFailed, match="cancelled"):
            await handle.result()


@pytest.mark.part("programs")
@in_system
async def test_a_call_can_be_cancelled_before_any_worker_has_run_but_not_once_it_has_begun(system: System) -> None:
    desk = system.client.actor(Desk, "a")
    first, nap = await desk.note.start("first"), await desk.nap.start(10)
    assert await first.cancel()
    async with system.working(app):
        await asyncio.sleep(2)
        assert (await nap.cancel(), await nap.done()) == (False, False)
        assert await nap.result() == "rested"
        assert await desk.note("last") == ["nap", "last"]


@pytest.mark.part("programs")
@in_system
async def test_a_call_that_does_not_exist_cannot_be_cancelled_in_advance(system: System) -> None:
    desk = system.client.actor(Desk, "a")
    async with system.working(app):
        await desk.note("one")
        with pytest.raises(NoResult, match="is to the method 'note'"):
            await desk.jam.handle(1)
        future = await desk.note.handle(2)
        for operation in (future.cancel, future.done):
            with pytest.raises(UsageError, match="has no call 2"):
                await operation()
        assert await desk.note("two") == ["one", "two"]


@pytest.mark.part("programs")
@in_system
async def test_actors_learn_that_their_calls_were_cancelled_and_do_not_repeat_them(system: System) -> None:
    busy, one_way, awaiting = (system.client.actor(Desk, name) for name in ("busy", "one-way", "awaiting"))
    async with system.working(app):
        await busy.nap.send(30)
        await one_way.delegate("busy")
        await asyncio.sleep(1)
        await awaiting.ask.send("busy")
        await asyncio.sleep(1)
        assert [await (await busy.note.handle(seq)).cancel() for seq in (2, 3)] == [True, True]
        await asyncio.sleep(120)
        assert await busy.note("end") == ["nap", "end"]
        assert await one_way.note("end") == ["CallCancelled: the call was cancelled before it began", "end"]


@pytest.mark.part("programs")
@in_system
async def test_a_cancellation_wins_against_a_worker_that_commits_without_pause(system: System) -> None:
    desk = system.client.actor(Desk, "a")
    async with system.working(app):
        for _ in range(200):
            await desk.nap.send(0.01)
        last = await desk.note.start("cancelled")
        assert await last.cancel()
        assert await desk.note("end") == [*["nap"] * 200, "end"]


@pytest.mark.part("programs")
@in_system
async def test_a_token_with_rights_can_poll_but_not_cancel(system: System) -> None:
    async with system.working(app), restricted(system) as client:
        desk = client.actor(Desk, "a")
        nap = await desk.nap.start(30)
        assert not await nap.done()
        for refused in (nap.cancel, desk.note.schedules):
            with pytest.raises(Forbidden):
                await refused()
        await nap.result()
        assert await nap.done()


@pytest.mark.part("programs")
@in_system
async def test_schedules_are_listed_by_due_time_as_soon_as_they_are_stored(system: System) -> None:
    desk = system.client.actor(Desk, "a")
    async with system.working(app), restricted(system, "$trilogue/commits/*") as ann:
        assert await desk.note.schedules() == []
        await desk.nap.send(5)
        await desk.jam.schedule(at=FAR)()
        await desk.note.schedule(at=FAR + timedelta(days=2), name="a: b")("named", Decimal("1.50"))
        await desk.note.schedule(at=FAR + timedelta(days=1), every=90)("repeating")
        await ann.actor(Desk, "a").note.schedule(at=FAR)("unnamed")
        await desk.note.schedule(cron="0 9 * * *", timezone="Europe/Paris", name="daily")("cron")
        found = await desk.note.schedules()
        assert [(one.name, one.every, one.cron, one.timezone, one.arguments["text"]) for one in found] == [
            ("daily", None, "0 9 * * *", "Europe/Paris", "cron"),
            (None, None, None, "UTC", "unnamed"),
            (None, timedelta(seconds=90), None, "UTC", "repeating"),
            ("a: b", None, None, "UTC", "named"),
        ]
        assert [one.due for one in found[1:]] == [FAR + timedelta(days=days) for days in range(3)]
        assert found[-1].arguments == {"text": "named", "price": Decimal("1.50")}
        assert await ann.actor(Desk, "a").note.schedules() == found
        await desk.note.unschedule()
        assert (await desk.note.schedules(), len(await desk.jam.schedules())) == ([], 1)
