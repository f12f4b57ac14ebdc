"""Stopping and signalling calls over HTTP, and who may do that."""

import asyncio
import contextlib
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any
from urllib.parse import quote

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from members import Http, holder, keyed_gateway
from trilogue import App, Client, Context, RetryPolicy, caller_may_signal, exposed, read_only, retried, signal_queue
from trilogue.client import UsageError
from trilogue.cluster.gateway import Gateway

app = App("shop")
SUSPENDED_S = 3
"""A call that only waits is suspended after less than this."""
ALL = {"read": ["*"], "write": ["*"]}


@app.actor
@dataclass
class Order:
    @exposed
    async def refund(self, ctx: Context) -> str:
        return "paid" if await ctx.receive("approval", bool) else "refused"

    @exposed
    @caller_may_signal("answer")
    @caller_may_signal("tool/*")
    @signal_queue("answer")
    async def ask(self, ctx: Context, names: list[str]) -> list[Any]:
        return [await ctx.receive(name, Any) for name in names]

    @exposed
    @caller_may_signal("price")
    async def quote(self, ctx: Context, padding: str = "") -> Decimal | None:
        ctx.emit("waiting for a price")
        return await ctx.receive("price", Decimal)

    @exposed
    @retried(RetryPolicy(attempts=1))
    async def book(self, ctx: Context) -> None:
        await ctx.once("hold", str)
        raise KeyError("seat")

    @caller_may_signal("answer")
    async def audit(self, ctx: Context) -> None:
        await ctx.receive("approval", bool)


@app.actor
@dataclass
class RushOrder(Order):
    @exposed
    async def ask(self, ctx: Context, names: list[str]) -> list[Any]:
        return await super().ask(ctx, names)


@contextlib.asynccontextmanager
async def shop(system):
    """Yield the requests of two members and of a manager."""
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        yield holder(gateway, "ann", **ALL), holder(gateway, "bob", **ALL), holder(gateway, "boss", **ALL, trim=["Order/*"])


async def start(http: Http, path: str, **arguments: Any) -> str:
    return (await http("POST", f"actor/{path}", arguments, prefer="respond-async")).headers["location"]


def refusal(response: AsgiRequest) -> tuple[int, str]:
    return response.status, response.json.get("detail")


@in_system
async def test_a_member_cannot_approve_its_own_call_but_a_manager_can(system):
    async with shop(system) as (ann, bob, boss):
        call = await start(ann, "Order/a/refund")
        status, detail = refusal(await ann("POST", f"{call}/signals/approval", True))
        assert (status, "Order.refund" in detail, "@caller_may_signal" in detail) == (403, True, True)
        assert (await bob("POST", f"{call}/signals/approval", True)).status == 403
        assert (await boss("POST", f"{call}/signals/approval", False)).json == {"stored": True}
        assert (await ann("GET", call)).json == "refused"
        assert (await boss("POST", f"{call}/signals/approval", True)).json == {"stored": False}
        assert (await ann("POST", f"{call}/cancel")).json == {"cancelled": False}


@in_system
async def test_only_the_caller_sends_the_listed_signals_and_a_key_counts_once_for_each_member(system):
    async with shop(system) as (ann, bob, boss):
        names = ["answer", "answer", "tool/7/cancel", "tool/ü ?%", "answer"]
        call = await start(ann, "Order/a%2F1%2Fsignals/ask", names=names)
        assert (await bob("POST", f"{call}/signals/answer", "bob's")).status == 403
        assert (await ann("POST", f"{call}/signals/answers", "unlisted")).status == 403
        for http, name, value, key in [
            (ann, "answer", 1, "k"),
            (ann, "answer", 1, "k"),
            (boss, "answer", 2, "k"),
            (ann, names[2], {"a": ["\n😀"]}, "k"),
            (ann, names[3], 2**70, "k"),
            (ann, "answer", None, "l"),
        ]:
            response = await http("POST", f"{call}/signals/{quote(name, safe='')}", value, idempotency_key=key)
            assert response.json == {"stored": True}
        assert (await ann("GET", call)).json == [1, 2, {"a": ["\n😀"]}, 2**70, None]
        assert (await ann("POST", f"{call}/signals/answer", None, idempotency_key="l")).json == {"stored": True}
        overridden = await start(ann, "RushOrder/a/ask", names=["answer"])
        assert (await ann("POST", f"{overridden}/signals/answer", 1)).status == 403


