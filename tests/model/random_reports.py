"""Random deterministic methods, written with the public API, which report to steps all that they see of errors and tasks.

A method is a series of *acts*, each a tree of parts, and waits for a signal after each. Its steps take other times in each
process. A replay that sees anything else than the first attempt passes other arguments to a step, and is parked.

As a program, this runs the next act of each seed's call on a data directory, and prints what the methods have seen.
"""

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
import threading
import time
import traceback
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass
from random import Random

from trilogue import App, Context, SyncClient, TerminalError, launch

ACTS = 3
DEPTH_MAX = 3
PAGE = "<p>Please try again later.</p>" * 300
app = App("reports")
seen = defaultdict(list)  # By seed: what the last attempt has reported.
acted = defaultdict(threading.Event)  # By seed and act.

# ---------------------------------------------------------------------- errors
# Each function imports its library, so a process that only replays the step has not loaded it.


@dataclass
class Missing(Exception):
    fields: set[str]

    def __str__(self):
        return f"missing: {', '.join(self.fields)}"


def long_text():
    raise RuntimeError(f"502 at {time.time_ns()} {PAGE}")


def with_cause():
    try:
        {}[os.getpid()]
    except KeyError as error:
        error.add_note("from the cache")
        raise LookupError("no such customer", threading.Lock()) from error


def with_sets():
    raise Missing({"street", "town", "country", "name"})


def set_in_arguments():
    raise ValueError("unknown", {"red", "green", "blue", "black"})


def in_group():
    raise ExceptionGroup("batch", [OSError(28, "full", "a.txt"), ExceptionGroup("rows", [*map(KeyError, range(40))])])


def of_json():
    json.loads(PAGE)


def of_process():
    raise subprocess.CalledProcessError(2, ["convert", "a.png"], b"", PAGE.encode())


def of_sqlite():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("SELECT * FROM orders")


def of_smtp():
    import smtplib

    raise smtplib.SMTPRecipientsRefused({"ann@shop.example": (550, b"unknown")})


def of_pydantic():
    import pydantic

    pydantic.TypeAdapter(dict[str, int]).validate_python({"a": "x", "b": object()})


def of_httpx():
    import httpx

    with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(503, text=PAGE)), trust_env=False) as client:
        client.get("http://127.0.0.1/orders?key=1").raise_for_status()


def of_requests():
    import requests

    response = requests.Response()
    response.status_code, response.url = 429, "http://127.0.0.1/orders"
    response.raise_for_status()


def of_sqlalchemy():
    import sqlalchemy

    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
        connection.execute(sqlalchemy.text("SELECT * FROM orders WHERE id = :id"), {"id": 1})


def of_botocore():
    from botocore.exceptions import ClientError

    made = type("NoSuchKey", (ClientError,), {"__module__": "botocore.errorfactory"})  # As each of its clients does.
    raise made({"Error": {"Code": "NoSuchKey", "Message": "gone"}}, "GetObject")


def of_yaml():
    import yaml

    yaml.safe_load("a: [1")


QUICK_FAULTS = [long_text, with_cause, with_sets, set_in_arguments, in_group, of_json, of_process, of_sqlite, of_pydantic]
FAULTS = {one.__name__: one for one in (*QUICK_FAULTS, of_smtp, of_httpx, of_requests, of_sqlalchemy, of_botocore, of_yaml)}


def looks_of(error):
    """Return what a method can make of the error that it is handling."""
    plain = {name: one for name, one in vars(error).items() if isinstance(one, str | int | bytes)}
    causes = error.__cause__, error.__context__
    return [type(error).__name__, str(error), repr(error), sorted(vars(error)), repr((plain, causes)), traceback.format_exc()]


# ---------------------------------------------------------------------- steps


async def work(name):
    await asyncio.sleep(Random(f"{os.getpid()} {name}").choice([0, 0, 0.002, 0.005]))
    return name


async def fail(fault):
    await asyncio.to_thread(FAULTS[fault])


def fail_in_thread(fault):
    FAULTS[fault]()


async def hang():
    await asyncio.Event().wait()


async def note(value):
    pass


# ---------------------------------------------------------------------- parts

LEAVES, SHAPES = [], []


def leaf(function):
    LEAVES.append(function)
    return function


def shape(function):
    SHAPES.append(function)
    return function


