"""The actors that golden files have from 0.7.0 on. As in `golden_actors.py`, never rename or change one."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from enum import Enum, Flag
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from golden_actors import AUTHOR, WRITING, fails_at_once
from golden_travels import signed, suspended
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, retried

WINDOW_ROWS = 3_000
bugs: dict[str, Exception] = {}
"""The error that the next payment of each of these orders raises."""

app = App("orders")

# The current code has edited these classes, so only the stored names give their values the right meaning.
Stage = Enum("Stage", "OPEN PAID" if WRITING else "DRAFT OPEN PAID", module=__name__)
Extra = Flag("Extra", "GIFT EXPRESS INSURED" if WRITING else "INSURED GIFT EXPRESS", module=__name__)
Size = NamedTuple("Size", [(name, int) for name in (("width", "height") if WRITING else ("height", "width"))])


class Carrier(Enum):
    POST = 1


class Declined(TerminalError):
    pass


def named():
    return {"stage": Stage.PAID, "extras": Extra.GIFT | Extra.EXPRESS, "size": Size(width=3, height=4)}


def samples():
    """Return the values that release 0.6.0 could not store, or not load in another process."""
    return {
        "row": next(pd.DataFrame({"item": ["tea"], "price": [3]}).itertuples(index=False)),
        "made": make_dataclass("Coupon", ["code"], frozen=True)("TEA"),
        "objects": np.array([Stage.PAID, None, "ü"], object),
        "texts": np.array(["tea", "ü"], np.dtypes.StringDType()),
        "pandas array": pd.array([1, None], "Int64"),
        "cells": pd.DataFrame({"carrier": [Carrier.POST]}),
    }


def window(first):
    """Return rows with a bitmap, offsets and codes, all of which shift when `first` grows by a few rows."""
    rows = range(first, first + WINDOW_ROWS)
    texts = pd.array([None if k * k % 1009 % 3 == 0 else "x" * (k * k % 1013 % 7) + str(k) for k in rows], "string[pyarrow]")
    kinds = ["bb" if k == 5 else "abcde"[k * k % 1019 % 5] for k in rows]  # Dropping row 5 renumbers only the later codes.
    return pd.DataFrame({"text": texts, "kind": pd.Categorical(kinds)})


def deliver():
    if WRITING:
        raise ConnectionError("nobody is at home")
    return AUTHOR


@app.actor
@dataclass
class Order:
    @fails_at_once
    async def pay(self, ctx: Context, waits: bool = False) -> list[str]:
        """Return the key under which it has charged, who has done that, and its present key."""
        charged = await ctx.once("charge", signed, ctx.key)
        if ctx.id in bugs:
            raise bugs.pop(ctx.id)
        if waits:
            await suspended(ctx, ctx.receive("go"))
        return [*charged, ctx.key]

    async def ship(self, ctx: Context) -> str:
        return await ctx.once("deliver", deliver, retry=RetryPolicy(first_delay_s=3600, max_delay_s=3600))


@app.actor
@dataclass
class Cart:
    @retried(RetryPolicy(attempts=2, first_delay_s=0.01))
    async def buy(self, ctx: Context) -> list[list[str]]:
        """The first attempt fails with one child, while the other is outstanding."""
        return await asyncio.gather(*(ctx.actor(Order, id).pay(waits=True) for id in ("sibling", "child")))


@app.actor
@dataclass
class Stock:
    things: dict[str, Any] = field(default_factory=dict)

    def put(self, things: dict[str, Any]) -> None:
        self.things = things

    def fill(self) -> None:
        self.things = samples()

    def slide(self, first: int) -> None:
        self.things["window"] = window(first)
