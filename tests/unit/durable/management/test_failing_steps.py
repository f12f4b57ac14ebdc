"""A step that its own policy retries is reported, and an operator can end its delay. Real workers on a virtual clock."""

import asyncio
import math
from collections import Counter
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue.cli.commands.handlers_text import print_groups
from trilogue.cli.commands.timeline_text import timeline_lines
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import partition_for
from trilogue.cluster import App, Context, RetryPolicy
from trilogue.cluster.health.groups import stuck_sessions
from trilogue.cluster.metrics.definitions import OF_GROUPS
from trilogue.commits.commit import Claim, HandlerCommit, pack, unpack
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.commits.long_calls import FailingStep, FailingSteps, failing_steps_of
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past
from trilogue.durable.workers.failure_reports import LISTED_BYTES_MAX, LISTED_STEPS_MAX
from trilogue.gateway.console.system_view import _troubled

app = App("g")
ERROR = "ConnectionError: the token has expired"
runs = Counter()
broken = set()


@pytest.fixture(autouse=True)
def _outage():
    runs.clear()
    broken.update(("book", "inner"))


def every(seconds, **more):
    return RetryPolicy(**{"attempts": None, "first_delay_s": seconds, "backoff": 1, "jitter": 0} | more)


async def work(name, seconds=0):
    runs[name] += 1
    await asyncio.sleep(seconds)
    if name in broken:
        raise ConnectionError("the token has expired")


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


ODD_ERRORS = {
    "huge": (ValueError("start" + "😀" * 1_000_000), "ValueError: start😀"),
    "unprintable": (Unprintable(), "Unprintable"),
    "not Unicode": (ValueError("\ud800\x1b[2J"), "ValueError: ?\x1b[2J"),
}


async def shipping(ctx, delay_s):
    runs["method"] += 1
    await ctx.once("pay", work, "pay")
    await asyncio.gather(ctx.once("pack", work, "pack", 60), ctx.once("book", work, "book", retry=every(delay_s)))


@app.on("plain/*")
async def plain(event, ctx):
    await shipping(ctx, 1_000)


@app.actor
@dataclass
class Order:
    async def ship(self, ctx: Context, delay_s: float = 1_000) -> None:
        await shipping(ctx, delay_s)

    async def ship_after_failures(self, ctx: Context) -> None:
        if ctx.attempt < 7:
            raise OSError("not yet")
        await shipping(ctx, 1_000)

    async def book(self, ctx: Context, delay_s: float, attempts: int | None = None) -> None:
        try:
            await ctx.once("book", work, "book", retry=every(delay_s, attempts=attempts))
        except ConnectionError:
            await asyncio.sleep(1_000)

    async def book_beside_a_wait(self, ctx: Context) -> None:
        await asyncio.gather(ctx.receive("go"), ctx.once("book", work, "book", retry=every(1_000)))

    async def many(self, ctx: Context) -> None:
        await asyncio.gather(*(ctx.once(f"book {k}", work, "book", retry=every(1_000)) for k in range(50)))

    async def nested(self, ctx: Context) -> None:
        async def outer():
            runs["outer"] += 1
            await ctx.once("inner", work, "inner", retry=every(1_000))

        await ctx.once("outer", outer, retry=every(1))

    async def slow(self, ctx: Context) -> None:
        await ctx.once("slow", asyncio.sleep, 1_000, retry=every(1, timeout_s=30))

    async def fail_and_hang(self, ctx: Context) -> None:
        await ctx.once("book", lambda: work("book", 1_000 * runs["book"]), retry=every(2))

    async def odd(self, ctx: Context, kind: str) -> None:
        async def fail():
            raise ODD_ERRORS[kind][0]

        await asyncio.gather(*(ctx.once(f"{k}" + "😀" * 200, fail, retry=every(1_000)) for k in range(3)))

    async def parent(self, ctx: Context) -> None:
        child = ctx.actor(Order, "child")
        await asyncio.gather(child.book(1_000), child.book.options(timeout_s=None)(1_000), child.ping())

    def ping(self) -> None:
        pass


def order(system):
    return system.client.actor(Order, "1")


async def status(system):
    return await group_status.status(system.client, "g")


async def failing_steps(system):
    return [step for one in (await status(system)).get("failing", ()) for step in one["steps"]]


async def until_failing(system):
    while True:
        if await failing_steps(system):
            return
        await asyncio.sleep(0.5)


async def statuses(system):
    return [one.status for one in await app.calls(system.client)]


async def retry(system, session="Order/1"):
    return await operator_commands.order(system.client, "g", session, "retry")


async def newest_commit(system):
    access, names = await partition_for(parts_of(system.client), "g", "Order/1")
    return await access.newest_commit(names, "Order/1")


