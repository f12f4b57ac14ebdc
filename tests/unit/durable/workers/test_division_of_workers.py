"""Workers, calls and operator commands continue through divisions of the partitions."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

import pytest

from division_load import SESSIONS, each_growth, numbers, under_load, until
from in_process_system import in_system
from trilogue.actors.protocol.delivery.shares import ALL_SHARES
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import DurableList
from trilogue.cluster import App, Context, RetryPolicy, read_only
from trilogue.commits.commit import GroupSessionNames, pack
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.workers.rules.dispatcher import Dispatcher

IDS = [f"{number:02d}" for number in range(12)]


@dataclass
class Outside:
    """What the steps have done. A step waits while `is_open` is clear."""

    runs: Counter[str] = field(default_factory=Counter)
    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    active: int = 0
    peak: int = 0

    async def work(self, name: str) -> None:
        self.runs[name] += 1
        self.active += 1
        self.peak = max(self.peak, self.active)
        try:
            await self.is_open.wait()
            await asyncio.sleep(0.01)
        finally:
            self.active -= 1


def bank(concurrency=None):
    app, outside = App("bank"), Outside()

    @app.actor(concurrency=concurrency)
    @dataclass
    class Account:
        total: int = 0
        notes: DurableList[str] = field(default_factory=DurableList)

        def add(self, ctx: Context, number: int) -> int:
            self.total += 1
            ctx.send(f"ledger/{ctx.id}", b"%d" % number)
            return self.total

        def note(self, number: int) -> int:
            self.notes += [f"{number * 2654435761 + k:x}" * 100 for k in range(8)]
            return len(self.notes)

        async def ask(self, ctx: Context, other: str, number: int) -> int:
            return await ctx.actor(Account, other).add(number)

        async def slow(self, ctx: Context) -> int:
            await ctx.once("first", outside.work, ctx.id)
            self.note(0)
            return self.add(ctx, 0)

        @read_only
        def look(self) -> tuple[int, int]:
            return self.total, len(self.notes)

    return app, Account, outside


@pytest.mark.sampled("programs")
@each_growth
@pytest.mark.parametrize("workers", [1, 2])
@in_system
async def test_each_call_takes_effect_once(system, counts, workers):
    app, account, _ = bank()
    actor = partial(system.client.actor, account)

    async def add(name, number):
        assert await actor(name).add(number) == number + 1
        assert await actor(name).look() == (number + 1, 0)

    async def ask(name, number):
        assert await actor(f"via-{name}").ask(name, number) == number + 1

    async def note(name, number):
        assert await actor(f"notes-{name}").note(number) == 8 * (number + 1)

    steps = [partial(add if at % 2 else ask, name) for at, name in enumerate(IDS)]
    async with system.working(app, 0, workers), system.working(app, workers - 1, workers) if workers > 1 else asyncio.Lock():
        done = await under_load(system, counts, *steps, *(partial(note, name) for name in IDS[:4]))
    for name, count in zip(IDS, done, strict=False):
        assert await system.bodies(f"ledger/{name}") == numbers(count)
    for name, count in zip(IDS, done[len(IDS) :], strict=False):
        assert len((await app.state(system.client, f"Account/notes-{name}")).notes) == 8 * count


@pytest.mark.part("programs")
@each_growth
@in_system
async def test_running_steps_finish_and_run_once(system, counts):
    app, account, outside = bank()
    async with system.working(app, 0, 2), system.working(app, 1, 2):
        await asyncio.sleep(1)
        calls = [asyncio.ensure_future(system.client.actor(account, name).slow()) for name in IDS]
        await until(lambda: outside.active == len(IDS))
        await asyncio.sleep(2)  # A checkpoint lists them as busy.
        for partitions in counts:
            await system.divide(partitions)
        await asyncio.sleep(15)  # Longer than a claim lasts without renewal, and than a stopping worker waits.
        outside.is_open.set()
        assert await asyncio.gather(*calls) == [1] * len(IDS)
        for name in IDS:
            assert await system.client.actor(account, name).add(1) == 2
    assert outside.runs == dict.fromkeys(IDS, 1)
    for name in IDS:
        assert await system.bodies(f"ledger/{name}") == numbers(2)


@pytest.mark.case("twice", marks=pytest.mark.part("programs"))
@each_growth
@in_system
async def test_the_cap_on_concurrent_calls_holds(system, counts):
    app, account, outside = bank(concurrency=3)
    async with system.working(app):
        calls = [asyncio.ensure_future(system.client.actor(account, name).slow()) for name in IDS]
        await until(lambda: outside.active == 3)
        for partitions in counts:
            await system.divide(partitions)
        await asyncio.sleep(5)
        outside.is_open.set()
        assert await asyncio.gather(*calls) == [1] * len(IDS)
    assert (outside.peak, outside.runs) == (3, dict.fromkeys(IDS, 1))


def reminders():
    """Each message sets a timer of that many seconds, or fails while the session is in `broken`."""
    app, broken = App("reminders"), set()

    @app.on("s-*", retry=RetryPolicy(attempts=1))
    def remind(event, ctx):
        if event.timer:
            ctx.send(f"fired/{ctx.session}", event.timer.encode())
        elif ctx.session in broken:
            raise ValueError("it is broken")
        else:
            ctx.state["seen"] = ctx.state.get("seen", 0) + 1
            ctx.later(float(event.body), name=str(event.seq - 1))

    return app, broken


@pytest.mark.part("programs")
@each_growth
@pytest.mark.parametrize("keeps_running", [False, True])
@in_system
async def test_timers_fire_once_and_later_ones_continue_their_numbers(system, counts, keeps_running):
    app, _ = reminders()

    async def set_timers(seconds):
        for session in SESSIONS:
            await app.state(system.client, session, after=await system.client.send(session, seconds))

    async def divide():
        for partitions in counts:
            await system.divide(partitions)

    async with system.working(app):
        await set_timers(b"20")
        if keeps_running:
            await divide()
    if not keeps_running:
        await divide()
    async with system.working(app):
        await set_timers(b"1")  # This needs an earlier alarm, in the copy of the same internal session.
        await asyncio.sleep(3)
        for session in SESSIONS:
            assert await system.bodies(f"fired/{session}") == [b"1"]
        await asyncio.sleep(20)
    for session in SESSIONS:
        assert await system.bodies(f"fired/{session}") == [b"1", b"0"]


@pytest.mark.case("twice", marks=pytest.mark.part("programs"))
@each_growth
@in_system
async def test_parked_sessions_are_listed_once_and_can_be_retried(system, counts):
    (app, broken), client = reminders(), system.client
    broken.update(SESSIONS)

    async def parked():
        return sorted(one["session"] for one in (await group_status.status(client, "reminders"))["parked"])

    async def check(_):
        assert await parked() == SESSIONS
        assert await operator_commands.groups(client) == ["reminders"]

    async with system.working(app):
        await asyncio.gather(*(client.send(session, b"1") for session in SESSIONS))
        await asyncio.sleep(1)
        await under_load(system, counts, check)
        for session in SESSIONS:  # Each is parked a second time, which needs the next number in the list.
            assert await operator_commands.order(client, "reminders", session, "retry")
        await asyncio.sleep(1)
        assert await parked() == SESSIONS
        broken.clear()
        for session in SESSIONS:
            assert await operator_commands.order(client, "reminders", session, "retry")
            assert await app.state(client, session, after=1) == {"seen": 1}
        assert await parked() == []
    assert await operator_commands.remove(client, "reminders") == len(SESSIONS)
    assert await operator_commands.groups(client) == []


@pytest.mark.case("twice", marks=pytest.mark.part("programs"))
@each_growth
@in_system
async def test_states_are_listed_rebuilt_and_forgotten(system, counts):
    (app, account, _), client = bank(), system.client
    names = [f"{number:03d}" for number in range(100)]

    async def table(_):
        assert [one for one in (await app.table(client, account))["id"].to_pylist() if one.isdigit()] == names

    async def rebuild(_):
        assert await app.rebuild(client, "Account/007") == (0, 1, {})

    async def forget(name, number):
        assert await client.actor(account, name).add(number) == 1
        await client.forget(f"Account/{name}")

    async with system.working(app):
        await asyncio.gather(*(client.actor(account, name).add(0) for name in names))
        batches = app.batches(client, account)
        listed = (await anext(batches))["id"].to_pylist()
        waiting = asyncio.ensure_future(app.state(client, "Account/003", after=2))
        await under_load(system, counts, table, rebuild, *(partial(forget, name) for name in "abcd"))
        listed += [name async for batch in batches for name in batch["id"].to_pylist()]
        assert sorted(listed) == names
        await client.actor(account, "003").add(1)
        assert (await waiting).total == 2


def test_a_worker_resumes_only_its_own_partitions_sessions_from_a_copied_checkpoint():
    app, _ = reminders()
    group = app.group
    dispatcher = Dispatcher(GroupSessionNames(group.name, 1, 4), group.patterns, group.handler_of, DEFAULT_LIMITS, "w", b"t")
    dispatcher.set_shares(ALL_SHARES)
    [load] = dispatcher.effects
    dispatcher.progress.checkpoint_loaded(load, 1, pack(Checkpoint(9, 0, dict.fromkeys(SESSIONS, 0), group.patterns, 0)))
    assert [*dispatcher.busy] == [session for session in SESSIONS if partition_of(session, 4) == 1] != []
