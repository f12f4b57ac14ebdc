"""The rules of steps, with a crash before and after each commit."""

import asyncio
import enum
import errno
import threading
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial, wraps

import msgpack
import pytest

from trilogue.client import UsageError
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.replay import loop_hooks
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.recorder import Recorder
from trilogue.values.comparing.surroundings import Surroundings

Level = enum.IntEnum("Level", "LOW HIGH")


def in_loop(test):
    return wraps(test)(lambda **parameters: asyncio.run(test(**parameters)))


class Crash(BaseException):
    pass


class Disk:
    """The committed records of one event. Each commit has two crash points, and `crashes` selects among them."""

    machine = CallMachine()
    session = "disk"

    def __init__(self, *crashes):
        self.committed, self._crashes, self._point = {}, crashes, 0

    async def attempt(self, handler):
        """Run the handler until it ends without a crash."""
        loop_hooks.install(asyncio.get_running_loop())
        while True:
            self._recorder = Recorder(self.committed, (), lambda: 10_000)
            attempt = Attempt(self, self._recorder, loop_hooks.Scope(asyncio.current_task()).enter().own_branches())
            run = Steps(attempt, self.work, surroundings=lambda: Surroundings(handler)).run
            try:
                result = await handler(lambda name, work, *args, run=run, **options: run(name, work, args, options))
                attempt.finish()
                return result
            except Crash:
                continue
            finally:
                attempt.close()

    def now_us(self):
        return 0

    def warn(self, key, text):
        pass

    async def check_newest(self):
        pass

    async def work(self, name, function):
        result = function()
        return await result if asyncio.iscoroutine(result) else result

    async def keep(self):
        self._pass_point()
        self.committed, _ = self._recorder.report()
        self._pass_point()

    def _pass_point(self):
        self._point += 1
        if self._point in self._crashes:
            raise Crash


class Declined(Exception):
    def __init__(self, *, code):
        super().__init__(f"declined with {code}")
        self.code, self.connection = code, threading.Lock()


@dataclass
class Receipt:
    amount: Decimal


def failing(*errors):
    """Return a function that raises these errors in turn, and afterwards returns its number of calls."""
    calls = []

    def work(*_):
        calls.append(None)
        if len(calls) <= len(errors):
            raise errors[len(calls) - 1]
        return len(calls)

    return work


def echo(value=None):
    return value


async def by_argument(once):
    for person in "ab":
        await once("pay", echo, person)


async def by_closure(once):
    for person in "ab":
        await once("pay", lambda: person)  # noqa: B023


async def by_mutation(once):
    request = {}
    for request["to"] in "ab":
        await once("pay", echo, value=request)


async def at_once(once):
    await asyncio.gather(*(once("pay", partial(asyncio.sleep, 1, person)) for person in "ab"), return_exceptions=True)


async def swallowed(once):
    await once("pay", echo)
    with pytest.raises(UsageError):
        await once("pay", list)


@pytest.mark.parametrize("handler", [by_argument, by_closure, by_mutation, at_once, swallowed])
@in_loop
async def test_reusing_a_step_name_for_a_different_call_fails_every_attempt(handler):
    disk = Disk()
    for _ in range(2):
        with pytest.raises(UsageError, match="'pay' was already used"):
            await disk.attempt(handler)


@in_loop
async def test_repeating_the_same_call_under_one_step_name_is_an_error_and_runs_it_once():
    calls = []

    async def handler(once):
        def pay(order):
            calls.append(order)
            return asyncio.sleep(1, len(calls))

        await once("pay", pay, [1])
        await once("log", lambda: calls.append("log"))
        await once("pay", pay, [1])

    with pytest.raises(UsageError, match="'pay' was already used"):
        await Disk().attempt(handler)
    assert calls == [[1], "log"]


@pytest.mark.part("programs")
@in_loop
async def test_a_step_and_its_fallback_step_never_both_take_effect_even_if_the_handler_crashes_twice():
    async def scenario(*crashes):
        paid, card, mail = Counter(), failing(Declined(code=51)), failing(OSError())

        async def handler(once):
            try:
                await once("card", lambda: card() and paid.update(["card"]))
                by = "card"
            except Declined as error:
                await once("wallet", paid.update, ["wallet"])
                by = "wallet"
                assert (error.code, str(error)) == (51, "declined with 51")  # noqa: PT017
            await once("mail", mail)
            return by

        disk = Disk(*crashes)
        with pytest.raises(OSError):  # noqa: PT011
            await disk.attempt(handler)
        assert [await disk.attempt(handler)] == [*paid]
        return [*paid]

    outcomes = [await scenario(first, second) for first in range(9) for second in range(first, 11)]
    assert ["card"] in outcomes
    assert ["wallet"] in outcomes


@in_loop
async def test_a_retry_loop_around_a_step_gives_the_same_result_when_replayed():
    for crash in range(12):
        fetch = failing(OSError(errno.EIO, "down"), OSError(errno.EIO, "down"))

        async def handler(once, fetch=fetch):
            errors = []
            while True:
                try:
                    return await once("fetch", fetch), errors
                except OSError as error:
                    errors.append(error.errno)
                    await once(f"wait {len(errors)}", echo)

        disk = Disk(crash)
        first = await disk.attempt(handler)
        assert first[0] >= 3
        assert await disk.attempt(handler) == first


@in_loop
async def test_a_step_failure_is_stored_only_if_the_handler_catches_it_and_then_runs_another_step():
    first, second = failing(OSError(), OSError(), OSError()), failing(OSError())

    async def twice(once):
        try:
            return await once("a", first)
        except OSError:
            return await once("a", first)

    async def in_background(once):
        task = asyncio.create_task(once("b", second))
        await asyncio.sleep(1)
        await once("c", echo)
        return await task

    for handler, result in ((twice, 4), (in_background, 2)):
        disk = Disk()
        with pytest.raises(OSError):  # noqa: PT011
            await disk.attempt(handler)
        assert await disk.attempt(handler) == result


@in_loop
async def test_a_step_timeout_recurs_in_later_attempts_if_the_handler_caught_it_and_ran_another_step():
    delays_s, disk = [0, 60], Disk()

    async def handler(once):
        try:
            return await asyncio.wait_for(once("card", lambda: asyncio.sleep(delays_s.pop(), "card")), 1)
        except TimeoutError:
            return await once("wallet", echo, "wallet")

    assert [await disk.attempt(handler), await disk.attempt(handler), delays_s] == ["wallet", "wallet", [0]]


@pytest.mark.parametrize("make", [lambda: {"connection": threading.Lock()}, lambda: bytes(65 << 20)], ids=["type", "size"])
@pytest.mark.parametrize("crash", [0, 2])
@in_loop
async def test_a_step_whose_result_cannot_be_stored_never_runs_again(make, crash):
    calls, disk = [], Disk(crash)

    async def handler(once):
        try:
            await once("charge", lambda: calls.append("charge") or make())
        except Exception:
            await once("fallback", calls.append, "fallback")

    for _ in range(2):
        with pytest.raises(UsageError, match="step 'charge' succeeded"):
            await disk.attempt(handler)
    assert calls == ["charge"]


@in_loop
async def test_step_results_keep_their_types():
    """A value is stored as plain msgpack if that preserves its type."""
    results, disk = {"rich": [Receipt(Decimal("19.90")), datetime.now(UTC)], "level": Level.HIGH, "text": "a"}, Disk(2, 4)

    async def handler(once):
        return {name: await once(name, echo, one) for name, one in results.items()}

    assert repr(await disk.attempt(handler)) == repr(results)
    assert msgpack.unpackb(disk.committed["text"]) == "a"
