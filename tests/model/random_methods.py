"""Random concurrent actor methods, written with the public API, which notice when one attempt contradicts another.

A method is a tree of `Part`s. To add a kind of part, write one function with `@kind`. Each decision that a part makes goes to
`Attempt.witness`, which stores it in a step: if that step returns another value, an earlier attempt acted on another decision.

The methods keep the manual's rules: each part ends with a recorded outcome, and no unrecorded wait is under a timeout.
All parts that receive signals compete for one name. A method that is stopped runs a second tree as its compensation.
"""

import asyncio
import contextlib
import contextvars
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import anyio

from trilogue.client import CallFailed, SyncCallHandle
from trilogue.cluster import App, Context, RetryPolicy, retried, signal_queue

PADDING = Random(0).randbytes(35_000).hex()  # One such result takes the journal over 64 KiB.
DURATIONS_S = (0, 0, 1, 1, 2, 3, 5)  # Equal durations make outcomes share a commit.
SIGNAL = "go"
UNDO = "undo"  # The names of the compensation's parts begin with this.


class Part(NamedTuple):
    kind: str
    name: str
    parts: tuple[Part, ...] = ()

    def __str__(self):
        return f"{self.kind}:{self.name}" + (f"({', '.join(map(str, self.parts))})" if self.parts else "")

    @property
    def kinds(self):
        return {self.kind}.union(*(one.kinds for one in self.parts))


class Kind(NamedTuple):
    run: Callable[[Attempt, Part], Awaitable[None]]
    widths: tuple[int, ...]  # The possible numbers of inner parts.
    excludes: tuple[str, ...]  # The kinds that cannot occur within it.


KINDS: dict[str, Kind] = {}


def kind(*widths, excludes=()):
    def register(function):
        KINDS[function.__name__] = Kind(function, widths, excludes)
        return function

    return register