@pytest.mark.part("programs")
@in_system
async def test_a_failing_step_is_shown_everywhere_and_is_not_hung(system, caplog, capsys):
    async with system.working(app):
        await order(system).ship.start(100)
        await asyncio.sleep(3)
        assert await statuses(system) == ["failing"]
        assert not [*stuck_sessions(await status(system))], "a brief retry is no problem for `doctor`"
        await asyncio.sleep(137)
        found = await status(system)
        [call] = await app.calls(system.client, status="failing")
        timeline = timeline_of(await read_past(parts_of(system.client), "g", "Order/1", None, 20), math.inf)
    [session] = found["failing"]
    [step] = session["steps"]
    assert (found["hung"], found["parked"], session["session"], session["seq"]) == ([], [], "Order/1", 1)
    assert (step["name"], step["attempts"], step["error"], round(step["retry_in_s"])) == ("book", 2, ERROR, 60)
    assert [(one["kind"], one["sessions"]) for one in stuck_sessions(found)] == [("failing", ["Order/1"])]
    assert [(one["status"], one["reason"]) for one in _troubled(found)] == [("failing", ERROR)]
    metrics = {one.name: one.value(found) for one in OF_GROUPS}
    assert [metrics[f"handler_{kind}_sessions"] for kind in ("parked", "retrying", "hung")] == [1, 1, 0]
    [entry] = timeline["entries"]
    assert (entry["status"], entry["error"]["type"]) == ("failing", "ConnectionError")
    assert [(one["name"], one["status"]) for one in entry["steps"]][-2:] == [("pack", "succeeded"), ("book", "failing")]
    assert entry["retry_ms"] == entry["steps"][-1]["retry_ms"] == pytest.approx(1000 * call.due.timestamp(), abs=1)
    assert "step book failing after attempt 2, the next at" in "\n".join(timeline_lines(timeline, ()))
    print_groups([found], ())
    assert "step 'book' has failed in attempt 2; the next is in" in capsys.readouterr().out
    assert "@g/Order/1 has failed in attempt 2 of step 'book', and tries again in 100.0 s" in caplog.text
    assert all(text in caplog.messages[-1] for text in ("in work", ERROR))


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("kind", ["actor", "scheduled", "retried method", "plain"])
@in_system
async def test_retry_ends_the_delay_and_repeats_nothing_else(system, kind):
    session = "plain/1" if kind == "plain" else "Order/1"
    async with system.working(app):
        if kind == "plain":
            await system.client.send(session, b"")
        elif kind == "scheduled":
            await order(system).ship.schedule(after=1)()
        else:
            await (order(system).ship if kind == "actor" else order(system).ship_after_failures).send()
        await until_failing(system)
        for count in (2, 3):
            assert await retry(system, session)
            await asyncio.sleep(2)
            assert runs["book"] == count
        broken.clear()
        assert all(await asyncio.gather(retry(system, session), retry(system, session)))
        await asyncio.sleep(2)
        assert not await failing_steps(system)
        await asyncio.sleep(60)
        assert not (await status(system))["behind"]["messages"]
        assert not await retry(system, session)
    assert runs == {"method": 1, "pay": 1, "pack": 1, "book": 4}


@pytest.mark.part("programs")
@in_system
async def test_a_signal_neither_ends_the_delay_nor_hides_the_step(system):
    async with system.working(app):
        handle = await order(system).book_beside_a_wait.start()
        await asyncio.sleep(30)
        assert await statuses(system) == ["failing"]
        await retry(system)
        await asyncio.sleep(0.5)
        await handle.signal("go")
        await asyncio.sleep(30)
        assert [one["attempts"] for one in await failing_steps(system)] == [runs["book"]] == [2]
        await handle.cancel(running=True)
        await asyncio.sleep(2)
        assert await statuses(system) == []


@pytest.mark.part("programs")
@in_system
async def test_many_failing_steps_are_counted_and_all_retried(system, caplog):
    async with system.working(app):
        await order(system).many.start()
        await asyncio.sleep(3)
        [session] = (await status(system))["failing"]
        assert (len(session["steps"]), session["steps_more"]) == (LISTED_STEPS_MAX, 50 - LISTED_STEPS_MAX)
        await retry(system)
        await asyncio.sleep(2)
    assert runs["book"] == 100
    assert caplog.text.count("has failed in attempt") == 20


@pytest.mark.part("programs")
@in_system
async def test_a_nested_step_is_retried_without_its_outer_step(system):
    async with system.working(app):
        handle = await order(system).nested.start()
        await asyncio.sleep(30)
        assert [one["name"] for one in await failing_steps(system)] == ["inner"]
        broken.clear()
        await retry(system)
        await handle.result()
    assert runs == {"outer": 1, "inner": 2}


