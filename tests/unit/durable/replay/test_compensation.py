"""A stop lets a method undo whatever may have begun. Each test also runs without its fix, and must then fail."""

import asyncio
import contextlib
import threading
from dataclasses import dataclass, field

import pytest

from bounded_system import system_with
from source_patches import fails_without
from trilogue.client import CallFailed, TerminalError
from trilogue.cluster import App, Context, RetryPolicy, read_only, retried
from trilogue.durable.replay import once
from trilogue.durable.replay.attempt import Attempt, FailureRecords
from trilogue.durable.replay.stopping import Compensation, Stop
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.workers.calls.step_work import StepWork
from trilogue.durable.workers.rules import dispatcher
from trilogue.durable.workers.rules.failed_events import Failures

app = App("compensation")
ran = []
failures = []
threads = []
has_begun, may_continue, may_start = threading.Event(), threading.Event(), threading.Event()
pytestmark = [
    pytest.mark.bounds(stop_verdict_ms=0, call_sweep_ms=10),  # A call that pauses claims its session first.
    pytest.mark.filterwarnings("ignore:.*(has blocked its worker)"),
    pytest.mark.real_clock,
]


@app.resource
async def start_up():
    await asyncio.to_thread(may_start.wait, 60)


async def note(text):
    if failures and text.startswith("release"):
        raise failures.pop()
    ran.append(text)


async def hang(text):
    ran.append(text)
    has_begun.set()
    await asyncio.Event().wait()


async def doze(text):
    ran.append(text)
    await asyncio.sleep(3600)


def slow(text):
    has_begun.set()
    may_continue.wait(60)
    ran.append(text)


async def hold(ctx, what, pause_s=0):
    try:
        await ctx.once(f"reserve {what}", note, f"reserve {what}")
        await ctx.receive(what)
    except asyncio.CancelledError:
        if pause_s:
            await ctx.sleep("notice", pause_s)
        await ctx.once(f"release {what}", note, f"release {what}")
        raise


async def charge(ctx, pause_s=0.2):
    await asyncio.sleep(pause_s)
    try:
        await ctx.once("charge", hang, "charge")
    except asyncio.CancelledError:
        await ctx.once("look up", note, "look up")
        await ctx.once("refund", note, "refund")
        raise


