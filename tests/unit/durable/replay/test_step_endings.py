"""A step ends with its attempt: a queued one never begins, a running one is cancelled, and two runs never overlap."""

import asyncio
import contextlib
import math
import threading
from concurrent.futures import InterpreterPoolExecutor
from dataclasses import dataclass
from functools import partial

import pytest

from bounded_system import system_with
from local_system.waiting import eventually
from trilogue import App, Context, RetryPolicy, TerminalError, retried
from trilogue.client import CallFailed, UsageError
from trilogue.client.sync import with_client
from trilogue.durable.management.operator_commands import order
from trilogue.durable.workers.calls.step_work import StepWork
from trilogue.testing import TestSystem

DEADLINE_S = 60
AT_ONCE = RetryPolicy(attempts=2, first_delay_s=0.001)
THREADS = 256

app = App("endings")
service = app.limit("service", concurrency=1)
ran, tasks = [], []
EVENTS = has_begun, may_end, has_ended = [threading.Event() for _ in range(3)]
pytestmark = [
    pytest.mark.filterwarnings("ignore:.*(has blocked its worker|cannot run again)"),
    pytest.mark.real_clock,
]


async def hang():
    """Only the first run hangs. Its clean-up takes longer than the delay of a retry."""
    ran.append("begin")
    try:
        if not has_begun.is_set():
            has_begun.set()
            await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.05)
        ran.append("end")
        has_ended.set()


def block():
    ran.append("begin")
    has_begun.set()
    may_end.wait(DEADLINE_S)
    ran.append("end")


async def stubborn():
    with contextlib.suppress(asyncio.CancelledError):
        await hang()
    try:
        await asyncio.Event().wait()
    finally:
        may_end.set()


async def note(word):
    ran.append(word)


async def fail(ctx):
    await asyncio.to_thread(has_begun.wait, DEADLINE_S)
    if ctx.attempt == 1:
        raise ConnectionError


async def in_limit(_=None):
    async with service():
        ran.append("queued work")


def in_limit_of_thread(_):
    with service():
        ran.append("queued work")


async def late_in_limit(has_failed):
    await has_failed.wait()
    await in_limit()


async def partly(_):
    with contextlib.suppress(asyncio.CancelledError):
        await in_limit()
        return "whole"
    return "partial"


async def flaky():
    has_begun.set()
    ran.append("try")
    raise OSError


async def hold_limit(has_failed):
    """Free the limit while the failed attempt waits for its last steps."""
    async with service():
        ran.append("held")
        has_begun.set()
        await has_failed.wait()
    await asyncio.sleep(0.05)


QUEUED = {"async": in_limit, "plain": in_limit_of_thread, "late": late_in_limit, "partly": partly}
RUNNING = {"async": hang, "plain": block, "stubborn": stubborn}


@app.actor
@dataclass
class Job:
    @retried(RetryPolicy(attempts=1, timeout_s=2))
    async def fail_once(self, ctx: Context, step: str) -> None:
        await asyncio.gather(ctx.once("work", RUNNING[step]), fail(ctx))

    @retried(RetryPolicy(attempts=1))
    async def fail_beside_thread(self, ctx: Context) -> None:
        async def fail_first():
            await asyncio.to_thread(has_begun.wait, DEADLINE_S)
            if not may_end.is_set():
                raise ConnectionError

        try:
            await asyncio.gather(ctx.once("work", block), fail_first())
        finally:
            may_end.set()

    @retried(RetryPolicy(attempts=2, first_delay_s=0.001, timeout_s=2))
    async def fail_and_retry(self, ctx: Context, step: str) -> None:
        await asyncio.gather(ctx.once("work", RUNNING[step]), fail(ctx))

    @retried(RetryPolicy(attempts=2, first_delay_s=0.001, timeout_s=30))
    async def time_out(self, ctx: Context) -> None:
        task = asyncio.ensure_future(ctx.once("work", hang))
        await asyncio.to_thread(has_begun.wait, DEADLINE_S)
        await (asyncio.sleep(3600) if ctx.attempt == 1 else task)

    @retried(AT_ONCE)
    async def fail_beside_long_step(self, ctx: Context) -> None:
        async def charge():
            has_begun.set()
            await asyncio.sleep(3600)
            ran.append("charged")

        await asyncio.gather(ctx.once("work", charge), fail(ctx))

    @retried(RetryPolicy(attempts=1, timeout_s=2))
    async def leave(self, ctx: Context) -> None:
        tasks.append(asyncio.ensure_future(ctx.once("work", hang)))
        await asyncio.to_thread(has_begun.wait, DEADLINE_S)

    async def retry_thread(self, ctx: Context, timeout_s: float) -> None:
        await ctx.once("work", block, retry=RetryPolicy(attempts=2, first_delay_s=0.001, timeout_s=timeout_s))

    @retried(AT_ONCE)
    async def queue(self, ctx: Context, step: str) -> str | None:
        async def queue_behind():
            await asyncio.to_thread(has_begun.wait, DEADLINE_S)
            return await asyncio.gather(ctx.once("work", QUEUED[step], has_failed), ctx.once("fail", fail, ctx))

        has_failed = asyncio.Event()
        if ctx.attempt == 2:
            ran.append("retry")
            has_failed.set()
        try:
            return (await asyncio.gather(ctx.once("hold", hold_limit, has_failed), queue_behind()))[1][0]
        finally:
            has_failed.set()

    @retried(AT_ONCE)
    async def retry_beside(self, ctx: Context) -> None:
        if ctx.attempt == 1:
            await asyncio.gather(ctx.once("work", flaky, retry=RetryPolicy(attempts=9, first_delay_s=1)), fail(ctx))

    @retried(RetryPolicy(attempts=1))
    async def crowd(self, ctx: Context) -> None:
        steps = [ctx.once(f"work {k}", block) for k in range(THREADS + 9)]
        try:
            await asyncio.gather(*steps, ctx.once("fail", fail, ctx))
        finally:
            may_end.set()

    @retried(RetryPolicy(attempts=2, first_delay_s=0))
    async def compensate(self, ctx: Context) -> None:
        try:
            await asyncio.gather(ctx.once("work", block), fail(ctx))
            await ctx.receive("never")
        except ConnectionError:
            has_ended.set()
            raise
        except asyncio.CancelledError:
            await ctx.once("undo", note, "undo")
            raise

    async def spawn(self, ctx: Context) -> None:
        async def ask():
            try:
                await ctx.once("work", note, "leftover")
            except BaseException:
                ran.append("refused")

        tasks.append(asyncio.create_task(ask()))

    async def pause(self) -> None:
        await asyncio.sleep(0.05)

    def occupy(self) -> None:
        may_end.wait(DEADLINE_S)