def generate(seed, size=4, prefix="p"):
    """Return a method that uses only a few kinds, so that these often meet each other. Consecutive seeds cover all kinds."""
    random, numbers = Random(seed), itertools.count()
    leaves = [name for name in KINDS if not KINDS[name].widths]
    shapes = [name for name in KINDS if KINDS[name].widths]
    leaf, root = leaves[seed % len(leaves)], shapes[seed % len(shapes)]
    leaves = [leaf, leaf, *random.sample(leaves, 2)]

    def grow(name, size, shapes):
        shapes = [one for one in shapes if one not in KINDS[name].excludes]
        width = random.choice(KINDS[name].widths or [0])
        sizes = [random.randint(0, 2 * size // (width + 1)) for _ in range(width)]
        parts = [grow(random.choice(shapes if one else leaves), one - 1, shapes) for one in sizes]
        return Part(name, f"{prefix}{next(numbers)}", tuple(parts))

    return grow(root, size, ["sequence", "pause", root, *random.sample(shapes, 3)])


class Outage(Exception):
    """An injected failure, which no part handles."""


class Declined(Exception):
    """A failure that a part handles."""


@dataclass
class World:
    """Everything outside the system during one call. `outages` has pairs of a place and the visit at which it fails.

    The call is stopped from within the work of its request number `stop_in_work`. `threads` run what work does to the call.
    """

    method: Part
    seed: int
    outages: list[tuple[str, int]] = field(default_factory=list)
    stop_in_work: int = 0
    threads: Executor | None = None
    handle: SyncCallHandle | None = None
    signals: dict[int, bool] = field(default_factory=dict)  # Whether each was stored.
    events: dict[int, str] = field(default_factory=dict)  # What a reader has, by position.
    numbers: itertools.count = field(default_factory=itertools.count)
    is_stopped: bool = False  # Whether any `cancel` has returned True.
    is_compensating: bool = False
    naps: dict[str, str] = field(default_factory=dict)  # How each child's sleep has ended.
    visits: Counter = field(default_factory=Counter)
    attempts: list[Attempt] = field(default_factory=list)
    declined: set[str] = field(default_factory=set)
    returned: set[str] = field(default_factory=set)
    tickets_requested: set[str] = field(default_factory=set)
    violations: list[str] = field(default_factory=list)

    @property
    def compensation(self):
        return generate(self.seed + 1, 1, UNDO)

    @property
    def emits(self):
        return bool({"emit", "stream"} & (self.method.kinds | self.compensation.kinds))

    def require(self, holds, text):
        if not holds:
            self.violations.append(f"attempt {len(self.attempts)}: {text}")

    def visit(self, place):
        self.visits[place] += 1
        if (place, self.visits[place]) in self.outages:
            raise Outage(place)

    def signal(self):
        number = next(self.numbers)
        self.signals[number] = self.handle.signal(SIGNAL, number)

    def read(self):
        """Follow the call's events until it ends, and resume after every third."""
        after, has_ended = None, False
        while not has_ended:
            with contextlib.closing(self.handle.events(after=after)) as events:
                for _ in range(3):
                    if has_ended := (event := next(events, None)) is None:
                        break
                    for position in event.discards:
                        self.events.pop(position, None)
                    if not event.discards:
                        self.events[event.position] = event.value
                    after = event.position

    def stop(self):
        if self.handle.cancel(running=True):  # A second stop returns False while the call compensates.
            self.is_stopped = True

    def duration_s(self, name):
        return Random(f"{self.seed} {name} {len(self.attempts)}").choice(DURATIONS_S)

    async def serve(self, name, declines=False):
        """Do the work of a step or a call. Work declines only once, so that a forgotten failure changes the method's path."""
        self.require(name not in self.returned, f"{name} ran again after it had returned")
        self.visits["request"] += 1
        if self.visits["request"] == self.stop_in_work:
            await asyncio.get_running_loop().run_in_executor(self.threads, self.stop)
        elif self.visits["request"] % 3 == 2 and "receive" in self.method.kinds:
            await asyncio.get_running_loop().run_in_executor(self.threads, self.signal)
        await asyncio.sleep(self.duration_s(name))
        if declines and name not in self.declined:
            self.declined.add(name)
            raise Declined(name)
        self.visit("work")


@dataclass
class Attempt:
    world: World
    ctx: Context
    entries: list[str] = field(default_factory=list)  # What the registers must contain.
    unique: list[object] = field(default_factory=list)  # Values that no two parts may share.
    completed: list[str] = field(default_factory=list)
    received: list[int] = field(default_factory=list)
    emitted: list[str] = field(default_factory=list)  # What a reader must end with.
    children: set[str] = field(default_factory=set)  # The sleeping children that it awaits.

    async def run(self, part):
        await KINDS[part.kind].run(self, part)
        self.completed.append(part.name)
        self.world.visit("method")
        return part.name

    async def witness(self, name, value=None, declines=False):
        async def work():
            self.world.require(name.startswith(UNDO) or not self.world.is_compensating, f"{name} began after the stop")
            self.world.is_compensating |= name == UNDO
            await self.world.serve(name, declines)
            return [name, value]

        stored = await self.ctx.once(name, work)
        self.world.returned.add(name)
        self.world.require(stored == [name, value], f"{name} has {value!r:.80}, but its step returned {stored!r:.80}")

    async def compensate(self):
        """A crash also cancels the method, but then no step runs."""
        await asyncio.sleep(0)
        try:
            await self.witness(UNDO, sorted(self.completed))
            await self.run(self.world.compensation)
        except asyncio.CancelledError:
            await self.ctx.once("second stop", self.world.violations.append, "the stop was raised again")
            raise
        await self.witness(f"{UNDO} end")

    async def enter(self, name, is_named=False, **arguments):
        method = self.register(name).enter
        receipt = await (method.options(name=name) if is_named else method)(name, **arguments)
        self.entries.append(name)
        self.world.require(receipt == name + PADDING * ("pads" in arguments), f"{name} got the result {receipt:.20}")

    def register(self, name):
        return self.ctx.actor(Register, self.choose(name, "aab"))

    def choose(self, name, choices):
        """Make a choice that is the same in all attempts."""
        return Random(f"{self.world.seed} {name} {choices}").choice(choices)

    async def risk(self, name):
        """Run a step or a call that raises `Declined` the first time."""
        try:
            await getattr(self, self.choose(name, ["witness", "enter"]))(f"{name} risk", declines=True)
        except CallFailed as error:
            if error.type_name.endswith("Declined"):
                raise Declined(name) from error
            raise


app = App("methods")


@app.resource
def outside():
    raise NotImplementedError("each run passes its own World")


@app.actor
@dataclass
class Register:
    entries: list[str] = field(default_factory=list)
    tickets: int = 0

    async def enter(self, ctx: Context, name: str, at: int = 0, declines: bool = False, pads: bool = False) -> str:
        await ctx.resource(outside).serve(name, declines)
        self.entries.append(name)
        return name + PADDING * pads

    def announce(self, name: str) -> None:
        self.entries.append(f"before {name}")

    def ticket(self) -> int:
        self.tickets += 1
        return self.tickets

    def read(self) -> tuple[list[str], int]:
        return self.entries, self.tickets


@app.actor
@dataclass
class Child:
    async def nap(self, ctx: Context) -> None:
        naps = ctx.resource(outside).naps
        try:
            await ctx.sleep("nap", 120)
        except asyncio.CancelledError:
            await ctx.once("note", naps.setdefault, ctx.id, "stopped")
            raise
        await ctx.once("note", naps.setdefault, ctx.id, "woke")


@app.actor
@dataclass
class Subject:
    @retried(RetryPolicy(attempts=3, first_delay_s=1, jitter=0, timeout_s=None))
    @signal_queue(SIGNAL)
    async def run(self, ctx: Context) -> None:
        world = ctx.resource(outside)
        world.attempts.append(attempt := Attempt(world, ctx))
        try:
            await attempt.run(world.method)
            # The last timeout shares the final commit, so each signal that is ever stored must come before it.
            while "receive" in world.method.kinds and (number := await ctx.receive(SIGNAL, int, timeout=0)) is not None:
                attempt.received.append(number)
        except asyncio.CancelledError:
            await attempt.compensate()
            raise


@contextlib.contextmanager
def started(coroutines):
    tasks = [asyncio.create_task(one) for one in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()


# ---------------------------------------------------------------------- single requests


@kind()
async def step(attempt, part):
    await attempt.witness(part.name)


@kind()
async def large_step(attempt, part):
    await attempt.witness(part.name, PADDING)


@kind()
async def draw(attempt, part):
    values = [str(attempt.ctx.uuid()), attempt.ctx.random.random()]
    attempt.unique += values
    await attempt.witness(part.name, values)


@kind()
async def call(attempt, part):
    await attempt.enter(part.name)


@kind()
async def large_call(attempt, part):
    await attempt.enter(part.name, pads=True)


@kind()
async def clock_call(attempt, part):
    await attempt.enter(part.name, at=int(attempt.ctx.now.timestamp()))


@kind()
async def named_call(attempt, part):
    await attempt.enter(part.name, is_named=True, at=int(attempt.ctx.now.timestamp()))


@kind()
async def identical_call(attempt, part):
    attempt.world.tickets_requested.add(part.name)
    ticket = await attempt.ctx.actor(Register, "a").ticket()
    attempt.unique.append(ticket)
    await attempt.witness(part.name, ticket)


@kind()
async def start_and_call(attempt, part):
    await attempt.register(part.name).announce.start(part.name)
    attempt.entries.append(f"before {part.name}")
    await attempt.enter(part.name)


@kind()
async def fallback(attempt, part):
    try:
        await attempt.risk(part.name)
    except Declined:
        await attempt.witness(part.name, "declined")
    else:
        await attempt.witness(part.name, "accepted")


# ---------------------------------------------------------------------- steps that cancel their own task, and are retried


async def decline_soon():
    await asyncio.sleep(0)
    raise Declined


async def fail_in_group(waits_in_body):
    async with asyncio.TaskGroup() as group:
        group.create_task(decline_soon())
        if waits_in_body:
            await asyncio.Event().wait()


async def fail_in_anyio_group(waits_in_body):
    async with anyio.create_task_group() as group:
        group.start_soon(decline_soon)
        if waits_in_body:
            await asyncio.Event().wait()


async def time_out(handles_group):
    async with asyncio.timeout(None) as limit:
        if handles_group:
            with contextlib.suppress(ExceptionGroup):
                await fail_in_group(waits_in_body=False)
        limit.reschedule(0)
        await asyncio.Event().wait()


async def time_out_in_anyio():
    with anyio.fail_after(0):
        await asyncio.Event().wait()


async def retried_step(attempt, name, mishaps):
    """Run a step that meets a mishap in each run. It handles the last one, unless it is to use up its attempts."""
    attempts, succeeds = attempt.choose(name, [1, 2, 3]), attempt.choose(name, [True, True, False])
    service = SimpleNamespace(runs=0)

    async def work():
        mishap = attempt.choose(f"{name} {service.runs}", range(len(mishaps)))
        service.runs += 1
        earlier = asyncio.current_task().cancelling()
        try:
            await mishaps[mishap]()
        except ExceptionGroup, TimeoutError:
            await asyncio.sleep(0)
        if asyncio.current_task().cancelling() > earlier:  # A group that is failing swallows a cancellation.
            raise asyncio.CancelledError
        if service.runs < attempts or not succeeds:
            raise Declined(service.runs)
        await attempt.world.serve(name)
        return service.runs

    try:
        last = await attempt.ctx.once(name, work, retry=RetryPolicy(attempts=attempts, first_delay_s=0.001, timeout_s=None))
        attempt.world.returned.add(name)
    except Declined as error:
        [last] = error.args
    attempt.world.require(last == attempts and service.runs in (0, attempts), f"{name} ran {service.runs} times of {attempts}")
    if not succeeds:
        await attempt.witness(f"{name} has failed")


@kind()
async def group_in_step(attempt, part):
    groups = [partial(fail, waits) for fail in (fail_in_group, fail_in_anyio_group) for waits in (False, True)]
    await retried_step(attempt, part.name, [groups[0], *groups])


@kind()
async def timeout_in_step(attempt, part):
    mishaps = [
        partial(time_out, handles_group=False),
        partial(time_out, handles_group=True),
        time_out_in_anyio,
        lambda: asyncio.wait_for(asyncio.Event().wait(), 0.002),
    ]
    await retried_step(attempt, part.name, mishaps)


# ---------------------------------------------------------------------- call events, which have the form "place: text"


@kind()
async def emit(attempt, part):
    for side in "before", "after":
        attempt.ctx.emit(event := f"{part.name} {side}: the same in each attempt")
        attempt.emitted.append(event)
        await attempt.witness(f"{part.name} {side}")


@kind()
async def stream(attempt, part):
    async def work():
        events = [f"{part.name} word {number}: attempt {len(attempt.world.attempts)}" for number in range(3)]
        attempt.ctx.emit(events[0])
        await attempt.world.serve(part.name)
        for event in events[1:]:
            attempt.ctx.emit(event)
        return events

    events = await attempt.ctx.once(part.name, work)
    attempt.world.returned.add(part.name)
    attempt.emitted += events


# ---------------------------------------------------------------------- waits


@kind()
async def sleep(attempt, part):
    began, duration_s = attempt.ctx.now, attempt.choose(part.name, [0, 60, 60, 90, 120])
    await attempt.ctx.sleep(attempt.choose(part.name, ["shared", part.name]), duration_s)
    attempt.world.require((attempt.ctx.now - began).total_seconds() >= duration_s, f"{part.name} woke early")
    await attempt.witness(part.name, str(attempt.ctx.now))


@kind()
async def receive(attempt, part):
    began, timeout_s = attempt.ctx.now, attempt.choose(part.name, [0, 60, 90, 180])
    if (number := await attempt.ctx.receive(SIGNAL, int, timeout=timeout_s)) is None:
        attempt.world.require((attempt.ctx.now - began).total_seconds() >= timeout_s, f"{part.name} timed out early")
    else:
        attempt.received.append(number)
    await attempt.witness(part.name, number)


@kind()
async def sleeping_call(attempt, part):
    attempt.children.add(part.name)
    try:
        await attempt.ctx.actor(Child, part.name).nap()
    finally:
        attempt.children.discard(part.name)


# ---------------------------------------------------------------------- combinations


@kind(2, 3)
async def sequence(attempt, part):
    for one in part.parts:
        await attempt.run(one)


@kind(1)
async def pause(attempt, part):
    wait = asyncio.sleep(0.23 * attempt.world.duration_s(part.name))
    if attempt.choose(part.name, ["sleep", "request", "request"]) == "request":
        wait = contextvars.Context().run(asyncio.create_task, wait)  # The worker cannot see this timer, as with real I/O.
    await wait
    await sequence(attempt, part)


@kind(2, 3)
async def gather(attempt, part):
    await asyncio.gather(*map(attempt.run, part.parts))


@kind(1, 2)
async def gather_exceptions(attempt, part):
    outcomes = await asyncio.gather(attempt.risk(part.name), *map(attempt.run, part.parts), return_exceptions=True)
    for one in outcomes:
        if isinstance(one, BaseException) and not isinstance(one, Declined):
            raise one
    await attempt.witness(part.name, [*map(str, outcomes)])


@kind(2, 3)
async def task_group(attempt, part):
    async with asyncio.TaskGroup() as group:
        for one in part.parts:
            group.create_task(attempt.run(one))


@kind(1, 2)
async def fallback_in_parent(attempt, part):
    is_declined = False
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(attempt.run(one)) for one in part.parts]
            group.create_task(attempt.risk(part.name))
    except* Declined:
        is_declined = True
    await attempt.witness(part.name, [is_declined, *(task.cancelled() for task in tasks)])


@kind(2, 3)
async def wait(attempt, part):
    with started(map(attempt.run, part.parts)) as tasks:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await attempt.witness(part.name, sorted(task.result() for task in done))
        await asyncio.gather(*tasks)


@kind(2, 3)
async def cancel_losers(attempt, part):
    with started(map(attempt.run, part.parts)) as tasks:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    await attempt.witness(part.name, sorted(task.result() for task in done))


@kind(2, 3)
async def as_completed(attempt, part):
    with started(map(attempt.run, part.parts)) as tasks:
        for place, one in enumerate(asyncio.as_completed(tasks)):
            await attempt.witness(f"{part.name} place {place}", await one)


@kind(1, excludes=("pause",))
async def timeout(attempt, part):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(attempt.choose(part.name, [1.5, 2.6, 4.7])) as limit:
            await sequence(attempt, part)
    await attempt.witness(part.name, limit.expired())


@kind(1, excludes=("pause",))
async def wait_for(attempt, part):
    result = "late"
    with contextlib.suppress(TimeoutError):
        result = await asyncio.wait_for(attempt.run(*part.parts), attempt.choose(part.name, [1.4, 2.5, 4.6]))
    await attempt.witness(part.name, result)


@kind(3, 4)
async def semaphore(attempt, part):
    async def limited(one):
        async with permits:
            await attempt.run(one)

    permits = asyncio.Semaphore(2)
    await asyncio.gather(*map(limited, part.parts))


@kind(3, 4)
async def pool(attempt, part):
    async def work():
        while not queue.empty():
            await attempt.run(queue.get_nowait())

    queue = asyncio.Queue()
    for one in part.parts:
        queue.put_nowait(one)
    await asyncio.gather(work(), work())


@kind(2, 3)
async def producers(attempt, part):
    async def produce(one):
        await queue.put(await attempt.run(one))

    async def consume():
        for place in range(len(part.parts)):
            await attempt.witness(f"{part.name} item {place}", await queue.get())

    queue = asyncio.Queue(1)
    with started([consume(), *map(produce, part.parts)]) as tasks:
        await asyncio.gather(*tasks)
