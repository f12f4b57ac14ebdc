"""The data behind the console: an actor's timeline and state, a session's messages, actions, and who may use them."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from urllib.parse import urlencode

import msgpack
import pytest

from asgi import AsgiRequest
from in_process_system import System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.client import DurableDict, DurableList
from trilogue.cluster import App, Context, DeadLetter, RetryPolicy, TerminalError, retried
from trilogue.cluster.gateway import Gateway

app = App("shop")
FAR = datetime(2071, 6, 15, tzinfo=UTC)
COMMITS = "$trilogue/commits/*"
is_down = {"bank": True}


def charge() -> str:
    if is_down["bank"]:
        raise ConnectionError("the bank is down\nsince noon")
    return "receipt"


@app.actor
@dataclass
class Order:
    count: int = 0
    lines: DurableList[str] = field(default_factory=DurableList)
    prices: DurableDict[int, str] = field(default_factory=DurableDict)

    def add(self, amount: Decimal = Decimal(1), text: str = "") -> int:
        self.count += 1
        return self.count

    def forward(self, ctx: Context, text: str) -> None:
        ctx.send("room", text.encode())

    def refuse(self) -> None:
        raise TerminalError("no")

    @retried(RetryPolicy(attempts=2, dead_letter="failed"))
    def lose(self) -> None:
        raise KeyError("lost")

    async def pay(self, ctx: Context) -> None:
        await ctx.once("reserve", str, 7)
        await ctx.actor(Order, "stock").add()
        await ctx.once("charge", charge)

    async def hang(self, ctx: Context) -> None:
        await asyncio.sleep(10_000)

    async def approve(self, ctx: Context, text: str, lines: int = 0) -> None:
        for line in range(lines):
            ctx.emit(line)
        await ctx.receive("approval")

    def echo(self, text: str) -> str:
        return text

    async def keep(self, ctx: Context, text: str) -> None:
        await ctx.once("copy", str, text + "step")
        ctx.emit(text + "event")
        await ctx.receive("approval")

    def fill(self, count: int, size: int) -> None:
        self.lines.extend(f"{k:{size}}" for k in range(count))
        self.prices.update((k, str(k)) for k in range(count))


class Console:
    def __init__(self, gateway: Gateway, **headers: str) -> None:
        self.gateway, self.headers = gateway, headers

    def member(self, **rights: Any) -> Console:
        return Console(self.gateway, authorization=f"Bearer {token_of('ann', **rights)}")

    def get(self, route: str, **query: Any) -> AsgiRequest:
        return AsgiRequest(self.gateway, "GET", f"/console/api/{route}?{urlencode(query, doseq=True)}", **self.headers)

    def act(self, action: str, headers: dict[str, str] | None = None, **more: Any) -> AsgiRequest:
        body = {"action": action, "session": "Order/17", "group": "shop", **more}
        return AsgiRequest(self.gateway, "POST", "/console/api/action", body, **self.headers, **headers or {})

    def whole(self, value: dict[str, Any]) -> AsgiRequest:
        return AsgiRequest(self.gateway, "GET", f"/console/api/{value['href']}", **self.headers)

    async def actor(self, route: str = "timeline", **query: Any) -> Any:
        response = await self.get(route, **{"class": "Order", "id": "17", **query})
        assert response.status == 200, response.body
        return response.json

    async def outcomes(self, **query: Any) -> list[tuple[Any, ...]]:
        return [(one["seq"], one["method"], one["status"]) for one in reversed((await self.actor(**query))["entries"])]


@contextlib.asynccontextmanager
async def serving(system: System, *, has_key: bool = False, origins: tuple[str, ...] = ()) -> AsyncIterator[Console]:
    is_down["bank"] = True
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE] * has_key, origins=origins)
    await gateway.open()
    try:
        async with system.working(app):
            yield Console(gateway)
    finally:
        await gateway.close()


# ---------------------------------------------------------------------- the timeline


@pytest.mark.part("web")
@in_system
async def test_the_timeline_has_each_kind_of_call_with_its_outcome(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        assert (await console.actor())["entries"] == []
        await order.add(Decimal("1.50"), "<b>")
        await order.add.send()
        await order.refuse.start()
        await order.lose.send()
        await order.add.schedule(after=10, name="soon")(text="later")
        await order.add.schedule(at=FAR, name="unpaid")()
        await asyncio.sleep(30)
        await system.client.send("Order/17", b"hello")
        await order.refuse.send()
        await order.add.send()
        await asyncio.sleep(1)
        assert await console.outcomes() == [
            (1, "add", "succeeded"),
            (2, "add", "succeeded"),
            (3, "refuse", "failed"),
            (4, "lose", "failed"),
            (5, "add", "succeeded"),
            (6, "add", "succeeded"),
            (None, "add", "succeeded"),
            (7, None, "failed"),
            (8, "refuse", "parked"),
            (9, "add", "waiting"),
        ]
        timeline = await console.actor()
        first, _, refused, lost, _, unpaid, scheduled, *_ = reversed(timeline["entries"])
        assert (first["arguments"], first["result"]) == ({"amount": {"json": "1.50"}, "text": {"json": "<b>"}}, {"json": 1})
        assert (refused["error"]["type"], refused["error"]["message"]) == ("TerminalError", "no")
        assert (lost["error"]["type"], lost["attempts"]) == ("KeyError", 2)
        assert 'raise KeyError("lost")' in lost["error"]["traceback"]
        assert unpaid["detail"] == "name unpaid, at 2071-06-15 00:00:00 UTC"
        assert (scheduled["arguments"], scheduled["caller"]) == ({"text": {"json": "later"}}, first["caller"])
        assert [(one["name"], one["due_ms"]) for one in timeline["schedules"]] == [("unpaid", FAR.timestamp() * 1000)]
        assert (timeline["status"], [one["seq"] for one in timeline["entries"] if one["may_cancel"]]) == ("parked", [9])


@pytest.mark.part("web")
@in_system
async def test_a_failing_call_shows_its_steps_and_attempts_and_keeps_them_after_a_retry_succeeds(system: System) -> None:
    async with serving(system) as console:
        await system.client.actor(Order, "17").pay.send()
        await asyncio.sleep(60)
        [failing] = (await console.actor())["entries"]
        assert (failing["status"], failing["error"]["type"]) == ("retrying", "ConnectionError")
        assert failing["error"]["message"] == "the bank is down\nsince noon"
        assert re.findall(r"line \d+, in (\w+)", failing["error"]["traceback"]) == ["pay", "charge"]
        assert failing["attempts"] > 3
        assert [(one["name"], one["result"]) for one in failing["steps"]] == [
            ("reserve", {"json": "7"}),
            ("await Order/stock add", {"json": 1}),
        ]
        is_down["bank"] = False
        assert (await console.act("retry")).json["changed"]
        await asyncio.sleep(1)
        [done] = (await console.actor())["entries"]
        assert (done["status"], done["attempts"], done["error"]) == ("succeeded", failing["attempts"] + 1, failing["error"])
        assert {one["name"]: one["result"] for one in done["steps"]}["charge"] == {"json": "receipt"}


@pytest.mark.part("web")
@in_system
async def test_pages_cover_a_long_history_once_and_never_call_a_skipped_call_a_success(system: System) -> None:
    order = system.client.actor(Order, "17")
    skipped = range(3, 200, 5)
    async with serving(system) as console:
        for seq in range(1, 201):
            await (order.lose.send() if seq in skipped else order.add() if seq % 2 else order.add.send())
        await asyncio.sleep(100)
        entries, query = [], {"limit": 60}
        while query.get("before", 0) is not None:
            page = await console.actor(**query)
            entries, query["before"] = entries + page["entries"], page["older"]
    assert [one["seq"] for one in entries] == [*range(200, 0, -1)]
    statuses = {one["seq"]: one["status"] for one in entries}
    assert {statuses[seq] for seq in skipped} == {"failed"}
    assert {status for seq, status in statuses.items() if seq not in skipped} == {"succeeded", "done"}
    awaited = [one for one in entries if one["kind"] == "call"]
    assert [one["result"]["json"] for one in awaited] == [one["seq"] - sum(k < one["seq"] for k in skipped) for one in awaited]


@pytest.mark.part("web")
@in_system
async def test_a_repeating_schedule_shows_each_run_once_and_a_trimmed_actor_what_is_left(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        await order.add.schedule(every=10)()
        await asyncio.sleep(35)
        await order.add()
        runs = [(None, "add", "succeeded")] * 3
        assert await console.outcomes() == [(1, "add", "succeeded"), *runs, (2, "add", "succeeded")]
        await system.client.trim("Order/17", before=3)
        assert await console.outcomes() == runs
        assert (await console.actor())["older"] is None
        await order.add.schedule(after=259_200, every=90, name="slow")()
        assert (await console.actor())["entries"][0]["detail"] == "name slow, after 3 days, every 90 s"


@pytest.mark.part("web")
@in_system
async def test_an_unfinished_call_stays_in_the_timeline_when_its_message_is_deleted(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        await order.refuse.send()
        for _ in range(3):
            await order.add.send()
        await asyncio.sleep(1)
        await system.client.trim("Order/17", before=3)
        await system.client.erase("Order/17", 4)
        assert await console.outcomes() == [(1, None, "parked"), (3, "add", "waiting"), (4, None, "waiting")]
        erased, _, deleted = (await console.actor())["entries"]
        assert (erased["kind"], deleted["kind"], deleted["error"]["message"]) == ("erased", "deleted", "no")
        assert await console.outcomes(limit=1) == [(4, None, "waiting")]
        assert await console.outcomes(before=2, limit=1) == [(1, None, "parked")]


@pytest.mark.part("web")
@in_system
async def test_a_callers_text_cannot_pass_for_a_dead_letter(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        await order.add()
        for seq, error in ((2, "forged"), (3, 7)):
            await order.forward.send(DeadLetter("shop", "Order/17", seq, "", "ann", 1, error, None).to_bytes().decode())
            await asyncio.sleep(1)
        assert {status for _, _, status in await console.outcomes()} == {"succeeded"}


@pytest.mark.part("web")
@in_system
async def test_large_and_malformed_arguments_are_omitted_and_pages_stay_small(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        for _ in range(6):
            await order.add(text="x" * 600_000)
        hostile = {"a": "[" * 1_500 + "]" * 1_500, "b": "1e999", "c": b"\xc1", "d": [1], b"e": "[" * 500 + "]" * 500}
        await system.client.send("Order/17", msgpack.packb([1, "add", hostile, True, None]))
        await system.client.send("Order/17", msgpack.packb([3, "add", {}, True, ["", -1, 1 << 59, 0, "", "UTC"]]))
        page = await console.actor()
        _, malformed, large, *_ = page["entries"]
        assert ["json" in one for one in malformed["arguments"].values()] == [False, True, False, False, False]
        assert (await console.whole(malformed["arguments"]["c"])).json == {"base64": "wQ=="}
        assert large["arguments"]["text"]["omitted_bytes"] > 600_000
        assert 1 < page["older"] == page["entries"][-1]["seq"]
        assert (await console.whole(large["arguments"]["text"])).json == "x" * 600_000


@pytest.mark.part("web")
@in_system
async def test_every_value_that_is_left_out_opens_whole_but_only_for_a_member_that_may_see_it(system: System) -> None:
    order, text, huge = system.client.actor(Order, "17"), "t" * 6_000, "h" * 3_000_000
    async with serving(system, has_key=True) as console:
        await order.echo(huge)
        await order.add.schedule(after=1)(text=text + "ran")
        await order.add.schedule(at=FAR)(text=text + "due")
        await asyncio.sleep(5)
        handle = await order.keep.start(text)
        await handle.signal("other", text + "signal")
        await asyncio.sleep(5)
        insider, reader = console.member(read=["Order/*", COMMITS]), console.member(read=["Order/17"])
        page = await insider.actor()
        kept, ran, *_, echoed = page["entries"]
        [event] = (await insider.actor("events", seq=kept["seq"]))["events"]
        [message] = (await insider.get("messages", session="Order/17", before=2)).json["messages"]
        for value, wanted, is_internal in (
            (echoed["arguments"]["arguments"], {"text": huge}, False),
            (echoed["result"], huge, False),
            (message["call"]["arguments"]["arguments"], {"text": huge}, False),
            (event["value"], text + "event", False),
            (kept["steps"][0]["result"], text + "step", True),
            (kept["signals"][0]["value"], text + "signal", True),
            (ran["arguments"]["text"], text + "ran", False),
            (page["schedules"][0]["arguments"]["text"], text + "due", True),
        ):
            assert (await insider.whole(value)).json == wanted
            assert (await reader.whole(value)).status == (404 if is_internal else 200)
            assert (await console.member(read=["Order/18", COMMITS]).whole(value)).status == 403


@pytest.mark.part("web")
@in_system
async def test_a_number_that_a_float_would_round_keeps_its_digits(system: System) -> None:
    async with serving(system) as console:
        await system.client.send("Order/17", msgpack.packb([1, "add", {"amount": "[0.10, 0.1000000000000000001]"}, True, None]))
        assert (await console.actor())["entries"][0]["arguments"]["amount"] == {"json": [0.1, "0.1000000000000000001"]}


@in_system
async def test_each_route_refuses_an_unknown_parameter(system: System) -> None:
    async with serving(system) as console:
        for route in ("me", "system", "doctor", "classes", "marks", "calls", "failures", "timeline", "state", "messages"):
            response = await console.get(route, limt=1)
            assert (response.status, "'limt'" in response.json["detail"]) == (400, True)


@pytest.mark.part("web")
@in_system
async def test_a_large_state_is_loaded_on_request_and_shows_the_ends_of_its_collections(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        assert (await console.actor("state"))["state"] is None
        await order.fill(2, 1)
        small = await console.actor("state")
        assert small["state"] == {"json": {"count": 0, "lines": ["0", "1"], "prices": {"0": "0", "1": "1"}}}
        await order.fill(5_000, 100)
        unloaded = await console.actor("state")
        assert [*unloaded["state"]] == ["omitted_bytes"]
        large = await console.actor("state", large="true")
        assert 500_000 < unloaded["size_bytes"] == large["size_bytes"]
        assert small["version"] != large["version"] == (await console.actor())["state_version"]
        lines, prices = large["state"]["json"]["lines"], large["state"]["json"]["prices"]
        assert [lines[0], *map(int, lines[1:])] == ["… 4,952 earlier items", *range(4_950, 5_000)]
        assert len((await console.actor("state", whole="true"))["lines"]) == 5_002
        assert [*prices] == ["… 4,950 earlier items", *map(str, range(4_950, 5_000))]


@pytest.mark.part("web")
@in_system
async def test_the_list_of_actors_can_mark_those_that_are_held_up(system: System) -> None:
    async with serving(system, has_key=True) as console:
        operator = console.member(read=["*"], trim=["*"], watch=True)
        for number in (17, 18):
            await system.client.actor(Order, number).add()
        await system.client.actor(Order, 19).refuse.send()
        await system.client.actor(Order, 20).pay.send()
        assert (await operator.act("pause")).status == 200
        await asyncio.sleep(60)
        query = {"class": "Order", "id": range(17, 22)}
        marks = (await operator.get("marks", **query)).json["marks"]
        assert marks == {"Order/17": "paused", "Order/19": "parked", "Order/20": "retrying"}
        assert (await console.member(read=["Order/17"]).get("marks", **query)).status == 403
        assert (await operator.get("marks", **{"class": "Order", "id": range(51)})).status == 400


@pytest.mark.part("web")
@in_system
async def test_messages_are_calls_json_text_or_bytes_and_can_be_followed(system: System) -> None:
    async with serving(system) as console:
        for body in (b'{"n": 12345678901234567890}', b"{plain", b"\xff", "é".encode() * 5_000):
            await system.client.send("room", body)
        await system.client.actor(Order, "17").add(Decimal(2))
        as_json, text, binary, cut = (await console.get("messages", session="room")).json["messages"]
        assert (as_json["json"], text["text"], binary["base64"]) == ({"n": 12345678901234567890}, "{plain", "/w==")
        assert (cut["is_cut"], {*cut["text"]}) == (True, {"é"})
        for query, seqs in (({"after": 1, "limit": 2}, [2, 3]), ({"after": 4}, []), ({"before": 3}, [1, 2])):
            assert [one["seq"] for one in (await console.get("messages", session="room", **query)).json["messages"]] == seqs
        actor = (await console.get("messages", session="Order/17")).json
        assert (actor["class"], actor["messages"][0]["call"]["arguments"]) == ("Order", {"amount": {"json": "2"}})


# ---------------------------------------------------------------------- actions


@pytest.mark.part("web")
@in_system
async def test_a_repeated_skip_does_not_skip_the_next_call(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        for _ in range(2):
            await order.hang.send()
        for is_changed in (True, False):
            await asyncio.sleep(15)
            assert (await console.act("skip", seq=1)).json["changed"] == is_changed
        assert await console.outcomes() == [(1, "hang", "skipped"), (2, "hang", "hung")]
        assert (await console.act("skip", seq=2)).json["changed"]


@pytest.mark.part("web")
@in_system
async def test_a_cancelled_schedule_never_runs_and_the_actor_can_still_be_rebuilt(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        for text in ("kept", "cancelled"):
            await order.add.schedule(after=20)(text=text)
        await order.add.schedule(every=40)()
        await order.add()
        for schedule in (await console.actor())["schedules"][1:]:
            assert [(await console.act("unschedule", key=schedule["key"])).json["changed"] for _ in "12"] == [True, False]
        await asyncio.sleep(100)
        assert [status for seq, _, status in await console.outcomes() if seq is None] == ["cancelled", "cancelled", "succeeded"]
        assert await order.add() == 3
        report = await app.rebuild(system.client, Order)
        assert (report.unchanged, report.refused) == (1, {})


@in_system
async def test_cancelling_a_schedule_does_not_restart_a_running_call(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        await order.add.schedule(at=FAR, name="n")()
        await order.hang.send()
        await asyncio.sleep(2)
        refused = await console.act("unschedule", key="add:n")
        assert (refused.status, "pause the actor" in refused.json["detail"]) == (409, True)
        await console.act("pause")
        assert (await console.act("unschedule", key="add:n")).json["changed"]


@pytest.mark.parametrize(
    ("wrong", "status"),
    [({"group": "other"}, 404), ({"seq": 9}, 409), ({"seq": None}, 400), ({"seq": True}, 400), ({"session": ""}, 400)],
)
@in_system
async def test_a_wrong_action_is_refused(system: System, wrong: dict[str, Any], status: int) -> None:
    async with serving(system) as console:
        await system.client.actor(Order, "17").add()
        assert (await console.act("cancel", **{"seq": 1, **wrong})).status == status


# ---------------------------------------------------------------------- rights


@pytest.mark.part("web")
@in_system
async def test_each_token_sees_only_what_it_may_read(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system, has_key=True) as console:
        await order.add.schedule(at=FAR)()
        await order.refuse.start()
        await order.pay.send()
        await asyncio.sleep(60)
        actor = {"class": "Order", "id": "17"}
        queries = {"me": {}, "system": {}, "doctor": {}, "timeline": actor, "state": actor, "messages": {"session": "Order/17"}}
        other, reader = console.member(read=["Other/*"]), console.member(read=["Order/17"])
        assert {(await console.get(route, **query)).status for route, query in queries.items()} == {401}
        for member, allowed in ((other, {"me"}), (reader, {"me", "timeline", "messages"})):
            statuses = {route: (await member.get(route, **query)).status for route, query in queries.items()}
            assert statuses == {route: 200 if route in allowed else 403 for route in queries}
            assert len((await member.get("classes")).json["classes"]) == (member is reader)
        assert (await reader.get("messages", session="$trilogue/commits/shop/Order/17~0")).status in (400, 403)
        seen = (await reader.get("timeline", **actor)).body.decode()
        assert [text for text in ("Traceback", "bank is down", "reserve", "due_ms", "TerminalError") if text in seen] == [
            "TerminalError"
        ]
        insider = console.member(read=["Order/*", COMMITS])
        assert "Traceback" in (await insider.get("timeline", **actor)).body.decode()
        assert (await insider.actor("state"))["state"]["json"]["count"] == 0


@pytest.mark.part("web")
@in_system
async def test_a_reader_sees_a_suspended_calls_own_events_but_nothing_from_its_commit(system: System) -> None:
    order = system.client.actor(Order, "17")
    async with serving(system, has_key=True) as console:
        first, second = await order.approve.start("first", 300), await order.approve.start("expired", 2)
        await first.signal("approval")
        await second.signal("other", "private")
        await asyncio.sleep(5)
        await system.client.trim("Order/17", before=3)
        reader, insider = console.member(read=["Order/17"]), console.member(read=["Order/17", COMMITS])
        for member, is_shown in ((reader, False), (insider, True)):
            found = await member.actor()
            assert found["status"] == "suspended"
            assert {text in str(found) for text in ("approval", "private", "expired", "alice")} == {is_shown}
        pages = [await reader.actor("events", seq=seq) for seq in (1, 2, 3)]
        assert [[one["value"]["json"] for one in page["events"]] for page in pages] == [[*range(100, 300)], [0, 1], []]
        assert (await reader.actor("events", seq=2, after=pages[1]["after"]))["events"] == []
        assert (await reader.get("events", **{"class": "Order", "id": "17"})).status == 400
        assert [(await member.act("stop", seq=2)).status for member in (reader, insider)] == [403, 403]


@pytest.mark.part("web")
@in_system
async def test_the_systems_view_names_the_worst_actors_first_and_only_readable_ones(system: System) -> None:
    async with serving(system, has_key=True) as console:
        for actor_id, method in (("failing", "pay"), ("hung", "hang"), ("parked", "refuse"), ("fine", "add")):
            await getattr(system.client.actor(Order, actor_id), method).send()
        await asyncio.sleep(30)
        everything = console.member(watch=True, read=["*", COMMITS])
        assert [(one["id"], one["status"], one["error"]) for one in (await everything.get("system")).json["attention"]] == [
            ("parked", "parked", "TerminalError: no"),
            ("hung", "hung", ""),
            ("failing", "retrying", "ConnectionError: the bank is down\nsince noon"),
        ]
        narrow = console.member(watch=True, read=["Order/parked"])
        assert [(one["id"], one["error"]) for one in (await narrow.get("system")).json["attention"]] == [("parked", "")]
        assert "Order/hung" in str((await everything.get("system")).json["problems"])
        for route in ("system", "doctor"):
            assert not re.search("Order/(hung|failing)|bank is down", (await narrow.get(route)).body.decode())


@pytest.mark.part("web")
@in_system
async def test_a_watcher_lists_the_unfinished_calls_of_the_actors_whose_commits_it_may_read(system: System) -> None:
    async with serving(system, has_key=True) as console:
        for actor_id in ("17", "18"):
            await system.client.actor(Order, actor_id).approve.start("text")
        await asyncio.sleep(5)
        for read, ids in ((["*", COMMITS], ["17", "18"]), (["Order/18", COMMITS], ["18"]), (["*"], [])):
            found = await console.member(watch=True, read=read).get("calls", waits_for="signal:approval")
            assert [one["id"] for one in found.json["calls"]] == ids
        assert (await console.member(read=["*", COMMITS]).get("calls")).status == 403
        assert (await console.member(watch=True).get("calls", waits_for="approval")).status == 400


@pytest.mark.part("web")
@in_system
async def test_only_an_operator_of_the_session_may_act(system: System) -> None:
    async with serving(system, has_key=True) as console:
        await system.client.actor(Order, "17").add()
        for rights in ({}, {"watch": True}, {"trim": ["*"]}, {"watch": True, "trim": ["Order/18"]}):
            for action in ("retry", "skip", "pause", "resume", "cancel", "unschedule"):
                assert (await console.member(**rights).act(action, seq=1)).status == 403
            assert not (await console.member(**rights).actor())["may_operate"]
        operator = console.member(watch=True, trim=["Order/*"])
        assert (await operator.actor())["status"] == "idle"
        assert (await operator.act("pause")).json["changed"]
        assert (await operator.actor())["status"] == "paused"


@pytest.mark.part("web")
@in_system
async def test_another_site_cannot_act_even_if_the_gateway_allows_its_origin(system: System) -> None:
    async with serving(system, origins=("*",)) as console:
        await system.client.actor(Order, "17").add()
        for headers, status in (
            ({"origin": "http://other.example"}, 403),
            ({"origin": "null"}, 403),
            ({"origin": "http://localhost:8000", "sec_fetch_site": "same-site"}, 403),
            ({"sec_fetch_site": "cross-site"}, 403),
            ({"content_type": "text/plain"}, 415),
        ):
            assert (await console.act("pause", headers)).status == status
        assert (await console.get("action", action="pause", session="Order/17", group="shop")).status == 404
        assert (await console.actor())["status"] == "idle"
        assert (await console.act("pause", {"origin": "http://localhost", "sec_fetch_site": "same-origin"})).json["changed"]
