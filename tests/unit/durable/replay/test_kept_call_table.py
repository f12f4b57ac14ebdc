"""Each way to keep a call, with each interruption: whether the call runs, and the warning. Every Python must agree."""

import asyncio
import contextlib
import dataclasses
import functools
import gc
import inspect
import operator
import warnings
from collections import deque
from types import SimpleNamespace

import pytest

from trilogue import App, CallFailed, Context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("table")
rung = []
WAYS = {}

# What becomes of the call: whether it runs, and what the warning says.
SILENT = True, None
LEAVES = True, "leaves one-way"
DROPPED = False, "is dropped"
DISCARDED = False, None

INTERRUPTIONS = ["none", "stop", "timeout", "wait_for", "cancel", "failed group", "uncaught stop"]


def way(undisturbed, interrupted):
    """Add a row. Its function makes one call of `ring`, in the first line that names it, and then awaits `pause()`."""

    def add(function):
        WAYS[function.__name__] = function, undisturbed, interrupted
        return function

    return add


alone = way(SILENT, SILENT)
given_up = way(LEAVES, LEAVES)
held = way(LEAVES, DROPPED)
awaited_later = way(SILENT, DROPPED)
withdrawn = way(DROPPED, DROPPED)


# ---------------------------------------------------------------------- calls that stand alone


@alone
async def sent_in_a_comprehension(ring, pause):
    _results = [ring.send() for _ in range(1)]
    await pause()


@alone
async def statement(ring, pause):
    ring()
    await pause()


@alone
async def statement_with_a_condition_that_holds(ring, pause):
    ring() if pause else print()
    await pause()


@alone
async def statement_with_a_condition_that_fails(ring, pause):
    print() if not pause else ring()
    await pause()


@alone
async def statement_after_and(ring, pause):
    pause and ring()
    await pause()


@alone
async def statement_in_a_loop(ring, pause):
    for arguments in [()]:
        ring(*arguments)
    await pause()


@alone
async def statement_with_a_partial(ring, pause):
    functools.partial(ring)()
    await pause()


@alone
async def statement_with_a_builtin(ring, pause):
    operator.call(ring)
    await pause()


@alone
async def statement_in_a_finally_block(ring, pause):
    with contextlib.suppress(ValueError):
        try:
            await fail()
        finally:
            ring()
    await pause()


@alone
async def underscore(ring, pause):
    _ = ring()
    await pause()


@alone
async def underscore_with_a_condition(ring, pause):
    _ = ring() if pause else None
    await pause()


@alone
async def underscore_as_the_last_of_two_targets(ring, pause):
    other, _ = pause(), ring()
    await other


@alone
async def underscore_of_a_closure(ring, pause):
    def notify():
        nonlocal _
        _ = ring()

    _ = notify
    notify()
    await pause()


@alone
async def underscore_in_a_context_manager(ring, pause):
    @contextlib.contextmanager
    def announced():
        _ = ring()
        yield

    with announced():
        await pause()


# ---------------------------------------------------------------------- kept calls that are given up before the pause


@given_up
async def comprehension_as_a_statement(ring, pause):
    [ring() for _ in range(1)]
    await pause()


@given_up
async def comprehension_as_underscore(ring, pause):
    _ = [ring() for k in range(1)]
    await pause()


@given_up
async def underscore_as_the_first_of_two_targets(ring, pause):
    _, other = ring(), pause()
    await other


@given_up
async def generator_that_is_consumed(ring, pause):
    deque((ring() for _ in range(1)), maxlen=0)
    await pause()


@given_up
async def tuple_as_a_statement(ring, pause):
    str(), ring()  # noqa: UP018
    await pause()


@given_up
async def returned_from_a_lambda_and_discarded(ring, pause):
    (lambda: ring())()
    await pause()


@given_up
async def returned_from_a_helper_to_underscore(ring, pause):
    def helper():
        return ring()

    _ = helper()
    await pause()


@given_up
async def argument_of_a_function(ring, pause):
    id(ring())
    await pause()


@given_up
async def variable_of_a_finished_helper(ring, pause):
    def helper():
        _call = ring()

    helper()
    await pause()


@given_up
async def variable_beside_underscore_in_a_finished_helper(ring, pause):
    def helper():
        for _ in range(1):
            _call = ring()

    helper()
    await pause()


@given_up
async def variable_that_is_deleted(ring, pause):
    call = ring()
    del call
    await pause()


@given_up
async def variable_that_is_overwritten(ring, pause):
    _call = ring()
    _call = None
    await pause()


