"""A step takes one write, and an awaited call no lookup, except where time has passed or a result may have been missed."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, Context, wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.session.router import MessageRouter
from trilogue.client.calls import caller
from trilogue.durable.replay.attempt_commits import LastAck

app = App("costs")


async def double(number):
    return 2 * number


@app.actor
@dataclass
class Job:
    async def steps(self, ctx: Context, pause_s: float | None) -> list[int]:
        results = []
        for number in range(5):
            results.append(await ctx.once(f"step {number}", double, number))
            if pause_s is not None:
                await asyncio.sleep(pause_s)
        return results

    async def in_a_row(self, ctx: Context, count: int) -> list[int]:
        return [await ctx.actor(Child, k).echo(k) for k in range(count)]

    async def at_once(self, ctx: Context, count: int) -> list[int]:
        return await asyncio.gather(*(ctx.actor(Child, k % 400).echo(k) for k in range(count)))

    async def mixed(self, ctx: Context) -> int:
        ctx.actor(Child, "two").echo.send(1)
        return await ctx.actor(Child, "one").echo(2)

    async def slow(self, ctx: Context) -> None:
        await ctx.actor(Child, "slow").pause(1)


@app.actor
@dataclass
class Child:
    def echo(self, number: int) -> int:
        return number

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@pytest.fixture
def served(monkeypatch):
    """Counts the messages that SessionActors get, by their types."""
    counts, route = Counter(), MessageRouter.route

    def counted(router, connection, message):
        counts[type(message)] += 1
        return route(router, connection, message)

    monkeypatch.setattr(MessageRouter, "route", counted)
    return counts


async def timed(call):
    began_s = asyncio.get_running_loop().time()
    return await call, asyncio.get_running_loop().time() - began_s


@pytest.mark.parametrize(("pause_s", "checks"), [(None, 0), (0, 4), (0.001, 4)])
@in_system
async def test_a_step_checks_for_a_newer_commit_only_if_the_method_has_waited_since_the_last(system, served, pause_s, checks):
    async with system.working(app):
        await system.client.actor(Job, "1").steps(None)
        served.clear()
        assert await system.client.actor(Job, "1").steps(pause_s) == [0, 2, 4, 6, 8]
        assert served[wire.Heads] == checks


@pytest.mark.parametrize(
    ("now_s", "now_us", "doubts", "is_fresh"),
    [(7.001, 1_100_000, 3, True), (7.1, 1_100_000, 3, False), (7.001, 1_600_000, 3, False), (7.001, 900_000, 3, False),
     (7.001, 1_100_000, 4, False)],
    ids=["at once", "after a computation", "an old ack", "the clock went back", "a doubt"],
)  # fmt: skip
def test_an_ack_is_fresh_only_if_nothing_has_happened_since(now_s, now_us, doubts, is_fresh):
    ack = LastAck()
    ack.stored(1_000_000, 3)
    ack.step_returned(7.0)
    assert ack.is_fresh(now_s, now_us, doubts) == is_fresh


@pytest.mark.part("programs")
@pytest.mark.parametrize(("method", "count"), [("in_a_row", 5), ("at_once", 1_200)])
@in_system
async def test_a_worker_gets_the_results_of_its_calls_without_asking(system, served, method, count):
    async with system.working(app):
        results, took_s = await timed(getattr(system.client.actor(Job, "1"), method)(count))
    assert results == [*range(count)]
    assert (served[wire.Await], took_s < caller.REMIND_S) == (0, True)


@pytest.mark.part("programs")
@pytest.mark.bounds(early_results_bytes_max=1_000)
@in_system
async def test_it_asks_at_once_if_it_has_dropped_results(system, served):
    async with system.working(app):
        results, took_s = await timed(system.client.actor(Job, "1").at_once(1_200))
    assert results == [*range(1_200)]
    assert (served[wire.Await] > 0, took_s < caller.REMIND_S) == (True, True)


@in_system
async def test_a_one_way_call_gets_no_result(system):
    returned, send = [], Connection.send

    def noted(connection, message):
        returned.extend(message.results if isinstance(message, wire.Returned) else ())
        send(connection, message)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "send", noted)
        async with system.working(app):
            assert await system.client.actor(Job, "1").mixed() == 2
    assert [(session, seq) for session, seq, _ in returned] == [("Child/one", 1), ("Job/1", 1)]


@in_system
async def test_a_result_arrives_although_the_connection_of_its_write_has_closed(system):
    async with system.working(app):
        result = asyncio.ensure_future(timed(system.client.actor(Job, "1").slow()))
        await asyncio.sleep(0.2)
        for actor in system.session_actors:
            for connection in [*actor._server.connections]:
                connection.close()
        _, took_s = await result
    assert took_s < caller.REMIND_S
