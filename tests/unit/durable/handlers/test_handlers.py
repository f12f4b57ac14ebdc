"""The guarantees of handlers, with real workers on a virtual clock. The simulation covers crashes at every step."""

import asyncio
import datetime
import sys
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest import mock

import pydantic
import pytest

from handling import handled, now
from in_process_system import PARTITIONS, System, in_system
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.client import InvalidRange, SessionParked, Unavailable, UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.cluster import App, Context, Event
from trilogue.cluster.running.locate import stop_workers
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.states import StateCodec
from trilogue.durable.workers.group_start import begin_group
from trilogue.durable.workers.rules.dispatcher import Dispatcher


def note(event: Event, ctx: Context) -> None:
    ctx.state.setdefault("seen", []).append(event.seq)
    ctx.send("out", event.body)
    if event.body == b"poison":
        raise ValueError("it is poison")


def app_of(function: Any = note, name: str = "g", state: type = dict, **options: Any) -> App:
    app = App(name, **options)
    app.on("s*", state=state)(function)
    return app


def commits_of(session: str) -> str:
    return GroupSessionNames("g", partition_of(session, PARTITIONS), PARTITIONS).commits(session)


# ---------------------------------------------------------------------- states


@pytest.mark.part("programs")
@in_system
async def test_many_waiting_messages_are_handled_with_a_single_commit(system: System) -> None:
    async with system.working(app := app_of(), limits=tuned(commits_kept_max=3)):
        assert await handled(system, app, *[b""] * 300) == {"seen": [*range(1, 301)]}
        for _ in range(3):
            await handled(system, app, b"")
        await asyncio.sleep(0.1)
    assert [one.seq for one in await system.client.history(commits_of("s"), last=9)] == [3, 4]


@dataclass
class Basket:
    items: set[bytes] = field(default_factory=set)
    day: datetime.date | None = None


class Cart(pydantic.BaseModel):
    items: set[bytes] = set()
    day: datetime.date | None = None
    size: int = pydantic.Field(7, ge=0)


@in_system
async def test_state_survives_a_code_change_with_defaults_for_new_fields(system: System) -> None:
    def add(event: Event, ctx: Context) -> None:
        ctx.state.items.add(event.body)
        ctx.state.day = ctx.state.day or datetime.date(2026, 1, event.seq)

    day = datetime.date(2026, 1, 1)
    async with system.working(app := app_of(add, state=Basket)):
        assert await handled(system, app, b"\xff") == Basket({b"\xff"}, day)
    async with system.working(app := app_of(add, state=Cart)):
        assert (await handled(system, app, b"b")).model_dump() == {"items": {b"\xff", b"b"}, "day": day, "size": 7}


@in_system
async def test_the_begin_option_applies_only_the_first_time_that_a_group_starts(system: System) -> None:
    """It does not affect other groups."""
    await system.client.send("s", b"")
    first, late = app_of(), app_of(name="late", begin="now")
    async with system.working(late):
        pass
    await system.client.send("s", b"")
    async with system.working(first), system.working(late):
        assert await handled(system, first, b"") == {"seen": [1, 2, 3]}
        assert await late.state(system.client, "s", after=3) == {"seen": [2, 3]}


@in_system
async def test_sessions_with_unusual_names_are_handled(system: System) -> None:
    """The reserved sessions that hold their commits are not listed."""
    sessions = ["s", "s~0", "s\n", "s" + "ü" * 127]
    async with system.working(app := app_of(name="g" * 64)):
        for session in sessions:
            assert await handled(system, app, b"", session=session) == {"seen": [1]}
    tables = parts_of(system.client).tables
    logs = parts_of(system.client).links.known_layout.logs
    listed = [one.session for log in logs async for one in tables.sessions(tables.stores_of(log))]
    assert sorted(listed) == sorted([*sessions, "out"])