@given_up
async def argument_under_wait_for(ring, pause):
    await asyncio.wait_for(ignore(ring()), 100)
    await pause()


@given_up
async def list_that_map_extends(ring, pause):
    calls = []
    calls.extend(map(operator.call, [ring]))
    calls.clear()
    await pause()


# ---------------------------------------------------------------------- kept calls that are held during the pause


@held
async def variable(ring, pause):
    _call = ring()
    await pause()


@held
async def variable_of_an_assignment_expression(ring, pause):
    if (_call := ring()) is not None:
        await pause()


@held
async def second_target_beside_underscore(ring, pause):
    _call = _ = ring()
    _ = None
    await pause()


@held
async def in_a_list(ring, pause):
    _calls = [ring()]
    await pause()


@held
async def in_a_tuple(ring, pause):
    _calls = ring(), None
    await pause()


@held
async def in_a_dict(ring, pause):
    _calls = {"door": ring()}
    await pause()


@held
async def in_a_set(ring, pause):
    _calls = {ring()}
    await pause()


@held
async def in_a_comprehension(ring, pause):
    _calls = [ring() for _ in range(1)]
    await pause()


@held
async def in_a_queue(ring, pause):
    queue = asyncio.Queue()
    queue.put_nowait(ring())
    await pause()


@held
async def attribute(ring, pause):
    holder = SimpleNamespace()
    holder.call = ring()
    await pause()


@held
async def attribute_named_underscore(ring, pause):
    holder = SimpleNamespace()
    holder._ = ring()
    await pause()


@held
async def closure(ring, pause):
    def helper():
        call = ring()
        return lambda: call

    _later = helper()
    await pause()


@held
async def returned_from_a_lambda(ring, pause):
    _call = (lambda: ring())()
    await pause()


@held
async def returned_through_wait_for(ring, pause):
    async def helper():
        return ring()

    _call = await asyncio.wait_for(helper(), 100)
    await pause()


@held
async def yielded(ring, pause):
    def calls():
        yield ring()

    for _call in calls():
        await pause()


@held
async def in_a_cycle_of_garbage(ring, pause):
    cycle = [ring()]
    cycle.append(cycle)
    del cycle
    await pause()


@held
async def in_a_cycle_that_is_collected(ring, pause):
    cycle = [ring()]
    cycle.append(cycle)
    del cycle
    gc.collect(1)
    await pause()


@held
async def skipped_by_a_break(ring, pause):
    for attempt in [pause(), ring()]:
        await attempt
        break


# ---------------------------------------------------------------------- kept calls that are awaited after the pause


@awaited_later
async def awaited_variable(ring, pause):
    call = ring()
    await pause()
    await call


@awaited_later
async def assigned_in_the_if_branch(ring, pause):
    if pause:  # noqa: SIM108
        call = ring()
    else:
        call = pause()
    await pause()
    await call


@awaited_later
async def assigned_in_the_else_branch(ring, pause):
    if not pause:  # noqa: SIM108
        call = pause()
    else:
        call = ring()
    await pause()
    await call


@awaited_later
async def first_of_two_targets(ring, pause):
    call, other = ring(), pause()
    await other
    await call


@awaited_later
async def last_of_two_targets(ring, pause):
    other, call = pause(), ring()
    await other
    await call


@awaited_later
async def awaited_beside_or(ring, pause, limit_s=0):
    call = ring()
    await pause()
    await asyncio.wait_for(call, limit_s or 100)


@awaited_later
async def awaited_beside_a_condition(ring, pause):
    call = ring()
    await pause()
    await asyncio.wait_for(call, 100 if pause else 200)


@awaited_later
async def awaited_beside_a_comprehension(ring, pause):
    call = ring()
    await pause()
    await asyncio.gather(call, *[asyncio.sleep(0) for _ in range(2)])


@awaited_later
async def argument_of_a_coroutine(ring, pause):
    await after(pause, ring())


@awaited_later
async def argument_of_a_gathered_task(ring, pause):
    await asyncio.gather(after(pause, ring()))


@awaited_later
async def argument_of_a_coroutine_under_wait_for(ring, pause):
    await asyncio.wait_for(after(pause, ring()), 1000)


# ---------------------------------------------------------------------- kept calls that are withdrawn before the pause


@withdrawn
async def closed(ring, pause):
    ring().close()
    await pause()


@withdrawn
async def task_that_is_cancelled(ring, pause):
    asyncio.create_task(ring()).cancel()
    await pause()


@withdrawn
async def argument_of_a_task_that_ends(ring, pause):
    await asyncio.create_task(ignore(ring()))
    await pause()


