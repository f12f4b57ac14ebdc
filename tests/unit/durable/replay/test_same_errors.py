"""Each attempt sees the same error, and logs and operators see the original."""

import asyncio
import copy
import json
import logging
import subprocess
import threading
import traceback
from dataclasses import dataclass

import pydantic
import pytest

from trilogue import App, CallFailed, CallStalled, Context, RetryPolicy, TerminalError, retried
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("trips")
caught = []
released = threading.Event()


class Declined(Exception):
    def __init__(self, code):
        self.code = code


def call_the_airline():
    raise ConnectionError("no route")


def book():
    try:
        call_the_airline()
    except ConnectionError as error:
        error.add_note("after three tries")
        raise Declined(7) from error


def show_page():
    raise RuntimeError("page " * 2_000)


def convert():
    raise subprocess.CalledProcessError(2, "convert", stderr=b"warning " * 2_000)


def validate():
    pydantic.TypeAdapter(dict[str, int]).validate_python({"seats": "two"})


async def await_the_airline():
    await asyncio.Event().wait()


def refuse():
    raise TerminalError("sold out")


async def of_another_call(ctx):
    other = ctx.actor(Trip, "other").fail
    await (await other.handle((await other.start()).seq)).result()


async def in_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.once("book", book))


async def wrapped(ctx):
    try:
        await ctx.once("book", book)
    except Declined as error:
        raise TerminalError("no trip") from error


FUNCTIONS = {one.__name__: one for one in (book, show_page, convert, validate, refuse)}
OPERATIONS = {
    **{name: lambda ctx, function=function: ctx.once("step", function) for name, function in FUNCTIONS.items()},
    "retried": lambda ctx: ctx.once("book", book, retry=RetryPolicy(attempts=2, first_delay_s=0.001)),
    "nested": lambda ctx: ctx.once("outer", lambda: ctx.once("book", book)),
    "in group": in_group,
    "wrapped": wrapped,
    "child": lambda ctx: ctx.actor(Trip, "other").fail(),
    "another call": of_another_call,
    "step's timeout": lambda ctx: asyncio.wait_for(ctx.once("wait", await_the_airline), 0.01),
    "signal's timeout": lambda ctx: asyncio.wait_for(ctx.receive("never", int), 0.01),
}


@app.actor
@dataclass
class Trip:
    def fail(self) -> None:
        book()

    async def report(self, ctx: Context, operation: str) -> None:
        try:
            await OPERATIONS[operation](ctx)
        except Exception as error:
            caught.append(
                (error, [str(error), repr(error), repr(vars(error)), repr(error.__context__), traceback.format_exc()])
            )
            logging.getLogger("trips").exception("no booking")
        await ctx.sleep("later", 60)

    @retried(RetryPolicy(attempts=1))
    async def pass_on(self, ctx: Context, operation: str) -> None:
        await OPERATIONS[operation](ctx)

    async def fail_beside_a_step(self, ctx: Context, function: str) -> None:
        await asyncio.gather(ctx.once("slow", released.wait, 600), ctx.once("step", FUNCTIONS[function]))


@pytest.fixture(scope="module")
def system():
    with TestSystem(app, replays=False) as system:
        system.allow_failures()
        yield system


def attempts_at(system, operation):
    caught.clear()
    handle = system.client.actor(Trip, "1").report.start(operation)
    system.advance(minutes=2)
    handle.result()
    return caught


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_replay_sees_the_same_error_as_the_first_attempt(system, operation):
    (first, first_looks), (replayed, replayed_looks) = attempts_at(system, operation)
    assert first is not replayed
    assert first_looks == replayed_looks


def test_the_copy_is_an_ordinary_exception_of_its_class(system):
    error, _ = attempts_at(system, "book")[0]
    assert (type(error), json.dumps(vars(error))) == (Declined, '{"code": 7}')
    assert vars(copy.deepcopy(error)) == {"code": 7}


def test_a_long_text_keeps_its_start_and_the_class(system):
    error, _ = attempts_at(system, "show_page")[0]
    assert (type(error), error.args) == (RuntimeError, (("page " * 2_000)[:4_096],))
    error, _ = attempts_at(system, "convert")[0]
    assert error.stderr == b"warning " * 64


def test_a_validation_error_keeps_its_lines_but_not_their_inputs(system):
    error, _ = attempts_at(system, "validate")[0]
    [line] = error.errors()
    assert (line["type"], line["loc"], line["input"]) == ("int_parsing", ("seats",), None)
    assert line["msg"].startswith("Input should be a valid integer")


ORIGINAL = ["in call_the_airline", "ConnectionError: no route", "after three tries", "in book", "Declined: 7"]
SHOWN = {
    **dict.fromkeys(["book", "retried", "nested", "in group", "wrapped"], ORIGINAL),
    "step's timeout": ["in await_the_airline"],
}


@pytest.mark.parametrize("operation", SHOWN)
def test_the_methods_log_has_the_original_traceback(system, operation, caplog):
    attempts_at(system, operation)
    first, _ = (logging.Formatter().format(one) for one in caplog.records if one.name == "trips")
    assert [text for text in (*SHOWN[operation], "in report") if text not in first] == []


@pytest.mark.parametrize("operation", SHOWN)
def test_a_failed_call_has_the_original_traceback(system, operation):
    with pytest.raises(CallFailed) as raised:
        system.client.actor(Trip, "1").pass_on(operation)
    assert [text for text in (*SHOWN[operation], "in pass_on") if text not in raised.value.traceback] == []


@pytest.mark.part("programs")
@pytest.mark.parametrize(("function", "timeout_s", "type_name"), [("book", 600, "Declined"), ("refuse", 6, "TerminalError")])
def test_a_caller_learns_the_error_of_a_gather_whose_other_step_still_runs(system, function, timeout_s, type_name):
    method = system.client.actor(Trip, function).fail_beside_a_step
    released.clear()
    try:
        with pytest.raises(CallStalled, match="is retried" if function == "book" else "waits for its running steps") as raised:
            method.options(timeout_s=timeout_s)(function)
    finally:
        released.set()
    assert raised.value.type_name == type_name
    if function == "refuse":
        with pytest.raises(TerminalError, match="sold out"):
            method.result(raised.value.seq)
