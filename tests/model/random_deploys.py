"""Random long methods, ordinary edits of them, and an interpreter that runs whichever release is deployed.

Each statement pays an amount of its own, so the payments show how often it took effect, and its receipt whose outcome it got.
In half of the methods, these amounts look like phone numbers or Unix times.
"""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import timedelta
from random import Random
from typing import NamedTuple

from trilogue import App, Context, signal_queue

DAYS = 4
CALLS = ("awaited", "timed", "started")
PAYMENTS = ("step", *CALLS)
EDITS = ("amount", "argument", "remove", "add", "swap")
SITES_MAX = 1000
app = App("deploys")


@dataclass(frozen=True)
class Statement:
    """A payment, a wait, or `tasks` that run together. A "timed" call is awaited under a timeout."""

    site: int
    kind: str
    wallet: str = ""
    counts_days: bool = False  # Whether its arguments differ from day to day.
    base: int = 0
    raised: int = 0
    notes: int = 0
    tasks: tuple[tuple[Statement, ...], ...] = ()

    def __repr__(self):
        if self.kind == "tasks":
            return f"tasks{[*map(list, self.tasks)]}"
        extras = ["day"] * self.counts_days + ["note"] * self.notes
        return "+".join([f"{self.kind} {self.wallet}{self.amount}", *extras])

    @property
    def amount(self):
        return self.base + 100 * self.site + self.raised


def site_of(amount):
    return amount // 100 % SITES_MAX


class Release(NamedTuple):
    first: tuple[Statement, ...]
    daily: tuple[Statement, ...]
    last: tuple[Statement, ...]

    def passes(self):
        """Return how often each payment is reached."""
        parts = zip(self, (1, DAYS, 1), strict=True)
        return {one.site: times for part, times in parts for one in leaves(part) if one.kind in PAYMENTS}


class Edit(NamedTuple):
    kind: str
    statement: Statement
    is_ambiguous: bool  # Whether it adds, removes or moves a call while another goes to the same actor.


def leaves(statements):
    for one in statements:
        yield from (leaf for task in one.tasks for leaf in leaves(task)) if one.kind == "tasks" else [one]


class Generator:
    def __init__(self, seed):
        self.random = Random(seed)
        self._base = self.random.choice([0, 2_125_500_000])
        self._sites = itertools.count(1)
        self._calls = {}  # The wallet of each call in any release so far.

    def payment(self):
        random = self.random
        kind = random.choice(["step", "step", "awaited", *CALLS])
        return Statement(next(self._sites), kind, random.choice("aab"), random.random() < 0.3, self._base)

    def block(self, least, most, may_fork=True):
        def one():
            if may_fork and self.random.random() < 0.2:
                return Statement(0, "tasks", tasks=tuple(self.block(1, 2, False) for _ in range(self.random.randint(2, 3))))
            return self.payment()

        return tuple(one() for _ in range(self.random.randint(least, most)))

    def release(self):
        wait = Statement(0, self.random.choice(["sleep", "signal", "signal or sleep"]))
        return Release(self.block(0, 2), (*self.block(2, 3), wait), self.block(0, 1))

    def edited(self, release):
        """Return the next release, and its edit."""
        while True:
            name, kind = self.random.choice(["first", "daily", "daily"]), self.random.choice(EDITS)
            if (found := self._edited_block(getattr(release, name), kind)) is not None:
                block, concerned = found
                new = release._replace(**{name: block})
                calls = self._calls
                calls |= {one.site: one.wallet for part in (*release, *new) for one in leaves(part) if one.kind in CALLS}
                has_twin = any(
                    calls[one.site] == calls[site]
                    for one in concerned
                    if one.site in calls
                    for site in calls.keys() - {one.site}
                )
                return new, Edit(kind, concerned[0], kind in ("remove", "add", "swap") and has_twin)

    def _edited_block(self, block, kind):
        if not block:
            return None
        at = self.random.randrange(len(block))
        before, one, after = block[:at], block[at], block[at + 1 :]
        if one.kind == "tasks" and (kind != "add" or self.random.random() < 0.7):
            index = self.random.randrange(len(one.tasks))
            if (found := self._edited_block(one.tasks[index], kind)) is None:
                return None
            task, concerned = found
            return (*before, replace(one, tasks=(*one.tasks[:index], task, *one.tasks[index + 1 :])), *after), concerned
        if kind == "add":
            return (*before, new := self.payment(), one, *after), [new]
        if one.kind not in PAYMENTS:
            return None
        if kind == "swap":
            return ((*before, after[0], one, *after[1:]), [one, after[0]]) if after and after[0].kind in PAYMENTS else None
        changed = {
            "amount": [replace(one, raised=one.raised + 1)],
            "argument": [replace(one, notes=one.notes + 1)],
            "remove": [],
        }
        return (*before, *changed[kind], *after), [one]


@dataclass
class World:
    """What one run observes. `release` returns the code that a new attempt runs."""

    release: object
    charges: Counter = field(default_factory=Counter)  # By site.
    steps: Counter = field(default_factory=Counter)  # By site and day.


worlds: list[World] = []


@app.actor
@dataclass
class Wallet:
    amounts: list[int] = field(default_factory=list)

    def charge(self, amount: int, note: str = "") -> int:
        self.amounts.append(amount)
        return amount


async def pay(site, day, amount):
    worlds[-1].steps[site, day] += 1
    return amount


@app.actor
@dataclass
class Plan:
    @signal_queue("next")
    async def run(self, ctx: Context) -> list[tuple[int, int]]:
        release, receipts = worlds[-1].release(), []

        async def perform(statements, day):
            for one in statements:
                amount, note = one.amount, f"{str(day) * one.counts_days}{'note' * one.notes}"
                if one.kind == "tasks":
                    await asyncio.gather(*(perform(task, day) for task in one.tasks))
                elif one.kind == "step":
                    receipts.append((one.site, await ctx.once(f"pay {one.site} {day}", pay, one.site, day, amount)))
                elif one.kind == "awaited":
                    receipts.append((one.site, await ctx.actor(Wallet, one.wallet).charge(amount, note)))
                elif one.kind == "timed":
                    receipts.append((one.site, await asyncio.wait_for(ctx.actor(Wallet, one.wallet).charge(amount, note), 600)))
                elif one.kind == "started":
                    await ctx.actor(Wallet, one.wallet).charge.start(amount, note)
                else:
                    await wait(ctx, one.kind)

        await perform(release.first, -1)
        for day in range(DAYS):
            await perform(release.daily, day)
        await perform(release.last, DAYS)
        return receipts


async def wait(ctx, kind):
    if kind == "sleep":
        await ctx.sleep("day", timedelta(days=1))
    elif kind == "signal":
        await ctx.receive("next")
    else:
        tasks = [asyncio.ensure_future(one) for one in (ctx.receive("next"), ctx.sleep("day", timedelta(days=2)))]
        _, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