@in_system
async def test_a_second_click_is_not_stored_whoever_makes_it(system):
    async with shop(system) as (ann, _, boss):
        call = await start(ann, "Order/1/ask", names=["tool/1", "tool/2"])
        for name in ("tool%2F2", "tool%2F1"):  # The first comes before its wait.
            clicks = [(ann, "k"), (ann, "k"), (ann, "l"), (boss, "k")]
            responses = [
                await http("POST", f"{call}/signals/{name}", at, idempotency_key=key) for at, (http, key) in enumerate(clicks)
            ]
            assert [response.json["stored"] for response in responses] == [True, True, False, False]
        assert (await ann("GET", call)).json == [0, 0]


@in_system
async def test_a_member_stops_its_own_calls_and_a_manager_anybody_s(system):
    async with shop(system) as (ann, bob, boss):
        running, waiting, last = [await start(ann, "Order/a/refund") for _ in range(3)]
        await asyncio.sleep(SUSPENDED_S)
        assert {(await bob("POST", f"{call}/cancel")).status for call in (running, waiting)} == {403}
        assert (await ann("POST", f"{running}/cancel?running=false")).json == {"cancelled": False}
        assert (await ann("POST", f"{waiting}/cancel?running=false")).json == {"cancelled": True}
        for http, call in ((ann, running), (ann, running), (boss, last)):
            assert (await http("POST", f"{call}/cancel")).json == {"cancelled": True}
        for call in (running, waiting, last):
            response = await ann("GET", call)
            assert (response.status, response.json["error"]["type"]) == (422, "CallCancelled")


@in_system
async def test_whose_call_a_program_makes(system):
    address = ",".join(system.known.addresses)
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        async with Client("ann", address=address, token=TOKEN) as as_ann, Client(address=address, token=TOKEN) as nameless:
            await as_ann.actor(Order, "hers").refund.start()
            await as_ann.actor(Order, "closed").audit.start()
            await nameless.actor(Order, "nobodys").refund.start()
        [message] = await system.client.history("Order/nobodys")
        ann, boss = holder(gateway, "ann", **ALL), holder(gateway, "boss", trim=["*"])
        namesake = holder(gateway, message.sender, **ALL)
        assert (await namesake("POST", "result/Order/nobodys/1/cancel")).status == 403
        assert (await namesake("POST", f"{await start(namesake, 'Order/own/refund')}/cancel")).json == {"cancelled": True}
        for http in (ann, boss):
            for suffix, value in (("cancel", b""), ("signals/approval", True)):
                status, detail = refusal(await http("POST", f"result/Order/closed/1/{suffix}", value))
                assert (status, "Order.audit is not marked @exposed" in detail) == (403, True)
        assert (await ann("POST", "result/Order/closed/1/signals/answer", True)).json == {"stored": True}
        assert (await holder(gateway, "ann", read=["*"])("POST", "result/Order/hers/1/cancel")).status == 403
        assert (await ann("POST", "result/Order/hers/1/cancel")).json == {"cancelled": True}


@pytest.mark.part("web")
@pytest.mark.parametrize("padding", ["", "a message that moves the journal into its log " * 1_000], ids=["short", "long"])
@in_system
async def test_a_sleeping_call_stays_its_caller_s_after_its_message_is_gone(system, padding):
    async with shop(system) as (ann, bob, _):
        call = await start(ann, "Order/a/quote", padding=padding)
        await asyncio.sleep(SUSPENDED_S)
        await system.client.trim("Order/a", before=2)
        assert await system.bodies("Order/a") == []
        assert (await ann("GET", call, prefer="wait=1")).status == 202
        assert (await bob("POST", f"{call}/cancel")).status == 403
        assert (await ann("POST", f"{call}/signals/approval", True)).status == 403
        stream = ann("GET", f"{call}/events")
        await system.divide(2)
        for _ in range(2):
            assert (await ann("POST", f"{call}/signals/price", "10.50", idempotency_key="k")).json == {"stored": True}
            assert (await ann("GET", call)).json == "10.50"
        assert [(await stream).body.count(text) for text in (b"waiting for a price", b"event: end")] == [1, 1]
        assert (await ann("POST", f"{call}/cancel")).json == {"cancelled": False}


@in_system
async def test_a_failed_call_stays_its_caller_s_and_its_result_names_the_run_that_compensates(system):
    async with shop(system) as (ann, bob, _):
        call = await start(ann, "Order/a/book")
        assert "resumed_as" not in (await ann("GET", call)).json["error"]
        await system.client.trim("Order/a", before=2)
        assert (await bob("POST", f"{call}/cancel")).status == 403
        assert (await ann("POST", f"{call}/cancel")).json == {"cancelled": True}
        assert (await ann("GET", call)).json["error"]["resumed_as"] == 2


