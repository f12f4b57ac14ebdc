"""A deploy that adds a method and its caller fails no call, while old and new Ray workers run side by side."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field

import pytest

from local_system.waiting import eventually
from trilogue import App, CallStalled, Context, SyncClient
from trilogue.client.sync import with_client
from trilogue.durable.management import group_status

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 600.0
STOCKS = 12
CALLERS = 8


def release(confirms):
    app = App("rolling")

    @dataclass
    class Stock:
        reserved: list[str] = field(default_factory=list)
        confirmed: list[str] = field(default_factory=list)

        def reserve(self, order: str) -> None:
            self.reserved.append(order)

        async def hold(self, ctx: Context) -> None:
            await ctx.receive("release")

        if confirms:

            def confirm(self, order: str) -> None:
                self.confirmed.append(order)

    app.actor(Stock)

    @app.actor
    @dataclass
    class Order:
        async def place(self, ctx: Context, stock: str) -> bool:
            await ctx.actor(Stock, stock).reserve(ctx.id)
            if confirms:
                await ctx.actor(Stock, stock).confirm(ctx.id)
            return confirms

        async def audit(self, ctx: Context, stock: str) -> None:
            if confirms:
                await ctx.actor(Stock, stock).confirm.options(timeout_s=None)(ctx.id)

    return app, Stock, Order


@pytest.mark.guarantee("G12")
def test_no_call_fails_through_a_deploy_a_rollback_and_the_next_deploy(system):
    (old, Stock, Order), (new, *_) = release(False), release(True)
    numbers, results, stalled, is_done = itertools.count(), {}, {}, threading.Event()

    def place_orders():
        while not is_done.is_set():
            number = next(numbers)
            place = client.actor(Order, number).place
            try:
                results[str(number)] = place.options(timeout_s=DEADLINE_S)(str(number % STOCKS))
            except CallStalled as error:  # The old code parks an order whose confirmation the new code has begun.
                stalled[str(number)] = place.handle(error.seq)

    def await_orders(what):
        count = len(results)
        eventually(lambda: len(results) > count + 50 or any(one.done() for one in callers), DEADLINE_S, what)

    def failing():
        return with_client(client, lambda one: group_status.status(one, "rolling"))["parked"]

    with ThreadPoolExecutor(CALLERS) as threads, SyncClient() as client, ExitStack() as deploys:
        deploys.enter_context(old.start(workers=3, num_cpus=0))
        deploys.callback(is_done.set)
        callers = [threads.submit(place_orders) for _ in range(CALLERS)]
        await_orders("orders are placed")
        deploys.enter_context(new.start(workers=3, num_cpus=0))

        # A call of the new method is sure to be waiting during the rollback.
        hold = client.actor(Stock, "held").hold.start()
        audit = client.actor(Order, "audit").audit.start("held")
        eventually(lambda: len(client.history("Stock/held")) == 2, DEADLINE_S, "the audit's call is stored")
        deploys.enter_context(old.start(workers=3, num_cpus=0))
        hold.signal("release")
        eventually(lambda: "Stock/held" in str(failing()), DEADLINE_S, "the old code meets the new method")
        behind = client.actor(Order, "behind").place.start("held")

        deploys.enter_context(new.start(workers=3, num_cpus=0))
        await_orders("orders are placed again")
        is_done.set()
        for caller in callers:
            caller.result()
        stalled["behind"] = behind
        eventually(lambda: all(one.done() for one in (audit, *stalled.values())), DEADLINE_S, "the parked calls have ended")
        audit.result(DEADLINE_S)
        results |= {order: handle.result(DEADLINE_S) for order, handle in stalled.items()}
        ids = [*map(str, range(STOCKS)), "held"]
        for id in ids:
            client.actor(Stock, id).reserve.options(timeout_s=DEADLINE_S)("last")
        stocks = [new.state(client, f"Stock/{id}") for id in ids]

    reserved, confirmed = ([one for stock in stocks for one in getattr(stock, name)] for name in ("reserved", "confirmed"))
    assert sorted(reserved) == sorted([*results, *["last"] * len(ids)])
    assert len(confirmed) == len({*confirmed})
    assert {*confirmed} >= {"audit", *(order for order, has_confirmed in results.items() if has_confirmed)}
    print(f"{len(results):,} orders, of which {len(confirmed):,} were confirmed")
