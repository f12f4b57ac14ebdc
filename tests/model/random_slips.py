"""Random long methods with ordinary slips, and the interpreter that runs each either with its slips or as its slip-free twin.

A slip reads a clock, an id, an outside value or a changing list outside of a step, or repeats a step's name. The twin reads the
same in a step. Each value is used at once, as for a charge, and again after other statements, as for a refund.
"""

import asyncio
import itertools
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import NamedTuple

from trilogue import App, Context, RetryPolicy

FRESH = {"clock": time.time_ns, "id": uuid.uuid4}  # These differ in each attempt.
SLIPS = (*FRESH, "read", "decision", "list", "repeat")
WAYS = ("argument", "keyword", "closure", "nested", "name", "child", "started child", "state")
DAY = timedelta(days=1)


class Statement(NamedTuple):
    """A payment, a wait, `tasks`, or one of `SLIPS` around its `inner` statements. `way` says how a payment gets its value."""

    kind: str
    site: int
    way: str = ""
    inner: tuple[Statement, ...] = ()

    def __repr__(self):
        return f"{self.kind}{self.site}" + f"/{self.way}" * bool(self.way) + (f"{[*self.inner]}" if self.inner else "")


def generate(seed):
    """Return a method that has one kind of slip. Consecutive seeds cover all kinds."""
    random, sites, slip = Random(seed), itertools.count(), SLIPS[seed % len(SLIPS)]

    def one(kind, depth, is_in_task):
        ways = WAYS[:4] if kind == "repeat" else WAYS[:-1] if is_in_task else WAYS  # Tasks would race for the state.
        if kind == "tasks":
            inner = [Statement("block", next(sites), "", block(depth - 1, True)) for _ in range(2)]
        else:
            inner = block(depth - 1, is_in_task) if kind == slip else ()
        return Statement(kind, next(sites), random.choice(ways) if kind in (slip, "pay") else "", tuple(inner))

    def block(depth, is_in_task):
        kinds = ["pay", "sleep", "sleep", "receive", *(["tasks", slip] if depth > 0 else [])]
        return tuple(one(random.choice(kinds), depth, is_in_task) for _ in range(random.randint(1, 2)))

    return (*block(1, False), one(slip, 2, False), *block(0, False))


@dataclass
class World:
    """The outside of one system. Its values change on some days, and some never."""

    seed: int
    methods: dict[str, tuple[Statement, ...]] = field(default_factory=dict)
    day: int = 0
    provided: dict[str, tuple] = field(default_factory=dict)  # The effects of steps by their keys, as a provider keeps them.
    open: set[str] = field(default_factory=set)  # The keys of steps with varying names that have not returned.

    def version(self, site):
        random = Random(f"{self.seed} {site}")
        chance = random.choice([0, 0.3, 0.6])
        return sum(random.random() < chance for _ in range(self.day))

    def read(self, kind, site):
        if kind in FRESH:
            return str(FRESH[kind]())
        version = self.version(site)
        people = [f"person {(version + place) % 3}" for place in range(2)]
        return {"read": str(10 + version), "decision": version % 2 == 0, "list": people}[kind]

    def provide(self, key, call, label, value, is_open=False):
        """No journal has a step that a crash has interrupted. So its later run counts, even if that has another name."""
        self.provided[key] = call, label, value
        self.open |= {key} if is_open else set()


app = App("slips")


@app.resource
def outside():
    raise NotImplementedError("each run passes its own World")


@app.actor
@dataclass
class Ledger:
    entries: list[tuple[str, str]] = field(default_factory=list)

    def enter(self, label: str, value: str) -> None:
        self.entries.append((label, value))

    def read(self) -> list[tuple[str, str]]:
        return self.entries


@app.actor(retry=RetryPolicy(attempts=2, first_delay_s=1, jitter=0))
@dataclass
class Job:
    value: str = ""

    async def run(self, ctx: Context, method: str, has_slips: bool) -> None:
        await Interpreter(self, ctx, ctx.resource(outside), has_slips).block(ctx.resource(outside).methods[method], "")

    def _provide(self, world, key, call, label):
        world.provide(key, call, label, self.value)