@withdrawn
async def argument_under_wait_for_without_time(ring, pause):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(ignore(ring()), 0)
    await pause()


async def ignore(call):
    pass


async def after(pause, call):
    await pause()
    await call


# ---------------------------------------------------------------------- the interruptions


async def forever():
    await asyncio.Event().wait()


async def fail():
    raise ValueError


async def time_out():
    async with asyncio.timeout(0.001):
        await forever()


async def fail_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


async def run_until_cancelled(function, ring):
    async def pause():
        asyncio.get_running_loop().call_soon(task.cancel)
        await forever()

    task = asyncio.create_task(function(ring, pause))
    await task


@app.actor
@dataclasses.dataclass
class Door:
    def ring(self, ctx: Context) -> None:
        rung.append(ctx.id)


@app.actor
@dataclasses.dataclass
class Keeper:
    async def keep(self, ctx: Context, name: str, interruption: str) -> None:
        function, ring = WAYS[name][0], ctx.actor(Door, name).ring
        pauses = {
            "none": lambda: asyncio.sleep(0),
            "timeout": time_out,
            "wait_for": lambda: asyncio.wait_for(asyncio.Future(), 0.001),
            "failed group": fail_group,
        }
        caught = () if interruption == "uncaught stop" else (asyncio.CancelledError, TimeoutError, ExceptionGroup)
        with contextlib.suppress(*caught):
            if interruption == "cancel":
                await run_until_cancelled(function, ring)
            else:
                await function(ring, pauses.get(interruption, lambda: ctx.sleep("pause", 100)))

    def keep_plainly(self, ctx: Context, name: str) -> None:
        keep_without_waiting(name, ctx)


@app.on("plain/*")
def plain_handler(event, ctx):
    keep_without_waiting(event.body.decode(), ctx)


@app.on("async/*")
async def async_handler(event, ctx):
    name = event.body.decode()
    await WAYS[name][0](ctx.actor(Door, name).ring, lambda: asyncio.sleep(0))


def keep_without_waiting(name, ctx):
    with contextlib.suppress(StopIteration):
        WAYS[name][0](ctx.actor(Door, name).ring, lambda: ignore(None)).send(None)


def line_of_call(function):
    lines, first = inspect.getsourcelines(function)
    return next(number for number, line in enumerate(lines[2:], first + 2) if "ring" in line)


def outcomes(names, run):
    """Run each of the ways twice in one system. Return whether its call ran, and its warning, which must come only once."""
    found = {}
    with warnings.catch_warnings(record=True) as caught, TestSystem(app) as system:
        warnings.simplefilter("always")
        for name in names:
            rung.clear()
            caught.clear()
            for _ in range(2):
                run(system, name)
                system.settle()
            texts = [str(one.message) for one in caught if "was kept" in str(one.message)]
            start = f"{__file__}:{line_of_call(WAYS[name][0])}: a call of ring was kept but never awaited, and "
            end = ": write `.ring.send(…)` for a one-way call, or make the call where you await it"
            fate = " | ".join(text.removeprefix(start).removesuffix(end) for text in texts)
            found[name] = {0: False, 2: True}[len(rung)], fate or None
    return found


def expected(name, interruption):
    _, undisturbed, interrupted = WAYS[name]
    if interruption == "uncaught stop":  # A stopped call that raises sends nothing.
        return DISCARDED if interrupted == SILENT else DROPPED
    return undisturbed if interruption == "none" else interrupted


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_each_way_to_keep_a_call_has_one_fate_and_one_warning(interruption):
    def run(system, name):
        handle = system.client.actor(Keeper, name).keep.start(name, interruption)
        if "stop" in interruption:
            system.settle()
            assert handle.cancel(running=True)
        with pytest.raises(CallFailed) if interruption == "uncaught stop" else contextlib.nullcontext():
            handle.result()

    assert outcomes(WAYS, run) == {name: expected(name, interruption) for name in WAYS}


@pytest.mark.parametrize("place", ["plain method", "plain", "async"])
def test_plain_methods_and_handlers_follow_the_same_table(place):
    def run(system, name):
        if place == "plain method":
            system.client.actor(Keeper, name).keep_plainly(name)
        else:
            system.client.send(f"{place}/{name}", name.encode())

    needs_loop = {name for name, row in WAYS.items() if row[1:] == (SILENT, DROPPED) or "wait_for" in name or "task" in name}
    names = [name for name in WAYS if place == "async" or name not in needs_loop]
    assert outcomes(names, run) == {name: expected(name, "none") for name in names}