@app.actor
@dataclass
class Trip:
    log: list[str] = field(default_factory=list)

    async def book(self, ctx: Context, how: str) -> None:
        branches = hold(ctx, "hotel"), hold(ctx, "flight", 60)
        if how == "wait":
            await asyncio.wait([*map(asyncio.create_task, branches)])
        elif how == "nested":
            await asyncio.gather(asyncio.wait([*map(asyncio.create_task, branches)]), ctx.receive("never"))
        else:
            await asyncio.gather(*branches, return_exceptions=how == "gather all")
        ran.append("continued")

    async def book_and_tell(self, ctx: Context, tells: bool) -> str:
        try:
            await asyncio.gather(hold(ctx, "hotel"), hold(ctx, "flight", 60))
        except asyncio.CancelledError:
            if tells:
                await ctx.once("tell", note, "tell")
        return "given up"

    async def book_one(self, ctx: Context) -> None:
        await hold(ctx, "hotel")

    @retried(RetryPolicy(attempts=1))
    async def book_once(self, ctx: Context) -> None:
        await hold(ctx, "hotel")

    async def pay(self, ctx: Context, how: str) -> None:
        if how != "first":
            await ctx.once("check", note, "check")
        await (asyncio.gather(charge(ctx), asyncio.Queue().get()) if how == "branch" else charge(ctx))

    async def pay_late(self, ctx: Context) -> None:
        await ctx.once("check", note, "check")
        await charge(ctx, 30 if ran.count("charge") else 0.2)

    async def answer(self, ctx: Context, how: str) -> list[str]:
        async def stream():
            try:
                await hang("stream")
            except asyncio.CancelledError:
                if how == "uncancels":
                    asyncio.current_task().uncancel()
                elif how == "raises":
                    raise ValueError("partial") from None
            return "partial"

        try:
            text = await (asyncio.create_task(ctx.once("model", stream)) if how == "task" else ctx.once("model", stream))
        except ValueError as error:
            text = str(error)
        return [text, await ctx.receive("rating", str)]

    async def reserve_in_thread(self, ctx: Context) -> None:
        def reserve():
            threads.append(threading.current_thread())
            slow("reserve")

        try:
            await ctx.once("reserve", reserve)
        except asyncio.CancelledError:
            await ctx.once("release", note, "release")
            raise

    async def finish(self, ctx: Context, has_step: bool) -> None:
        try:
            await (ctx.once("reserve", note, "reserve") if has_step else asyncio.sleep(0.2))
            self.log.append("finished")
            has_begun.set()
            may_continue.wait(60)  # This blocks the worker, so that it cannot learn of the stop.
        except asyncio.CancelledError:
            await ctx.once("release", note, "release")
            raise

    async def linger(self, ctx: Context, how: str) -> None:
        async def deaf():
            while not may_continue.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(7)

        async def shielded():
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                ran.append("shield broken")

        task = asyncio.create_task(deaf() if how == "deaf" else shielded())
        has_begun.set()
        await (ctx.receive("never") if how == "deaf" else asyncio.shield(task))

    async def transfer(self, ctx: Context) -> None:
        async def both():
            await ctx.once("debit", slow, "debit")
            await ctx.once("credit", note, "credit")
            await ctx.receive("never")

        try:
            await asyncio.shield(both())
        except asyncio.CancelledError:
            may_continue.set()
            await ctx.once("release", note, "release")
            raise

    async def stream(self, ctx: Context) -> None:
        queue = asyncio.Queue(1)

        async def produce():
            try:
                await queue.put(1)
                await hang("produce")
            finally:
                await queue.put(None)

        try:
            await asyncio.gather(produce(), ctx.receive("never"))
        finally:
            await ctx.once("release", note, "release")

    async def locked(self, ctx: Context) -> None:
        try:
            await hold(ctx, "hotel")
        finally:
            await ctx.once("unlock", note, "unlock")

    @retried(RetryPolicy(attempts=1, timeout_s=30))
    async def hurried(self, ctx: Context, timeout_s: float | None) -> None:
        try:
            await ctx.receive("never")
        except asyncio.CancelledError:
            await asyncio.wait_for(ctx.once("release", note if ran else doze, "release"), timeout_s)
            raise

    async def untidy(self, ctx: Context) -> None:
        async def reserve():
            try:
                await (note if ran else hang)("reserve")
            except asyncio.CancelledError:
                raise ConnectionError from None

        try:
            await ctx.once("reserve", reserve, retry=RetryPolicy(first_delay_s=0))
        except asyncio.CancelledError:
            await ctx.once("release", note, "release")
            raise

    async def impatient(self, ctx: Context) -> None:
        tasks = [asyncio.create_task(one) for one in (hold(ctx, "hotel"), hold(ctx, "flight", 60))]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def nested(self, ctx: Context) -> None:
        async def book():
            await ctx.once("reserve", note, "reserve")
            await hang("confirm")

        await ctx.once("book", book)

    async def changed(self, ctx: Context) -> None:
        if may_continue.is_set():
            await ctx.receive("inserted")
        await hold(ctx, "hotel")

    @read_only
    def entries(self) -> list[str]:
        return self.log


@pytest.fixture
def system(bounds):
    """`cancel` returns as soon as the stop is stored."""
    for one in (ran, failures, has_begun, may_continue):
        one.clear()
    may_start.set()
    with system_with(bounds, app) as system:
        system.allow_failures()
        yield system
        may_continue.set()
    while threads:
        threads.pop().join()


def start(system, method, *arguments):
    return getattr(system.client.actor(Trip, "1"), method).start(*arguments)


def ending(system, handle):
    system.advance(hours=1)
    assert handle.done()
    try:
        return handle.result()
    except CallFailed as error:
        return error.type_name


def stop_after_crash(system, handle):
    assert has_begun.wait(60)
    may_start.clear()
    system.crash()
    assert handle.cancel(running=True)
    may_start.set()


@fails_without(Compensation, "await_branches", "await self._join(root, root)", "pass")
@pytest.mark.parametrize("how", ["gather", "wait", "nested"])
def test_a_call_ends_only_when_all_its_branches_have_compensated(system, how):
    handle = start(system, "book", how)
    system.settle()
    assert handle.cancel(running=True)
    system.settle()
    assert not handle.done()
    assert ending(system, handle) == "CallCancelled"
    assert ran == ["reserve hotel", "reserve flight", "release hotel", "release flight"]


@fails_without(Compensation, "before_work", "await self._join(branch, self._owner_of(branch))", "pass")
def test_the_method_compensates_after_its_branches(system):
    handle = start(system, "book_and_tell", True)
    system.settle()
    assert handle.cancel(running=True)
    assert (ending(system, handle), ran[2:]) == ("given up", ["release hotel", "release flight", "tell"])