@app.actor(concurrency=1)
@dataclass
class Capped:
    @retried(RetryPolicy(attempts=1))
    async def lose_permit(self, ctx: Context) -> None:
        async def ask():
            await asyncio.to_thread(has_begun.wait, DEADLINE_S)
            tasks.append(asyncio.ensure_future(ctx.once("work", note, "work")))
            await asyncio.sleep(0.05)
            raise ConnectionError

        try:
            await asyncio.gather(ctx.actor(Capped, "b").hold(), ask())
        finally:
            may_end.set()

    async def hold(self) -> None:
        has_begun.set()
        await asyncio.to_thread(may_end.wait, DEADLINE_S)


@app.actor(retry=RetryPolicy(timeout_s=2))
@dataclass
class TimedJob:
    async def leave(self, ctx: Context) -> None:
        tasks.append(asyncio.ensure_future(ctx.once("work", hang)))
        await asyncio.to_thread(has_begun.wait, DEADLINE_S)
        raise TerminalError("refused")


@app.on("timed/*", retry=RetryPolicy(attempts=2, first_delay_s=0.001, timeout_s=2))
async def timed(event, ctx):
    if event.timer:
        await ctx.once("work", block)
        await ctx.once("after", note, f"attempt {ctx.attempt}")
    else:
        ctx.later(1, name="soon")


@pytest.fixture
def system(bounds):
    ran.clear()
    tasks.clear()
    for event in EVENTS:
        event.clear()
    with system_with(bounds, app, replays=False) as system:  # The methods differ between their attempts on purpose.
        yield system
        may_end.set()


@pytest.fixture
def job(system):
    return system.client.actor(Job, "a")


@pytest.fixture
def threads_end_when_awaited(monkeypatch):
    """A thread ends once something waits for it, or else once a second one has begun."""
    join = StepWork._join
    monkeypatch.setattr(StepWork, "_join", lambda *arguments: may_end.set() or join(*arguments))
    monkeypatch.setattr(may_end, "wait", lambda _, wait=may_end.wait: may_end.set() if len(ran) > 1 else wait(DEADLINE_S))


def result_of(system, handle):
    while not handle.done():
        system.advance(1)
    return handle.result()


def test_a_resumed_call_does_not_repeat_a_step_that_was_running_when_it_failed(job):
    handle = job.fail_beside_thread.start()
    with pytest.raises(ConnectionError):
        handle.result()
    handle.resume().result()
    assert ran == ["begin", "end"]


@pytest.mark.part("programs")
def test_a_call_that_fails_cancels_its_running_step_after_its_timeout(job):
    with pytest.raises(ConnectionError):
        job.fail_once("async")
    assert has_ended.is_set()


def test_without_a_timeout_the_step_may_take_any_time_and_does_not_run_again(system, job):
    result_of(system, job.fail_beside_long_step.start())
    assert ran == ["charged"]


def test_a_call_that_returns_beside_its_running_step_fails_after_that_step(job):
    with pytest.raises(UsageError, match="still running"):
        job.leave()
    assert has_ended.is_set()


