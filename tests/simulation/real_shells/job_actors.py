"""The app of a `JobsRun`. Its steps call a mock service, which writes the `diary`. Each run has its own process and diary."""

import asyncio
import contextlib
from collections.abc import Awaitable
from dataclasses import dataclass, replace

from real_shells.job_diary import ALLOWANCES, CAP, ServiceDiary, ServiceRequest
from real_shells.world import BEGIN_S, Process
from trilogue import App, Context, RetryPolicy

SLEEP_S = 1.5  # Long enough for a call to be suspended.
SECTIONS = 3

app = App("jobs")
limits = {name: app.limit(name, **one._asdict()) for name, one in ALLOWANCES.items() if name != CAP}
diary = ServiceDiary()


@dataclass(frozen=True)
class JobOrder:
    """A job of `size` items. `fan_out` names a method of `BatchJob`, and `shape` a case of `process_item`."""

    name: str
    size: int
    limits: tuple[str, ...] = ()  # The outermost comes first.
    request_s: float = 0.05
    fan_out: str = "gather"
    shape: str = "step"
    is_capped: bool = False
    timeout_s: float | None = None
    delay_s: float = 0.0  # Before the user starts it.


def now_s() -> float:
    return asyncio.get_running_loop().time() - BEGIN_S


def costs_of(order: JobOrder, number: int) -> dict[str, int]:
    return {name: 60 if name == "tokens" and number % 8 < 2 else 1 for name in order.limits}


def arrive(order: JobOrder, item: str, costs: dict[str, int]) -> ServiceRequest:
    worker = asyncio.get_running_loop()
    assert isinstance(worker, Process)
    worker.world.note("request", item)
    diary.requests.append(ServiceRequest(order.name, item, costs, worker.name, now_s()))
    return diary.requests[-1]


async def request(order: JobOrder, item: str, costs: dict[str, int]) -> None:
    entry = arrive(order, item, costs | {CAP: 1} if order.is_capped else costs)
    try:
        await asyncio.sleep(order.request_s)
    finally:
        entry.ended_s = now_s()


async def limited_request(order: JobOrder, item: str, costs: dict[str, int], entered: int = 0) -> None:
    if entered == len(costs):
        await request(order, item, costs)
    else:
        name = [*costs][entered]
        async with limits[name](cost=costs[name]):
            await limited_request(order, item, costs, entered + 1)


async def request_in_task(order: JobOrder, item: str, costs: dict[str, int]) -> None:
    await asyncio.create_task(limited_request(order, item, costs))


async def wait_beside_request(order: JobOrder, item: str) -> None:
    async def wait() -> None:
        async with limits[order.limits[0]]():
            pass

    await asyncio.gather(request(order, item, {}), wait())


async def submit(order: JobOrder, item: str, costs: dict[str, int]) -> None:
    arrive(order, item, costs).spans_steps = True


async def fetch(item: str) -> None:
    for entry in diary.requests:
        if entry.item == item:
            entry.ended_s = min(entry.ended_s, now_s())


def call_item(ctx: Context, order: JobOrder, number: int) -> Awaitable[None]:
    return ctx.actor(CappedItem if order.is_capped else FreeItem, f"{ctx.id}/{number}").process(order, number)


async def process_item(ctx: Context, order: JobOrder, number: int) -> None:
    costs = costs_of(order, number)
    match order.shape:
        case "step":
            retry = RetryPolicy(attempts=1, timeout_s=order.timeout_s)
            await ctx.once("request", limited_request, order, ctx.id, costs, retry=retry)
        case "task in step":
            await ctx.once("request", request_in_task, order, ctx.id, costs)
        case "wait beside request":
            await ctx.once("request", wait_beside_request, order, ctx.id)
        case "sleep first":
            await ctx.sleep("until it is due", SLEEP_S)
            await ctx.once("request", limited_request, order, ctx.id, costs)
        case "sleep in block":
            async with limits[order.limits[0]]():
                await ctx.once("submit", submit, order, ctx.id, costs)
                await ctx.sleep("poll", SLEEP_S)
                await ctx.once("fetch", fetch, ctx.id)
        case "call in block":
            async with limits[order.limits[0]]():
                await ctx.once("request", request, order, ctx.id, costs)
                await call_item(ctx, replace(order, shape="nothing"), 0)


@app.actor
@dataclass
class FreeItem:
    async def process(self, ctx: Context, order: JobOrder, number: int) -> None:
        await process_item(ctx, order, number)


@app.actor(concurrency=ALLOWANCES[CAP].concurrency, lend_permits=True)
@dataclass
class CappedItem:
    async def process(self, ctx: Context, order: JobOrder, number: int) -> None:
        await process_item(ctx, order, number)


@app.actor
@dataclass
class BatchJob:
    async def gather(self, ctx: Context, order: JobOrder) -> None:
        await asyncio.gather(*(call_item(ctx, order, number) for number in range(order.size)))

    async def tree(self, ctx: Context, order: JobOrder) -> None:
        """Divide the items among further actors."""
        sections = [replace(order, size=len(range(first, order.size, SECTIONS))) for first in range(SECTIONS)]
        await asyncio.gather(*(ctx.actor(BatchJob, f"{ctx.id}/{k}").gather(one) for k, one in enumerate(sections)))

    async def window(self, ctx: Context, order: JobOrder) -> None:
        """Create all calls at once, await two at a time, and return normally after a stop."""
        places = asyncio.Semaphore(2)

        async def admit(call: Awaitable[None]) -> None:
            async with places:
                await call

        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*(admit(call_item(ctx, order, number)) for number in range(order.size)))

    async def steps(self, ctx: Context, order: JobOrder) -> None:
        """Make all requests in this call's own steps."""
        items = {f"{ctx.id}/{number}": costs_of(order, number) for number in range(order.size)}
        await asyncio.gather(*(ctx.once(item, limited_request, order, item, costs) for item, costs in items.items()))
