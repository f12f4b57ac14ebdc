"""The handlers whose states are in the golden files. Each release runs them to write its files; the current code resumes
them."""

import asyncio
import os
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal

from pydantic import BaseModel

from trilogue.cluster import App

app = App("golden")
WRITING = "GOLDEN_WRITING" in os.environ
steps_stored = []


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)
    raw: bytes = b""


class Invoice(BaseModel):
    total: Decimal = Decimal(0)
    due: date | None = None


@app.on("dict-*")
def tally(event, ctx):
    ctx.state.setdefault("seen", []).append([event.seq, event.body, 0.5, None])
    ctx.send("tallied", b"%d" % event.seq)


@app.on("dataclass-*", state=Basket)
def basket(event, ctx):
    ctx.state.items.append(event.body.decode())
    ctx.state.raw += b"\xff"


@app.on("pydantic-*", state=Invoice)
def invoice(event, ctx):
    ctx.state.total += Decimal(event.body.decode())
    ctx.state.due = ctx.state.due or date(2030, 2, 28)


@app.on("timer-*")
def timers(event, ctx):
    if event.timer:
        ctx.state["fired"].append([event.timer, event.body])
    elif event.body == b"set":
        ctx.state["fired"] = []
        ctx.later(hours=1, name="soon", body=b"wake up")
        ctx.later(days=36_500, name="distant", body=b"too early")


@app.on("step-*")
async def step(event, ctx):
    result = await ctx.once("pay", lambda: "paid by the release" if WRITING else "paid a second time")
    if WRITING:  # The process is killed here: the step is stored, and the event is not committed.
        steps_stored.append(result)
        await asyncio.Event().wait()
    ctx.state["result"] = result
