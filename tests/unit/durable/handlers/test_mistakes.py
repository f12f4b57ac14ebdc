"""Code that would silently do nothing, or the wrong thing, is reported."""

import asyncio
import logging
from dataclasses import dataclass
from unittest import mock

import pytest

from trilogue.client import CallFailed, NoResult, SyncClient, UsageError
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, read_only

pytestmark = pytest.mark.real_clock

app = App("seats")
failures = []
USES = {
    "condition": lambda call: 1 if call else 0,
    "comparison": lambda call: call == 3,
    "order": lambda call: call > 0,
    "sum": lambda call: 1 + call,
    "result": lambda call: call,
}


def unreliable(name):
    failures.append(name)
    if len(failures) < 4:
        raise ConnectionError(f"failure {len(failures)}")
    return name


@app.actor
@dataclass
class Seat:
    holder: str = ""

    def take(self, holder: str = "") -> str:
        self.holder = holder
        return holder

    async def later(self) -> str:
        return "real"

    def unfinished(self, ctx: Context, word: str) -> None:
        take = ctx.actor(self).take
        take.schedule(after=1) if word == "schedule" else take.options(on_error=self.take)

    def finished(self, ctx: Context) -> None:
        ctx.actor(self).take.options(timeout_s=1).schedule(after=1)("x")
        ctx.actor(Seat, 2).take.options(reply_to=ctx.actor(self).take).send("y")

    async def uses(self, ctx: Context, use: str) -> object:
        return USES[use](ctx.actor(Seat, "other").take("x"))

    def formats(self, ctx: Context) -> str:
        return f"{ctx.actor(Seat, 'other').take()}"

    def fails(self, is_expected: bool) -> None:
        raise TerminalError("no") if is_expected else ZeroDivisionError("a bug")

    @read_only
    def misreads(self) -> None:
        raise KeyError("another bug")

    async def book(self, ctx: Context, attempts: int) -> str:
        try:
            return await ctx.once("car", unreliable, "car", retry=RetryPolicy(attempts, first_delay_s=0))
        except ConnectionError as error:
            return await ctx.once("cancel", str, f"cancelled after {error}")

    async def passes_policy(self, ctx: Context) -> int:
        return await ctx.once("own", lambda retry: retry.attempts, retry=RetryPolicy(7))


@pytest.fixture
def seat(system):
    system.start(app)
    return system.client.actor(Seat, "1")


@pytest.mark.parametrize("word", ["schedule", "options"])
def test_an_unfinished_expression_in_a_method_fails_its_call(seat, word):
    with pytest.raises(UsageError, match=rf"Seat.take.{word}\(…\) does nothing"):
        seat.unfinished(word)


@pytest.mark.parametrize("unfinished", [lambda take: take.schedule(after=1), lambda take: take.options(key="k")])
@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.filterwarnings("ignore:.*does nothing by itself")
def test_an_unfinished_expression_in_a_caller_fails_its_close(system, unfinished, is_kept):
    kept = []

    def use(client):
        kept.append(unfinished(client.actor(Seat, "1").take))
        if not is_kept:
            kept.pop()

    def on_sync_client():
        with SyncClient(address=system.address, token=system.token) as client:
            use(client)

    async def on_async_client():
        async with system.async_client() as client:
            use(client)

    for run in (on_sync_client, lambda: asyncio.run(on_async_client())):
        with pytest.raises(UsageError, match=r"never made, because Seat.take.\w+\(…\) does nothing by itself"):
            run()
    kept.clear()


@pytest.mark.filterwarnings("ignore:.*does nothing by itself")
def test_a_method_with_only_a_timeout_may_be_kept_unused(system):
    with SyncClient(address=system.address, token=system.token) as client:
        patient = client.actor(Seat, "1").take.options(timeout_s=None)
    del patient


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_finished_expressions_give_no_warning(system, seat):
    seat.finished()
    seat.take.options(key="a").options(timeout_s=5).schedule(after=1)("x")
    seat.take.options(timeout_s=5).unschedule()
    handle = seat.take.options(key="b").start("x")
    assert handle.result() == seat.take.options(timeout_s=5).result(handle.seq) == "x"
    system.advance(1)


@pytest.mark.parametrize("use", USES)
def test_an_unawaited_call_that_is_used_as_a_value_fails_and_is_not_sent(system, seat, use):
    with pytest.raises(UsageError, match=r"Seat\.take has no value until it is awaited"):
        seat.uses(use)
    assert system.client.history("Seat/other") == []


def test_a_call_that_is_formatted_as_text_fails(seat):
    with pytest.raises(UsageError, match="has no value"):
        seat.formats()


def test_the_result_of_a_call_to_another_method_is_refused(seat):
    seq = seat.take.start("ann").seq
    with pytest.raises(NoResult, match="'take', not to 'later'"):
        seat.later.result(seq)


def test_only_unexpected_errors_of_answered_calls_are_logged(seat, caplog):
    caplog.set_level(logging.WARNING)
    for call in (lambda: seat.fails(True), lambda: seat.fails(False), seat.misreads):
        with pytest.raises(CallFailed):
            call()
    assert [record.getMessage().splitlines()[-1].removeprefix("  | ") for record in caplog.records] == [
        "ZeroDivisionError: a bug",
        "KeyError: 'another bug'",
    ]


def test_a_patched_method_takes_effect_until_the_patch_ends(seat):
    with mock.patch.object(Seat, "take", return_value="fake") as fake, mock.patch.object(Seat, "later", return_value="plain"):
        assert (seat.take("ann"), seat.later()) == ("fake", "plain")
    fake.assert_called_once_with(holder="ann")
    assert (seat.take("ann"), seat.later()) == ("ann", "real")


@pytest.mark.parametrize(("attempts", "expected"), [(3, "cancelled after failure 3"), (4, "car")])
def test_a_step_is_retried_under_its_own_policy_and_its_last_failure_can_be_caught(seat, attempts, expected):
    failures.clear()
    assert seat.book(attempts) == expected


def test_a_function_with_its_own_retry_parameter_gets_the_policy(seat):
    assert seat.passes_policy() == 7