@pytest.mark.part("web")
@in_system
async def test_mistakes_are_named_and_leave_the_call_waiting(system):
    gateway = Gateway(client=system.new_client)
    http = partial(AsgiRequest, gateway)
    async with system.working(app):
        call = await start(http, "Order/a/refund")
        await asyncio.sleep(SUSPENDED_S)
        approval = f"{call}/signals/approval"
        for path, value, status, cause in [
            (approval, b"", 400, "the body is empty"),
            (approval, b"yes", 400, "value is not valid JSON"),
            (approval, b"NaN", 400, "value is not valid JSON"),
            (approval, b'"\\ud800"', 400, "value is not valid JSON"),
            (approval, b"[" * 5_000 + b"]" * 5_000, 400, "nested"),
            (approval, "x" * 70_000, 413, "65,536"),
            (approval, "x" * 700_000, 413, "65,536"),
            (approval, [1], 400, "has refused the signal 'approval'"),
            (f"{approval}?value=true", True, 400, "no query"),
            (f"{call}/signals/", True, 400, "not a valid signal name"),
            (f"{call}/signals/{'n' * 256}", True, 400, "not a valid signal name"),
            (f"{call}/signals/%ff", True, 400, "UTF-8"),
            (f"{call}/signals/a/b", True, 404, "percent-encoded"),
            (f"{call}/signal/approval", True, 404, "/signals/NAME"),
            (call, True, 405, "use GET"),
            (f"{call}/cancel?running=no", b"", 400, "true or false"),
            (f"{call}/cancel?force=true", b"", 400, "no parameter 'force'"),
            (f"{call}/cancel", {"running": False}, 400, "?running=false"),
            ("result/Order/a/2/cancel", b"", 404, "has no call 2"),
            ("result/Order/a/2/signals/approval", True, 404, "has no call 2"),
            ("result/Order/a/first/cancel", b"", 400, "not the seq"),
            ("result/Basket/a/1/cancel", b"", 404, "no actor class 'Basket'"),
        ]:
            response = await http("POST", path, value)
            assert (response.status, cause in response.json["detail"]) == (status, True), (path, response.body)
        assert [(await http("GET", path)).headers["allow"] for path in (approval, f"{call}/cancel")] == ["POST", "POST"]
        assert (await http("POST", approval, True, member="anybody")).json == {"stored": True}
        assert (await http("GET", call)).json == "paid"
    await gateway.close()


@in_system
async def test_members_cannot_use_up_the_room_for_signals(system):
    async with shop(system) as (ann, _, _):
        call = await start(ann, "Order/a/ask", names=["last"])
        responses = [await ann("POST", f"{call}/signals/answer", "x" * 20_000) for _ in range(4)]
        assert [(one.status, one.headers.get("retry-after")) for one in responses] == [*3 * [(200, None)], (429, "1")]
        assert await (await system.client.actor(Order, "a").ask.handle(1)).signal("last", "y" * 20_000)
        assert (await ann("GET", call)).json == ["y" * 20_000]


@pytest.mark.part("web")
@in_system
async def test_a_customer_cannot_use_up_the_room_of_a_manager(system):
    async with shop(system) as (ann, _, boss):
        call = await start(ann, "Order/a/ask", names=["first", "approval"])
        statuses = [(await ann("POST", f"{call}/signals/tool%2F{number}", "x" * 30_000)).status for number in range(5)]
        assert statuses == [200, 200, 200, 200, 429]
        for name in ("approval", "first"):
            assert (await boss("POST", f"{call}/signals/{name}", "y" * 30_000)).status == 200
        assert (await ann("GET", call)).json == ["y" * 30_000] * 2


@pytest.mark.parametrize(
    ("decorate", "cause"),
    [
        (caller_may_signal, "needs the names"),
        (lambda method: caller_may_signal()(method), "needs the names"),
        (lambda method: caller_may_signal(["a"])(method), "not a valid signal name"),
        (lambda method: caller_may_signal("a")(read_only(method)), "is read-only"),
    ],
)
def test_a_misused_decorator_is_refused(decorate, cause):
    def define() -> None:
        @App("other").actor
        @dataclass
        class Wrong:
            @decorate
            def method(self) -> None: ...

    with pytest.raises(UsageError, match=cause):
        define()