def test_a_method_that_returns_before_its_branches_have_compensated_keeps_its_result(system):
    handle = start(system, "book_and_tell", False)
    system.settle()
    assert handle.cancel(running=True)
    assert (ending(system, handle), ran[2:]) == ("given up", ["release hotel", "release flight"])


@fails_without(Stop, "_may_pass", "self._catch_up_s <= 0 or", "True or")
@pytest.mark.parametrize("how", ["first", "later", "branch"])
def test_a_step_is_compensated_although_its_worker_died_before_recording_it(system, how):
    stop_after_crash(system, handle := start(system, "pay", how))
    assert ending(system, handle) == "CallCancelled"
    assert [one for one in ran if one != "check"] == ["charge", "look up", "refund"]


@fails_without(dispatcher, "first_stopped", "commit.claim is not None", "False")
def test_a_claim_makes_a_stopped_call_run_again(system):
    stop_after_crash(system, handle := start(system, "pay", "first"))
    assert (ending(system, handle), ran[-1]) == ("CallCancelled", "refund")


@pytest.mark.part("programs")
@fails_without(Stop, "_deliver", "isinstance(request.subject, str)", "False")
@pytest.mark.filterwarnings("ignore:.*was not compensated")
def test_a_second_crash_continues_the_compensation_of_an_unrecorded_step(system):
    handle = start(system, "pay", "branch")
    system.crash("before_step", name="refund")
    stop_after_crash(system, handle)
    assert ending(system, handle) == "CallCancelled"
    assert ran == ["check", "charge", "look up", "refund"]


@pytest.mark.part("programs")
@fails_without(Attempt, "record_request", "is_decisive=has_paused", "is_decisive=False")
@pytest.mark.bounds(unrecorded_pause_ms=100)
def test_a_step_after_a_long_pause_is_recorded_before_it_begins(system):
    stop_after_crash(system, handle := start(system, "pay_late"))
    assert (ending(system, handle), ran[-1]) == ("CallCancelled", "refund")


@pytest.mark.sampled("programs", every=2)
@fails_without(Attempt, "deliver", "0 if absorbed is None else absorbed.value", "0")
@pytest.mark.parametrize("how", ["returns", "uncancels", "raises", "task"])
def test_a_stop_that_a_step_has_absorbed_does_not_recur(system, how):
    handle = start(system, "answer", how)
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    system.settle()
    assert not handle.cancel(running=True)
    assert handle.signal("rating", "good")
    assert (ending(system, handle), ran) == (["partial", "good"], ["stream"])


@fails_without(once.Steps, "_await_leftovers", "await self.attempt.outlast(join)", "return ()")
def test_a_compensation_waits_for_the_thread_whose_work_it_undoes(system, monkeypatch):
    join = StepWork._join
    monkeypatch.setattr(StepWork, "_join", lambda *arguments: may_continue.set() or join(*arguments))
    handle = start(system, "reserve_in_thread")
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    assert (ending(system, handle), ran) == ("CallCancelled", ["reserve", "release"])


