"""One sender's backlog does not delay other sessions, and is itself handled completely. Real workers on a virtual clock."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.limits import KIB, MIB, tuned
from trilogue.client.direct.write_requests import Writes
from trilogue.cluster import App, Context, Event
from trilogue.durable.workers import worker
from trilogue.durable.workers.rules.parties import Parties
from trilogue.durable.workers.rules.scheduler import Arrival, Backlog


async def until(holds: Callable[[], object]) -> None:
    while not holds():  # noqa: ASYNC110  # the clock is virtual
        await asyncio.sleep(0.1)


def recording(ran: list[Any], *, sleep_s: float = 0, **options: Any) -> App:
    """Return an app whose handler appends (session, seq) to `ran`."""

    def at_once(event: Event, ctx: Context) -> None:
        ran.append((event.session, event.seq))

    async def slowly(event: Event, ctx: Context) -> None:
        await asyncio.sleep(sleep_s)
        at_once(event, ctx)

    app = App("g", **options)
    app.on("s*")(slowly if sleep_s else at_once)
    return app


def tallies(ran: list[str], **options: Any) -> tuple[App, Any]:
    """Return an app and its actor class, whose methods append the actor's id to `ran`."""
    app = App("g")

    @app.actor(**options)
    @dataclass
    class Tally:
        def add(self, ctx: Context) -> None:
            ran.append(ctx.id)

        async def nap(self, ctx: Context) -> None:
            await asyncio.sleep(1)
            ran.append(ctx.id)

        def spread(self, ctx: Context, count: int) -> None:
            for k in range(count):
                ctx.actor(Tally, f"{ctx.id}-{k}").nap.send()

    return app, Tally


async def flood(system: System, count: int) -> None:
    await asyncio.gather(*(system.client.post(f"s{k}", b"") for k in range(count)))


@pytest.mark.part("programs")
@pytest.mark.parametrize("memory_bytes", [128 * MIB, 64 * KIB], ids=["in memory", "beyond memory"])
@in_system
async def test_a_message_overtakes_the_backlog_of_another_client(system: System, memory_bytes: int) -> None:
    ran: list[Any] = []
    limits = tuned(calls_at_once_max=64, busy_bytes_max=memory_bytes)
    async with system.working(recording(ran, sleep_s=1), limits=limits), system.new_client() as light:
        await asyncio.sleep(1)
        await flood(system, 800)
        await light.send("s-light", b"")
        await until(lambda: len(ran) > 800)
    assert ran.index(("s-light", 1)) < 200  # The calls that had begun before it end first.
    assert Counter(ran) == Counter([("s-light", 1), *((f"s{k}", 1) for k in range(800))])


@pytest.mark.part("programs")
@in_system
async def test_an_awaited_call_overtakes_the_one_way_calls_of_its_own_client(system: System) -> None:
    ran: list[str] = []
    app, tally = tallies(ran)
    async with system.working(app):
        await asyncio.sleep(1)
        calls = [system.client.actor(tally, k).add.send() for k in range(2_000)]
        await asyncio.gather(*calls, system.client.actor(tally, "light").add())
        await until(lambda: len(ran) > 2_000)
    assert ran.index("light") < 1_000


@pytest.mark.part("programs")
@in_system
async def test_an_actor_that_fans_out_takes_turns_with_another_of_its_class(system: System) -> None:
    ran: list[str] = []
    app, tally = tallies(ran)
    async with system.working(app, limits=tuned(calls_at_once_max=64)):
        await system.client.actor(tally, "heavy").spread(1_000)
        await asyncio.sleep(0.5)
        await system.client.actor(tally, "light").spread(1)
        await until(lambda: len(ran) > 1_000)
    assert ran.index("light-0") < 300


@pytest.mark.part("programs")
@in_system
async def test_a_commit_does_not_wait_for_all_the_sends_of_a_fan_out(system: System) -> None:
    posted: list[str] = []
    post, app = Writes.post, App("g")

    @app.on("s*")
    def spread(event: Event, ctx: Context) -> None:
        for k in range(int(event.body)):
            ctx.send(f"out-{k}" if k else "s-next", b"0")

    def note(writes: Writes, partition: int, session: str, *rest: Any) -> None:
        posted.append(session)
        post(writes, partition, session, *rest)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Writes, "post", note)
        async with system.working(app):
            await asyncio.sleep(1)
            await system.client.send("s-heavy", b"2000")
            await until(lambda: "out-1999" in posted)
    [commit] = [k for k, session in enumerate(posted) if "/g/s-next" in session]
    assert commit < 1_500
    assert [session for session in posted if session.startswith("out-")] == [f"out-{k}" for k in range(1, 2_000)]


@pytest.mark.part("programs")
@in_system
async def test_a_call_of_a_capped_class_does_not_wait_for_all_the_permits_of_a_flood(system: System) -> None:
    ran: list[str] = []
    app, tally = tallies(ran, concurrency=8)
    async with system.working(app):
        await asyncio.gather(*(system.client.actor(tally, k).nap.send() for k in range(200)))
        await until(lambda: ran)
        await system.client.actor(tally, "light").nap()
        await until(lambda: len(ran) > 200)
    assert ran.index("light") < 50