@pytest.mark.part("programs")
@in_system
async def test_a_step_that_keeps_timing_out_is_failing_during_its_runs(system):
    async with system.working(app):
        await order(system).slow.start()
        await asyncio.sleep(33)
        for _ in range(10):
            assert await statuses(system) == ["failing"]
            assert [one["error"] for one in await failing_steps(system)] == ["TimeoutError: the attempt took longer than 30 s"]
            await asyncio.sleep(7)


@pytest.mark.part("programs")
@in_system
async def test_a_run_that_never_ends_is_hung_although_an_earlier_one_has_failed(system):
    async with system.working(app):
        await order(system).fail_and_hang.start()
        await until_failing(system)
        await asyncio.sleep(30)
        found = await status(system)
        assert (await statuses(system), len(found["hung"]), found.get("failing")) == (["hung"], 1, None)


@pytest.mark.part("programs")
@in_system
async def test_a_step_that_has_failed_for_good_is_no_longer_listed(system):
    async with system.working(app):
        await order(system).book.start(3, 2)
        await asyncio.sleep(2)
        assert await statuses(system) == ["failing"]
        await asyncio.sleep(6)
        assert await statuses(system) == ["running"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("kind", ODD_ERRORS)
@in_system
async def test_any_error_is_reported_within_bounds(system, caplog, capsys, kind):
    async with system.working(app):
        await order(system).odd.start(kind)
        await asyncio.sleep(3)
        found, (_, commit) = await status(system), await newest_commit(system)
    assert found["failing"][0]["steps"][0]["error"].startswith(ODD_ERRORS[kind][1])
    assert len(pack(commit.claim.failing)) <= LISTED_BYTES_MAX + 10
    assert ODD_ERRORS[kind][1].partition("\x1b")[0] in caplog.messages[-1]
    assert len(caplog.text) < 15_000
    print_groups([found], ())
    assert "\x1b[2J" not in capsys.readouterr().out + caplog.messages[-1]


@pytest.mark.part("programs")
@in_system
async def test_rapid_retries_write_few_commits_and_log_lines(system, caplog):
    async with system.working(app):
        await order(system).book.start(0.001)
        await asyncio.sleep(12)
        number, _ = await newest_commit(system)
        [step] = await failing_steps(system)
    assert step["attempts"] > 2_000
    assert number <= 5
    assert caplog.text.count("has failed in attempt") <= 15


@pytest.mark.part("programs")
@in_system
async def test_a_step_that_recovers_at_once_costs_no_commit(system):
    async with system.working(app):
        handle = await order(system).book.start(0.3)
        await asyncio.sleep(0.2)
        broken.clear()
        await handle.result()
        await asyncio.sleep(10)
        number, _ = await newest_commit(system)
    assert (runs["book"], number) == (2, 3)  # The claim, the step's result, and the call's end.


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "deployed"])
@in_system
async def test_the_next_worker_runs_the_step_at_once_and_reports_it_anew(system, is_killed):
    async with system.working(app) as worker:
        await order(system).book.start(1_000)
        await asyncio.sleep(3)
        await retry(system)
        await asyncio.sleep(10)
        if is_killed:
            worker.cancel()
    await asyncio.sleep(15)
    assert (await statuses(system), await failing_steps(system)) == (["waiting"], [])
    async with system.working(app):
        await asyncio.sleep(15)
        assert ([one["attempts"] for one in await failing_steps(system)], runs["book"]) == ([1], 3)


@pytest.mark.part("programs")
@in_system
async def test_calls_do_not_time_out_on_or_behind_a_failing_step(system):
    async with system.working(app):
        handle = await order(system).parent.start()
        await asyncio.sleep(180)
        assert [one.id for one in await app.calls(system.client, status="failing")] == ["child"]
        broken.clear()
        await retry(system, "Order/child")
        await handle.result()


def test_a_claim_stores_failing_steps_only_if_it_has_any():
    claim = Claim("worker", b"token", 1, 0)
    failing = FailingSteps([FailingStep("book", 2, "OSError", "", 1, 2, 3)])
    plain, listing = (HandlerCommit(0, claim=one) for one in (claim, claim._replace(failing=failing)))
    for commit in plain, plain._replace(sends=[("s", 2, 1, [b""])]):
        assert ["worker", b"token", 1, 0, False, 0] in unpack(pack_commit(commit))
    assert failing_steps_of(commit_of(pack_commit(listing)).claim.failing) == failing
    assert failing_steps_of([[[*failing.steps[0], "later"]], 0, 0, "later"]) == failing
    assert plain._replace(cancelled={2: 2}).only_amends(listing), "release 0.6.0 drops the list when it amends"