@pytest.mark.parametrize("call", [("book_one",), ("book", "gather"), ("book", "gather all"), ("book", "wait")], ids=str)
def test_a_compensation_that_fails_is_retried(system, call):
    handle = start(system, *call)
    system.settle()
    failures.extend([ConnectionError(), ConnectionError()])
    assert handle.cancel(running=True)
    assert ending(system, handle) == "CallCancelled"
    assert [one.replace("reserve", "release") for one in ran if "reserve" in one] == sorted(ran[len(ran) // 2 :], reverse=True)


@pytest.mark.part("programs")
def test_a_compensation_that_keeps_failing_parks_the_call_until_it_works(system):
    failures.extend(ConnectionError("down") for _ in range(1000))
    handle = stop_while_waiting(system, "book_one")
    system.advance(hours=3)
    [parked] = system.failures
    failures.clear()
    system.retry(parked.session)
    assert (ending(system, handle), ran) == ("CallCancelled", ["reserve hotel", "release hotel"])


@pytest.mark.part("programs")
@fails_without(Failures, "after_failure", "result.is_undoing and result.attempts_max != 1", "False")
def test_so_it_does_whatever_the_method_s_own_policy_says(system):
    failures.extend(ConnectionError("down") for _ in range(20))
    handle = stop_while_waiting(system, "book_once")
    system.advance(hours=3)
    assert (handle.done(), len(failures), len(system.failures)) == (False, 10, 1)


def test_a_compensation_that_refuses_ends_the_call_with_its_error(system):
    failures.append(TerminalError("too late"))
    assert ending(system, stop_while_waiting(system, "book_one")) == "TerminalError"


def check_parked(system, handle, reason):
    """The call waits for an operator, who lets it end."""
    system.advance(hours=1)
    [parked] = system.failures
    assert not handle.done()
    assert "cannot finish its compensation" in parked.error
    assert reason in parked.error
    system.retry(parked.session, anyway=True)
    assert ending(system, handle) == "CallCancelled"


@fails_without(dispatcher.Dispatcher, "rebase", " or overtakes_stop(added, lost.cursor, lost.parked)", "")
def test_a_stop_that_is_stored_before_the_end_of_its_call_takes_effect(system):
    check_late_stop(system, True, ["reserve", "release"])


def test_so_does_such_a_stop_of_a_call_without_steps(system):
    check_late_stop(system, False, [])


def check_late_stop(system, has_step, steps):
    handle = start(system, "finish", has_step)
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    may_continue.set()
    assert (ending(system, handle), ran) == ("CallCancelled", steps)
    assert system.client.actor(Trip, "1").entries() == []


def test_a_task_that_ignores_its_cancellation_parks_the_call(system):
    handle = start(system, "linger", "deaf")
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    check_parked(system, handle, "deaf neither ends nor makes a request")


@fails_without(Compensation, "_cancel", "task not in self._shielded and ", "")
def test_a_shielded_task_is_not_cancelled(system):
    handle = start(system, "linger", "shielded")
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    assert (ending(system, handle), ran) == ("CallCancelled", [])


def test_a_call_that_a_deploy_keeps_from_compensating_stays_parked_until_the_rollback(system):
    handle = start(system, "changed")
    system.settle()
    may_continue.set()
    for _ in range(2):
        handle.cancel(running=True)
        system.settle()
        [parked] = system.failures
    may_continue.clear()
    system.retry(parked.session)
    assert (ending(system, handle), ran) == ("CallCancelled", ["reserve hotel", "release hotel"])


@fails_without(WaitRunner, "unwind", "branch not in self._pending", "False")
@pytest.mark.parametrize("how", ["gather all", "wait"])
def test_a_suspension_is_no_result_of_a_branch(system, how):
    system.replays = False  # The last one would also get to the method's end.
    handle = start(system, "book", how)
    for name in ("hotel", "flight"):
        system.settle()
        assert handle.signal(name)
    assert (ending(system, handle), ran.count("continued")) == (None, 1)


def stop_while_waiting(system, *call):
    handle = start(system, *call)
    system.settle()
    assert handle.cancel(running=True)
    return handle


def stop_in_step(system, *call):
    handle = start(system, *call)
    assert has_begun.wait(60)
    assert handle.cancel(running=True)
    return handle


def test_a_shielded_task_finishes_its_steps_before_the_compensation(system):
    assert (ending(system, stop_in_step(system, "transfer")), ran) == ("CallCancelled", ["debit", "credit", "release"])


@pytest.mark.part("programs")
@pytest.mark.bounds(idle_branches_ms=10**9)
def test_a_task_that_is_blocked_on_a_queue_parks_the_call_at_once(system):
    check_parked(system, stop_in_step(system, "stream"), "produce neither ends")
    assert (ran[-1], ran.count("release")) == ("release", 1)


@fails_without(FailureRecords, "revoke", "self._attempt.premises.revoke(", "(")
def test_a_compensation_is_retried_although_an_outer_finally_block_has_run(system):
    failures.append(ConnectionError())
    assert ending(system, stop_while_waiting(system, "locked")) == "CallCancelled"
    assert ran == ["reserve hotel", "unlock", "release hotel"]


@pytest.mark.parametrize("timeout_s", [None, 5], ids=["of the attempt", "of the step"])
def test_a_compensation_is_retried_after_a_timeout(system, timeout_s):
    assert (ending(system, stop_while_waiting(system, "hurried", timeout_s)), ran) == ("CallCancelled", ["release"] * 2)


@fails_without(once, "run_with_retries", "step.is_being_cancelled", "False")
def test_the_retry_policy_of_a_step_does_not_swallow_the_stop(system):
    assert (ending(system, stop_in_step(system, "untidy")), ran) == ("CallCancelled", ["reserve", "release"])


def test_a_compensation_that_is_cancelled_again_parks_the_call(system):
    check_parked(system, stop_while_waiting(system, "impatient"), "was cancelled again")


def test_so_does_a_step_within_one_that_a_crash_has_interrupted(system):
    stop_after_crash(system, handle := start(system, "nested"))
    check_parked(system, handle, "nothing in that has undone step 'reserve'")