@pytest.mark.sampled("programs", every=2)
@pytest.mark.usefixtures("threads_end_when_awaited")
@pytest.mark.parametrize(("step", "runs"), [("async", 2), ("plain", 1)])
def test_a_retry_runs_a_cancelled_step_only_after_its_end_and_if_it_has_no_result(system, job, step, runs):
    result_of(system, job.fail_and_retry.start(step))
    assert ran == ["begin", "end"] * runs


def test_so_does_the_retry_after_a_timeout_that_has_not_reached_the_step(system, job):
    result_of(system, job.time_out.start())
    assert ran == ["begin", "end"] * 2


@pytest.mark.usefixtures("threads_end_when_awaited")
def test_a_step_s_own_retry_takes_the_late_result_of_its_thread(job):
    job.retry_thread(0.2)
    assert ran == ["begin", "end"]


@pytest.mark.part("programs")
@pytest.mark.usefixtures("threads_end_when_awaited")
def test_so_does_the_retry_of_a_timer_whose_attempt_has_timed_out(system):
    system.client.send("timed/a", b"")
    system.advance(60)
    assert ran == ["begin", "end", "attempt 2"]


@pytest.mark.usefixtures("threads_end_when_awaited")
def test_a_compensation_waits_for_the_thread_of_a_failed_attempt(job):
    handle = job.compensate.start()
    assert has_ended.wait(DEADLINE_S)
    assert handle.cancel(running=True)
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    assert ran == ["begin", "end", "undo"]


@pytest.mark.bounds(earlier_run_warning_ms=10)
def test_a_step_waits_for_a_thread_that_it_has_left_in_this_worker_and_says_why(system, job, caplog):
    handle = job.retry_thread.start(DEADLINE_S)
    assert has_begun.wait(DEADLINE_S)
    for command in ("pause", "retry"):
        with_client(system.client, partial(order, group="endings", session="Job/a", what=command))
    eventually(lambda: "step 'work' of 'Job/a' cannot run again" in caplog.text, DEADLINE_S, "the warning")
    assert ran == ["begin"]
    may_end.set()
    handle.result()
    assert ran == ["begin", "end"] * 2


@pytest.mark.part("programs")
@pytest.mark.bounds(step_clean_up_ms=300)
def test_a_step_that_ignores_its_cancellation_gets_another(job):
    with pytest.raises(ConnectionError):
        job.fail_once("stubborn")
    assert may_end.wait(DEADLINE_S)


@pytest.mark.parametrize("step", QUEUED)
def test_a_step_that_waits_for_a_limit_begins_only_in_the_retry(system, job, step):
    assert result_of(system, job.queue.start(step)) == ("whole" if step == "partly" else None)
    assert ran == ["held", "retry", "queued work"]


def test_a_step_that_waits_for_its_own_retry_does_not_run_again(system, job):
    result_of(system, job.retry_beside.start())
    system.advance(600)
    assert ran == ["try"]


@pytest.mark.part("programs")
def test_a_step_that_waits_for_a_thread_never_begins(job):
    with pytest.raises(ConnectionError):
        job.crowd()
    assert ran.count("begin") == THREADS


def test_a_step_that_waits_for_its_permit_never_begins(system):
    with pytest.raises(ConnectionError):
        system.client.actor(Capped, "a").lose_permit()
    assert ran == []


def test_a_leftover_task_cannot_run_a_step_within_the_next_call(job):
    handles = [job.occupy.start(), job.pause.start(), job.spawn.start(), job.pause.start()]
    may_end.set()
    with pytest.raises(UsageError, match="still running"):
        handles.pop(2).result()
    for handle in handles:
        handle.result()
    assert "leftover" not in ran


def test_the_delay_before_a_steps_retry_takes_no_real_time():
    app, failures = App("patient"), [OSError("down")]

    async def work():
        if failures:
            raise failures.pop()

    @app.actor
    @dataclass
    class Mailer:
        async def send(self, ctx: Context) -> None:
            await ctx.once("send", work, retry=RetryPolicy(attempts=2, first_delay_s=60))

    with TestSystem(app) as system:
        handle = system.client.actor(Mailer, "1").send.start()
        system.advance(hours=1)
        assert handle.done()


@pytest.mark.part("programs")
def test_the_timeout_of_a_class_cancels_the_step_that_an_awaited_call_has_left_running(system):
    handle = system.client.actor(TimedJob, "a").leave.start()
    assert has_begun.wait(DEADLINE_S)
    system.advance(3)
    assert has_ended.wait(DEADLINE_S)
    with pytest.raises(CallFailed, match="refused"):
        handle.result()


def test_a_step_can_use_a_pool_of_interpreters():
    pools = App("pools")

    async def factorial(number):
        with InterpreterPoolExecutor(1) as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, math.factorial, number)

    @pools.actor
    @dataclass
    class Calculator:
        async def compute(self, ctx: Context) -> int:
            return await ctx.once("factorial", factorial, 5)

    with TestSystem(pools) as system:
        assert system.client.actor(Calculator, "1").compute() == 120