class Part:
    """One node of a method. Its seed and its name decide what it does."""

    def __init__(self, ctx, seed, faults, name):
        self.ctx, self.seed, self.faults, self.name = ctx, seed, faults, name
        self.random = Random(f"{seed} {name}")

    async def run(self, number=""):
        """Run the part with this number within this one. Return its name, and a value that depends on its task."""
        part = Part(self.ctx, self.seed, self.faults, f"{self.name}{number}")
        drawn = str(self.ctx.uuid())
        await part.random.choice(LEAVES if part.random.randrange(DEPTH_MAX) < len(part.name) - 1 else SHAPES)(part)
        await part.report("end", drawn)
        return part.name

    def inner(self):
        """Return a generator of coroutines."""
        return (self.run(number) for number in range(self.random.randint(2, 4)))

    def tasks(self):
        return [asyncio.create_task(one) for one in self.inner()]

    def any_collection(self, items):
        return self.random.choice([list, set, frozenset, iter, dict.fromkeys, lambda some: (one for one in some)])(items)

    def failing_step(self, label="fault"):
        return self.ctx.once(
            f"{self.name} {label}", self.random.choice([fail, fail_in_thread]), self.random.choice(self.faults)
        )

    async def report(self, label, value):
        await self.ctx.once(f"{self.name} {label}", note, value)
        seen[self.seed].append([self.name, label, value])

    async def report_error(self, operation, label="error"):
        try:
            await operation
        except Exception as error:
            await self.report(label, looks_of(error))


@leaf
async def step(part):
    await part.ctx.once(part.name, work, part.name)


@leaf
async def failed_step(part):
    await part.report_error(part.failing_step())


@leaf
async def failed_compensation(part):
    try:
        await part.failing_step()
    except Exception:
        await part.report_error(part.failing_step("undo"))


@leaf
async def wrapped_error(part):
    async def wrap():
        try:
            await part.failing_step()
        except Exception as error:
            raise TerminalError("refused") from error

    await part.report_error(asyncio.create_task(wrap()))


@leaf
async def failed_child(part):
    method, fault = part.ctx.actor(Child, f"{part.seed}-{part.name}").fail, part.random.choice(part.faults)
    await part.report_error(method(fault) if part.random.random() < 0.5 else (await method.start(fault)).result())


@leaf
async def timed_out_step(part):
    await part.report_error(asyncio.wait_for(part.ctx.once(part.name, hang), 0.01))


@leaf
async def failed_group(part):
    cancelled = []

    async def wait(number):
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(number)

    async def run_group():
        async with asyncio.TaskGroup() as group:
            for number in range(6):
                group.create_task(wait(number))
            group.create_task(part.failing_step())

    await part.report_error(run_group())
    await part.report("cancelled", cancelled)


@shape
async def group(part):
    async with asyncio.TaskGroup() as tasks:
        created = {tasks.create_task(one) for one in part.inner()}
    await part.report("order", [task.result() for task in created])


@shape
async def gather_of_set(part):
    await part.report("order", await asyncio.gather(*{*part.tasks()}))


@shape
async def wait_for_all(part):
    wrap = part.random.choice([asyncio.ensure_future, asyncio.gather])
    done, _ = await asyncio.wait(part.any_collection(map(wrap, part.inner())))
    await part.report("order", [one.result() for one in done])


@shape
async def wait_in_loop(part):
    tasks = part.tasks()
    pending, rounds = part.any_collection(tasks), []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        rounds.append([tasks.index(one) for one in (*done | pending, *pending, done.pop())])
        await part.report(f"round {len(rounds)}", rounds[-1])


@shape
async def as_completed(part):
    given = part.any_collection(part.inner() if part.random.random() < 0.7 else part.tasks())
    await part.report("order", [await one for one in asyncio.as_completed(given)])


@shape
async def as_completed_before(part):
    await asyncio.wait(tasks := part.tasks())
    await part.report("order", [one.result() async for one in asyncio.as_completed(part.any_collection(tasks))])


@shape
async def generator(part):
    async def results():
        for one in asyncio.as_completed(part.inner()):
            yield await one

    async for name in results():
        await part.report(f"got {name}", name)


@app.actor
@dataclass
class Child:
    def fail(self, fault: str) -> None:
        FAULTS[fault]()


@app.actor
@dataclass
class Reporter:
    async def run(self, ctx: Context, seed: int, faults: list[str]) -> None:
        seen[seed] = []
        for act in range(ACTS):
            await Part(ctx, seed, faults, str(act)).run()
            acted[seed, act].set()
            await ctx.receive(f"after act {act}", bool)


def run_act(data, act, seeds):
    """Let each call replay its earlier acts, and run this one, or return after the last. Return the ids of parked calls."""
    with launch(in_process=True, data=data, allow_tmpfs=True), app.start(), SyncClient() as client:
        methods = [client.actor(Reporter, str(seed)).run for seed in seeds]
        for seed, method in zip(seeds, methods, strict=True):
            if act == 0:
                method.start(seed, [*FAULTS])
            else:
                method.handle(1).signal(f"after act {act - 1}", True)
        for seed, method in zip(seeds, methods, strict=True):
            while not (method.handle(1).done() or acted[seed, act].wait(0.2)):
                if troubled := [*app.calls(client, status="parked"), *app.calls(client, status="retrying")]:
                    return [one.id for one in troubled]
        for method in methods if act == ACTS else ():
            method.handle(1).result()
        return []


if __name__ == "__main__":
    data, act, first, last = sys.argv[1], *map(int, sys.argv[2:])
    print(json.dumps({"parked": run_act(data, act, range(first, last)), "seen": seen}))