@in_system
async def test_a_worker_loads_the_commit_of_a_session_only_if_an_earlier_worker_may_have_handled_it(system: System) -> None:
    calls, loaded, real = [], [], Dispatcher.loaded
    app = app_of(lambda event, ctx: calls.append((event.session, event.seq)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Dispatcher, "loaded", lambda self, one, *more: loaded.append(one.session) or real(self, one, *more))
        for session in ("s1", "s2"):  # The second worker reads the first one's messages again, from the last checkpoint.
            async with system.working(app, limits=tuned(checkpoint_ms=3_600_000)):
                await asyncio.sleep(1)
                await handled(system, app, b"", session=session)
    assert (calls, loaded) == ([("s1", 1), ("s2", 1)], ["s1"])


@pytest.mark.part("programs")
@in_system
async def test_a_worker_catches_up_on_thousands_of_uncached_sessions_in_a_few_requests(system: System) -> None:
    sessions, reads, read = [f"s{k}" for k in range(2_000)], [], PartitionAccess.read
    app = app_of(lambda event, ctx: ctx.state.update(count=ctx.state.get("count", 0) + 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionAccess, "read", lambda self, spans: reads.append(spans) or read(self, spans))
        for _ in range(2):
            await asyncio.gather(*(system.client.post(session, b"") for session in sessions))
            async with system.working(app):
                await asyncio.sleep(2)
    assert len(reads) < len(sessions) / 20
    assert (await group_status.status(system.client, "g"))["behind"]["messages"] == 0
    assert await app.state(system.client, sessions[-1]) == {"count": 2}


@in_system
async def test_an_idle_group_writes_nothing(system: System) -> None:
    async with system.working(app := app_of()):
        await handled(system, app, b"")
        await asyncio.sleep(3)
        before = await PartitionAccess(parts_of(system.client), 0).committed()
        await asyncio.sleep(12)
        assert await PartitionAccess(parts_of(system.client), 0).committed() <= before + 2, "except for a periodic checkpoint"


@in_system
async def test_misuse_of_app_raises(system: System) -> None:
    for wrong in (
        lambda: App("a/b"), lambda: App("g", begin="last"), lambda: App("g").on(note), lambda: App("g").start(),
        lambda: app_of(state=datetime.date), lambda: app_of().start(num_gpus=1), lambda: app_of().start(-1),
        lambda: app_of(lambda event, ctx: (yield)),
    ):  # fmt: skip
        with pytest.raises(UsageError):
            wrong()
    ack = await system.client.send("s", b"")
    with pytest.raises(InvalidRange, match="an ack of session 's'"):
        await app_of().state(system.client, "s2", after=ack)
    with pytest.raises(Unavailable, match="is a worker running"):
        await app_of().state(system.client, "s", after=ack, timeout_s=1)


# ---------------------------------------------------------------------- the context


@in_system
async def test_stored_steps_and_handled_events_do_not_run_again_after_the_worker_is_killed(system: System) -> None:
    paid, calls, is_paid = [], [], asyncio.Event()

    async def pay(event: Event, ctx: Context) -> None:
        calls.append(event.seq)
        note(event, ctx)
        if event.body == b"pay":
            ctx.state["receipt"] = await ctx.once("pay", lambda key: paid.append(key) or len(paid), ctx.key)
            if not is_paid.is_set():
                is_paid.set()
                await asyncio.Future()

    async with system.working(app := app_of(pay)) as worker:
        await asyncio.gather(*(system.client.post("s", body) for body in (b"before", b"pay")))
        await is_paid.wait()
        worker.cancel()
    async with system.working(app):
        assert await handled(system, app, b"after") == {"seen": [1, 2, 3], "receipt": 1}
    assert (paid, calls, await system.bodies("out")) == (["g/s/2"], [1, 2, 2, 3], [b"before", b"pay", b"after"])


@in_system
async def test_a_superseded_worker_starts_no_step(system: System) -> None:
    paid, waits_s = [], [0, 1]

    async def pay(event: Event, ctx: Context) -> None:
        await asyncio.sleep(waits_s.pop())
        await ctx.once("pay", paid.append, ctx.key)

    async with system.working(app := app_of(pay)), system.working(app, is_rival=True):
        await handled(system, app, b"")
    assert (paid, waits_s) == (["g/s/1"], [])


@in_system
async def test_steps_run_concurrently_and_only_the_failed_one_is_repeated(system: System) -> None:
    done = []

    async def tool(name: str) -> str:
        done.append(name)
        await asyncio.sleep(0.2 if name == "c" else 0.1)
        assert name != "c" or done.count("c") == 2
        return name.upper()

    async def use(event: Event, ctx: Context) -> None:
        ctx.state["said"] = await asyncio.gather(*(ctx.once(name, tool, name) for name in "abc"))

    async with system.working(app := app_of(use)):
        assert await handled(system, app, b"") == {"said": [*"ABC"]}
    assert sorted(done) == [*"abcc"]


@in_system
async def test_the_ctx_newer_property_ignores_messages_sent_by_the_handler_itself(system: System) -> None:
    async def turn(event: Event, ctx: Context) -> None:
        if not (event.own or ctx.newer):
            talk = await ctx.history(last=2)
            await asyncio.sleep(1)
            ctx.send(event.session, b"+".join(one.body for one in talk))

    async with system.working(app_of(turn)):
        for body in (b"a", b"b", b"c"):
            await system.client.send("s", body)
            await asyncio.sleep(0.2)
        await asyncio.sleep(3)
    assert await system.bodies("s") == [b"a", b"b", b"c", b"a", b"b+c"]


@pytest.mark.part("programs")
@in_system
async def test_timers_that_were_not_cancelled_fire_once_on_time_after_a_restart(system: System) -> None:
    rung = []

    def remind(event: Event, ctx: Context) -> None:
        if event.timer:
            rung.append((event.timer, event.body, round(now() - began)))
        elif event.seq == 1:
            for name in ("kept", "moved", "cancelled"):
                ctx.later(3, name=name, body=b"x")
        else:
            ctx.later(minutes=0.1, name="moved")
            assert [ctx.cancel("cancelled"), ctx.cancel("cancelled")] == [True, False]

    async with system.working(app := app_of(remind)):
        began = now()
        await handled(system, app, b"", b"")
        await asyncio.sleep(2)
    async with system.working(app):
        await asyncio.sleep(8)
    assert rung == [("kept", b"x", 3), ("moved", b"", 6)]


# ---------------------------------------------------------------------- failures and operator commands


@pytest.mark.part("programs")
@in_system
async def test_a_message_that_always_fails_parks_only_its_session_until_it_is_skipped(system: System) -> None:
    calls = []
    async with system.working(app := app_of(lambda event, ctx: calls.append(event.body) or note(event, ctx))):
        with pytest.raises(SessionParked, match="it is poison"):
            await handled(system, app, b"a", b"poison", b"b")
        assert calls == [b"a", *[b"poison"] * 3]
        await handled(system, app, b"other", session="s2")
        await asyncio.sleep(2)
    status = await group_status.status(system.client, "g")
    [parked] = status["parked"]
    assert (parked["session"], parked["seq"], parked["waiting"], status["behind"]["messages"]) == ("s", 2, 2, 2)
    assert "in note\n" in parked["reason"]
    assert [await operator_commands.order(system.client, "g", "s", "skip") for _ in range(2)] == [True, False]
    async with system.working(app):
        assert await app.state(system.client, "s", after=3) == {"seen": [1, 3]}
    assert await system.bodies("out") == [b"a", b"other", b"b"]


async def step(work: Any, event: Event, ctx: Context) -> None:
    await ctx.once("x", work, ctx)


async def cancelled(event: Event, ctx: Context) -> None:
    raise asyncio.CancelledError


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(
    ("function", "state", "reason"),
    [
        (lambda event, ctx: ctx.state.update(x=object()), dict, "the state cannot be kept"),
        (lambda event, ctx: ctx.state.update({object(): 3}), dict, "the state cannot be kept"),
        (lambda event, ctx: setattr(ctx.state, "size", -1), Cart, "the state cannot be kept"),
        (lambda event, ctx: ctx.state.update(x=bytes(65 << 20)), dict, "but the limit is 64 MiB"),
        (lambda event, ctx: [ctx.send("out", b"") for _ in range(5_000)], dict, "5,000 sends"),
        (lambda event, ctx: ctx.send("out", "text"), dict, "call body.encode()"),
        (lambda event, ctx: ctx.once("x", print), dict, "async def"),
        (lambda event, ctx: sys.exit(3), dict, "SystemExit: 3"),
        (cancelled, dict, "CancelledError"),
        (partial(step, lambda ctx: next(iter(()))), dict, "StopIteration"),
        (partial(step, lambda ctx: ctx.send("out", b"")), dict, "call it after `await ctx.once`"),
    ],
)
@in_system
async def test_a_session_parked_by_a_handler_bug_continues_after_a_fix_and_retry(
    system: System, function: Any, state: type, reason: str
) -> None:
    async with system.working(app := app_of(function, state=state), limits=tuned(call_tries_max=1)):
        with pytest.raises(SessionParked):
            await handled(system, app, b"")
    assert reason in (await group_status.status(system.client, "g"))["parked"][0]["reason"]
    async with system.working(app := app_of()):
        await operator_commands.order(system.client, "g", "s", "retry")
        assert await app.state(system.client, "s", after=1) == {"seen": [1]}


@pytest.mark.part("programs")
@in_system
async def test_messages_trimmed_before_they_were_handled_park_the_session(system: System) -> None:
    async with system.working(app := app_of()):
        await handled(system, app, b"")
    await asyncio.gather(*(system.client.post("s", b"") for _ in range(6)))
    await system.client.trim("s", before=7)
    async with system.working(app, limits=Limits(page_messages_max=2)):
        with pytest.raises(SessionParked, match="messages 2 to 6 were trimmed"):
            await app.state(system.client, "s", after=7)
        await operator_commands.order(system.client, "g", "s", "skip")
        assert await app.state(system.client, "s", after=7) == {"seen": [1, 7]}


@in_system
async def test_a_trim_parks_a_session_once_even_if_the_feed_has_reached_only_a_part_of_it(system: System) -> None:
    async with system.working(app := app_of()):
        await handled(system, app, b"")
    for _ in range(20):
        await system.client.send("s", b"")
    await system.client.trim("s", before=21)
    read_frames, may_read = PartitionAccess.frames, asyncio.Event()
    may_read.set()

    async def frames(*arguments: Any) -> Any:
        """Stop reading the missed frames after the first trimmed message."""
        await may_read.wait()
        upto, runs = await read_frames(*arguments)
        if any(run[1] == "s" and run[4] == 2 for run in runs):
            may_read.clear()
        return upto, runs

    with mock.patch.object(PartitionAccess, "frames", frames):
        async with system.working(app):
            with pytest.raises(SessionParked, match="messages 2 to 20 were trimmed"):
                await app.state(system.client, "s", after=21)
            may_read.set()
            await operator_commands.order(system.client, "g", "s", "skip")
            assert await app.state(system.client, "s", after=21) == {"seen": [1, 21]}


@in_system
async def test_a_send_whose_number_is_already_taken_parks_its_session(system: System) -> None:
    await parts_of(system.client).writes.write("out", "@g/s", 1, b"of another past", f"{1 << 62:032x}")
    async with system.working(app := app_of()):
        await handled(system, app, b"a")
        with pytest.raises(SessionParked, match="'out' refuses"):
            await handled(system, app, b"b")
        await operator_commands.order(system.client, "g", "s", "skip")
        await app.state(system.client, "s", after=2)
    assert await system.bodies("out") == [b"of another past", b"b"]


@pytest.mark.part("programs")
@in_system
async def test_a_session_in_an_endless_send_loop_can_be_paused_and_resumed(system: System) -> None:
    async with system.working(app := app_of(lambda event, ctx: ctx.send("s", b""))):
        await handled(system, app, b"")
        assert await operator_commands.order(system.client, "g", "s", "pause")
        await asyncio.sleep(1)
        [paused] = (await group_status.status(system.client, "g"))["parked"]
        assert (paused["paused"], paused["waiting"]) == (True, 1)
        head = len(await system.bodies("s"))
        assert await operator_commands.order(system.client, "g", "s", "resume")
        await app.state(system.client, "s", after=head + 3)


@pytest.mark.part("programs")
@in_system
async def test_a_slow_session_delays_worker_shutdown_but_not_other_sessions(system: System) -> None:
    async def slow(event: Event, ctx: Context) -> None:
        await asyncio.sleep(int(event.body))
        note(event, ctx)

    async with system.working(app := app_of(slow)) as worker:
        await system.client.send("s", b"4")
        began = now()
        for k in range(8):
            await handled(system, app, b"0", session=f"s{k}")
        assert now() - began < 0.1
        assert await stop_workers(system.known, "g") == ["w0"]
        await worker
    assert await app.state(system.client, "s") == {"seen": [1]}


@pytest.mark.part("programs")
@in_system
async def test_the_shares_of_a_killed_worker_move_to_another_worker_immediately(system: System) -> None:
    async with system.working(app := app_of(), 0, 2) as first, system.working(app, 1, 2):
        await asyncio.sleep(1)
        assert sorted((await group_status.status(system.client, "g"))["workers"].values()) == [[0], [1]]
        first.cancel()
        began = now()
        await asyncio.gather(*(handled(system, app, b"", session=f"s{k}") for k in range(8)))
        assert now() - began < 0.05


@pytest.mark.part("programs")
@in_system
async def test_a_removed_group_starts_from_scratch(system: System) -> None:
    async with system.working(app := app_of()):
        await handled(system, app, b"a")
        with pytest.raises(UsageError, match="handlers stop g"):
            await operator_commands.remove(system.client, "g")
    assert await operator_commands.groups(system.client) == ["g"]
    assert await operator_commands.remove(system.client, "g") == 1
    assert (await operator_commands.groups(system.client), await app.state(system.client, "s")) == ([], {})
    async with system.working(app := app_of(begin="first")):
        assert await handled(system, app, b"b") == {"seen": [1, 2]}
    assert await system.bodies("out") == [b"a", b"a", b"b"]


@pytest.mark.part("programs")
@in_system
async def test_a_worker_stopped_during_a_slow_call_releases_its_partitions_immediately(system: System) -> None:
    async def slow(event: Event, ctx: Context) -> None:
        await asyncio.sleep(int(event.body))

    async def others() -> float:
        began = now()
        await asyncio.gather(*(handled(system, app, b"0", session=f"s{k}") for k in range(8)))
        return now() - began

    place = partition_of("s", PARTITIONS)
    async with system.working(app := app_of(slow), 1 - place, 2):
        async with system.working(app, place, 2):
            await system.client.send("s", b"5")
            await asyncio.sleep(1)
            waited_s = asyncio.create_task(others())
        assert await waited_s < 0.1


@in_system
async def test_an_operator_can_skip_the_first_message_of_a_session_without_a_commit(system: System) -> None:
    await begin_group(system.client, (app := app_of()).group, print)
    await system.client.send("s", b"deadly")
    assert (await group_status.status(system.client, "g"))["behind"]["sessions"] == 1
    assert [await operator_commands.order(system.client, "g", "s", what) for what in ("pause", "skip")] == [True, True]
    async with system.working(app):
        assert await handled(system, app, b"") == {"seen": [2]}


def test_pydantic_secrets_and_aliased_fields_survive_saving_the_state() -> None:
    class Account(pydantic.BaseModel):
        token: pydantic.SecretStr
        count: int = pydantic.Field(0, serialization_alias="n", validation_alias="number")

    _, kept = StateCodec(Account).save(Account(token="abc", number=5))
    assert (kept.token.get_secret_value(), kept.count) == ("abc", 5)