@pytest.mark.part("programs")
@in_system
async def test_a_new_message_overtakes_what_was_sent_while_no_worker_ran(system: System) -> None:
    ran: list[Any] = []
    await flood(system, 1_500)
    limits = tuned(calls_at_once_max=64, busy_bytes_max=64 * KIB)
    async with system.working(recording(ran, sleep_s=1), limits=limits):
        await asyncio.sleep(0.5)
        await asyncio.gather(system.client.post("s-light", b""), system.client.post("s1499", b""))
        await until(lambda: len(ran) == 1_502)
    assert ran.index(("s-light", 1)) < 300
    assert ran.index(("s1499", 1)) < ran.index(("s1499", 2)) < 300


@pytest.mark.part("programs")
@in_system
async def test_an_old_backlog_advances_beside_a_flood_that_never_ends(system: System) -> None:
    ran: list[Any] = []
    await flood(system, 200)
    limits = tuned(calls_at_once_max=16, busy_bytes_max=64 * KIB)
    async with system.working(recording(ran, sleep_s=1), limits=limits):
        for second in range(25):
            await asyncio.gather(*(system.client.post(f"s-new-{second}-{k}", b"") for k in range(100)), asyncio.sleep(1))
        assert {(f"s{k}", 1) for k in range(200)} <= {*ran}


@pytest.mark.part("programs")
@pytest.mark.parametrize("begin", ["first", "now"])
@in_system
async def test_the_next_worker_handles_what_a_killed_one_had_queued_or_left_unread(system: System, begin: str) -> None:
    ran: list[Any] = []
    await system.client.send("s-before", b"")
    app, limits = recording(ran, sleep_s=1, begin=begin), tuned(calls_at_once_max=32, busy_bytes_max=64 * KIB)
    async with system.working(app, limits=limits) as first:
        await asyncio.sleep(1)
        for _ in range(2):
            await flood(system, 600)
        await asyncio.sleep(3.5)
        first.cancel()
    assert 0 < len(ran) < 600
    async with system.working(app):
        await until(lambda: len({*ran} - {("s-before", 1)}) == 1_200)
    assert [*dict.fromkeys(seq for session, seq in ran if session == "s599")] == [1, 2]
    assert (("s-before", 1) in ran) == (begin == "first")


@pytest.mark.part("programs")
@in_system
async def test_a_timer_fires_during_a_backlog(system: System) -> None:
    ran: list[Any] = []
    app = recording(ran, sleep_s=1)

    @app.on("t")
    def remind(event: Event, ctx: Context) -> None:
        if event.timer:
            ran.append("timer")
        else:
            ctx.later(1.5, name="remind")

    async with system.working(app, limits=tuned(calls_at_once_max=32, checkpoint_sessions_max=64)):
        await asyncio.sleep(1)
        await system.client.send("t", b"")
        await flood(system, 500)
        await until(lambda: len(ran) > 500)
    assert ran.index("timer") < 200


@pytest.mark.parametrize("is_async", [False, True])
@in_system
async def test_a_hot_session_blocks_the_loop_only_briefly_once_another_client_has_work(system: System, is_async: bool) -> None:
    """Each event takes a millisecond. The events of one call run within one iteration of the event loop."""
    wall_us, spent_us, lengths = worker.wall_us, [0], [0]

    def work(event: Event, ctx: Context) -> None:
        spent_us[0] += 1_000
        if not lengths[-1]:
            asyncio.get_running_loop().call_soon(lengths.append, 0)
        lengths[-1] += 1

    async def work_async(event: Event, ctx: Context) -> None:
        work(event, ctx)

    async def longest_call() -> int:
        lengths[:] = [0]
        await asyncio.gather(*(system.client.post("s-hot", b"") for _ in range(100)))
        await until(lambda: sum(lengths) == 100)
        return max(lengths)

    app = App("g")
    app.on("s*")(work_async if is_async else work)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker, "wall_us", lambda: wall_us() + spent_us[0])
        async with system.working(app), system.new_client() as light:
            await asyncio.sleep(1)
            assert await longest_call() >= 20
            await app.state(system.client, "s-light", after=await light.send("s-light", b""))
            assert await longest_call() <= 3


@pytest.mark.parametrize("senders", [1, 100, 5_000])
def test_the_queued_runs_stay_within_their_memory(senders: int) -> None:
    backlog, parties, [handler] = Backlog(tuned(busy_bytes_max=MIB)), Parties(), recording([]).group.handlers
    arrival, accepted = Arrival(0, is_old=False, is_unseen=True), 0
    for k in range(5_000):
        run = Run(RUN, f"s{k}", f"alice/{k % senders:032x}", 1, 1, 0, [0], [bytes(KIB)])
        accepted += backlog.add(parties.of_message(run.sender_id, b"", handler), run, (), arrival, may_refuse=True)
    assert 100 < accepted < 512


def test_a_worker_that_serves_several_runs_in_a_turn_keeps_up_with_them():
    backlog, parties, [handler] = Backlog(tuned(busy_bytes_max=MIB)), Parties(), recording([]).group.handlers
    served = Counter()
    for k in range(20_000):
        run = Run(RUN, f"s{k % 100}", f"alice/{0:032x}", 1, k // 100 + 1, 0, [0], [b""])
        party = parties.of_message(run.sender_id, b"", handler)
        assert backlog.add(party, run, (), Arrival(k, is_old=False, is_unseen=True), may_refuse=True)
        if k % 5 == 4:
            for taken, _, _ in backlog.take(backlog.pop(party)):
                served[taken.session] += 1
                assert taken.first_seq == served[taken.session]
    assert served.total() > 19_000
    assert backlog.oldest_frame > 19_000