class Interpreter:
    """One attempt. A `path` has the passes of the loops around a statement."""

    def __init__(self, job, ctx, world, has_slips):
        self.job, self.ctx, self.world, self.has_slips = job, ctx, world, has_slips

    async def block(self, statements, path):
        for one in statements:
            await getattr(self, "value" if one.kind in (*FRESH, "read") else f"_{one.kind}")(one, f"{path}/{one.site}")

    async def read(self, one, path):
        if self.has_slips:
            return self.world.read(one.kind, one.site)
        return await self.ctx.once(f"read {path}", self.world.read, one.kind, one.site)

    async def pay(self, way, label, value, name=None):
        ctx, world, name = self.ctx, self.world, name or label
        key = f"{ctx.id} {name}"
        if way == "argument":
            await ctx.once(name, world.provide, key, ctx.id, label, value)
        elif way == "keyword":
            await ctx.once(name, world.provide, key, ctx.id, label=label, value=value)
        elif way == "closure":
            await ctx.once(name, lambda: world.provide(key, ctx.id, label, value))
        elif way == "nested":
            order = {"lines": [*range(500), {value}]}
            await ctx.once(name, lambda order: world.provide(key, ctx.id, label, *order["lines"][-1]), order)
        elif way == "name":
            await ctx.once(f"{name} {value}", lambda: world.provide(f"{key} {value}", ctx.id, label, value, is_open=True))
            world.open.discard(f"{key} {value}")
        elif way == "child":
            await ctx.actor(Ledger, ctx.id).enter(label, value)
        elif way == "started child":
            await (await ctx.actor(Ledger, ctx.id).enter.start(label, value)).result()
        else:
            self.job.value = value
            await ctx.once(name, self.job._provide, world, key, ctx.id, label)

    async def _pay(self, one, path):
        await self.pay(one.way, f"pay {path}", "fixed")

    async def _sleep(self, one, path):
        await self.ctx.sleep(path, DAY)

    async def _receive(self, one, path):
        await self.ctx.receive(path, timeout=DAY)

    async def _tasks(self, one, path):
        await asyncio.gather(*(self.block(task.inner, path) for task in one.inner))

    async def value(self, one, path):
        value = await self.read(one, path)
        await self.pay(one.way, f"charge {one.kind} {path}", value)
        await self.block(one.inner, path)
        await self.pay(one.way, f"refund {one.kind} {path}", value)

    async def _decision(self, one, path):
        verb = "ship" if await self.read(one, path) else "cancel"
        await self.pay(one.way, f"{verb} {path}", "fixed")
        await self.block(one.inner, path)
        await self.pay(one.way, f"confirm {verb} {path}", "fixed")

    async def _list(self, one, path):
        for index, person in enumerate(await self.read(one, path)):
            await self.pay(one.way, f"salary {path} {index}", person)
            await self.block(one.inner, f"{path}.{index}")

    async def _repeat(self, one, path):
        for month in range(2):
            await self.pay(one.way, f"rent {path} {month}", "fixed", f"rent {path}" if self.has_slips else None)
            await self.block(one.inner, f"{path}.{month}")


def effects_of(system, world, call):
    """Count a call's effects. A fresh value is replaced by whether it is the one that was charged."""
    entries = [(label, value) for key, (own, label, value) in world.provided.items() if own == call and key not in world.open]
    entries += system.client.actor(Ledger, call).read()
    charged = {label.removeprefix("charge"): value for label, value in entries}
    fresh = tuple(f" {kind} " for kind in FRESH)
    parts = ((label, label.removeprefix("charge").removeprefix("refund"), value) for label, value in entries)
    return Counter((label, value == charged.get(rest) if rest.startswith(fresh) else value) for label, rest, value in parts)
