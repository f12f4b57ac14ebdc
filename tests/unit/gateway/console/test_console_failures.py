"""Failed calls in the timeline and in the console's lists, and who may resume them."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import urlencode

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from shops import paying
from shops.paying import Order, app, world
from trilogue.cli.commands.sessions import _text_of
from trilogue.cli.commands.timeline_text import timeline_lines
from trilogue.client import Client, Forbidden, Prefix, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.cluster.gateway import Gateway
from trilogue.commits.calls.call_messages import SEND, pack_call
from trilogue.commits.calls.continuations import CONTINUED, Continuation
from trilogue.durable.management.operator_commands import order as give_order
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

OPERATOR = {"watch": True, "read": ["*", "$trilogue/commits/*"], "trim": ["*"]}
PAY = {"class": "Order", "method": "pay", "error_type": "KeyError"}
new_world = paying.new_world


class Console:
    def __init__(self, gateway: Gateway, **rights: Any) -> None:
        self.gateway, self.headers = gateway, {"authorization": f"Bearer {token_of('ann', **rights)}"}

    def get(self, route: str, **query: Any) -> AsgiRequest:
        return AsgiRequest(self.gateway, "GET", f"/console/api/{route}?{urlencode(query)}", **self.headers)

    def post(self, path: str, body: Any, **headers: str) -> AsgiRequest:
        return AsgiRequest(self.gateway, "POST", path, body, **self.headers, **headers)

    def resume(self, calls: Any, **headers: str) -> AsgiRequest:
        return self.post("/console/api/resume", {"calls": calls}, **headers)

    async def selection(self, **kind: str) -> list[dict[str, Any]]:
        return (await self.get("selection", **kind or PAY)).json["calls"]


@contextlib.asynccontextmanager
async def serving(system: System) -> AsyncIterator[Console]:
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    try:
        async with system.working(app):
            yield Console(gateway, **OPERATOR)
    finally:
        await gateway.close()


async def timeline(system: System, actor_id: str = "17", before: int | None = None, limit: int = 200) -> Any:
    await asyncio.sleep(0.1)
    return timeline_of(await read_past(parts_of(system.client), "shop", f"Order/{actor_id}", before, limit), math.inf)


async def trim_commits(system: System) -> None:
    for _ in range(140):
        await system.client.actor(Order, "17").add()


async def all_pages(system: System, limit: int) -> list[Any]:
    pages = [await timeline(system, limit=limit)]
    while pages[-1]["older"] is not None:
        pages.append(await timeline(system, before=pages[-1]["older"], limit=limit))
    return [one for page in pages for one in page["entries"]][::-1]


# ---------------------------------------------------------------------- the timeline


@pytest.mark.part("web")
@pytest.mark.parametrize(("first_seq", "limit"), [(1, 200), (1, 3), (3, 200), (143, 1), (143, 2), (143, 3), (145, 2)])
@in_system
async def test_each_failure_is_shown_once_with_its_steps_after_its_commits_and_its_message_are_gone(system, first_seq, limit):
    order = system.client.actor(Order, "17")
    async with serving(system):
        await order.pay.start("asked")
        await order.lose.send("sent")
        await order.lose.schedule(after=5)("due")
        await asyncio.sleep(60)
        await order.bill.send()
        await asyncio.sleep(5)
        await give_order(system.client, "shop", "Order/17", "skip")
        await trim_commits(system)
        await system.client.trim("Order/17", before=first_seq)
        failed = [one for one in await all_pages(system, limit) if one["failure"] or one["status"] in ("failed", "skipped")]
        assert sorted((one["seq"] or 0, one["method"], one["arguments"].get("text")) for one in failed) == [
            (0, "lose", {"json": "due"}),
            (1, "pay", {"json": "asked"}),
            (2, "lose", {"json": "sent"}),
            (4, "bill", None),
        ]
        for one in failed:
            assert (one["error"]["type"], [step["name"] for step in one["steps"]]) == ("KeyError", ["charge"])
            assert 'raise world.error("trackng")' in one["error"]["traceback"]


@pytest.mark.part("web")
@in_system
async def test_a_failure_leads_to_its_continuation_which_shows_what_it_has_inherited(system):
    async with serving(system) as console:
        handle = await system.client.actor(Order, "17").pay.start("asked")
        await asyncio.sleep(1)
        world.error = None
        await handle.resume()
        assert "step charge (inherited) succeeded" in "\n".join(timeline_lines(await timeline(system), []))
        await trim_commits(system)
        [old], [new] = [(await timeline(system, before=before, limit=1))["entries"] for before in (2, 3)]
        assert (old["status"], old["failure"]["resumed_as"]) == ("failed", 2)
        assert (new["status"], new["continues"]) == ("succeeded", {"seq": 1, "outcome_of": None})
        assert new["arguments"] == {"text": {"json": "asked"}}
        printed = "\n".join(timeline_lines(await timeline(system), []))
        for text in ("failed, resumed as 2", "continues call 1\n        any steps that it had are no longer available"):
            assert text in printed
        assert _text_of((await system.client.history("Order/17"))[1]) == 'pay(text="asked") continues call 1'
        messages = (await console.get("messages", session="Order/17", before=3)).body.decode()
        assert ("continues call 1" in messages, CONTINUED in messages + printed) == (True, False)


@in_system
async def test_a_parent_shows_the_child_that_it_continues_and_a_second_continuation_says_that_it_did_not_run(system):
    async with serving(system):
        parent = await system.client.actor(Order, "17").delegate.start()
        await asyncio.sleep(1)
        assert [one["status"] for one in (await timeline(system))["entries"][0]["steps"]] == ["failed"]
        world.error = None
        await app.resume(system.client, await app.calls(system.client, status="failed", method="pay"))
        await (await parent.resume()).result()
        steps = (await timeline(system))["entries"][0]["steps"]
        assert [(one["status"] == "failed", one.get("continues")) for one in steps] == [(True, None), (False, 1)]
        child = await timeline(system, "child")
        assert [one["continues"] for one in child["entries"]] == [
            {"seq": 1, "outcome_of": 2},
            {"seq": 1, "outcome_of": None},
            None,
        ]
        assert "did not run, and has the outcome of call 2" in "\n".join(timeline_lines(child, []))


@pytest.mark.part("web")
@pytest.mark.bounds(timeline_page_notes_max=4, timeline_notes_max=12, timeline_work_bytes_max=15_000)
@in_system
async def test_a_page_reads_a_bounded_part_of_the_failures_and_says_what_it_lacks(system):
    order = system.client.actor(Order, "17")
    async with serving(system):
        for _ in range(30):
            await order.pay.start()
        await order.pay.start(step_bytes=20_000)
        newest, oldest = await timeline(system, limit=3), await timeline(system, before=4)
        [alone] = (await timeline(system, limit=1))["entries"]
        assert (newest["failures_more"], oldest["failures_more"]) == (False, True)
        assert [one["failure"]["is_too_large"] for one in newest["entries"]] == [True, False, False]
        assert (newest["entries"][0]["error"]["type"], len(alone["steps"])) == ("KeyError", 1)


@pytest.mark.part("web")
@in_system
async def test_kept_work_is_hidden_without_the_right_to_read_commits_and_for_an_erased_call(system):
    order = system.client.actor(Order, "17")
    async with serving(system) as console:
        for text in ("first secret", "second secret", "plain"):
            await order.lose.send(text)
        await asyncio.sleep(60)
        await trim_commits(system)
        await system.client.trim("Order/17", before=2)
        await system.client.erase("Order/17", 2)
        query = {"class": "Order", "id": "17", "before": 4}
        words = "first secret", "second secret", "trackng", "charge", "failed_us"
        for member, shown in ((console, {*words} - {"second secret"}), (Console(console.gateway), set())):
            seen = (await member.get("timeline", **query)).body.decode()
            assert {word for word in words if word in seen} == shown


# ---------------------------------------------------------------------- listing and resuming


@pytest.mark.part("web")
@in_system
async def test_errors_precede_refusals_and_only_what_was_counted_is_resumed_once(system):
    async with serving(system) as console:
        for number in range(5):
            await system.client.actor(Order, str(number)).refuse.start()
        for actor_id in "aab":
            await system.client.actor(Order, actor_id).pay.start()
        await system.client.actor(Order, "c").lose.schedule(after=1)()
        await asyncio.sleep(60)
        kinds = (await console.get("failures")).json["kinds"]
        assert [(one["method"], one["count"], one["is_refusal"]) for one in kinds] == [
            ("pay", 3, False),
            ("lose", 1, False),
            ("refuse", 5, True),
        ]
        counted = await console.selection() + await console.selection(**{**PAY, "method": "lose"})
        await system.client.actor(Order, "late").pay.start()
        await asyncio.sleep(1)
        world.error = None
        for _ in range(2):
            assert [one["seq"] for one in (await console.resume(counted)).json["results"]] == [3, 4, 2, 2]
            await asyncio.sleep(1)
        assert [one["id"] for one in (await console.get("failure", **PAY)).json["calls"]] == ["late"]
        assert len(world.effects) == len({*world.effects}) == 5
        assert "keeps no such" in (await console.resume([{**counted[0], "seq": 3}])).json["results"][0]["problem"]


@in_system
async def test_a_closed_call_is_counted_apart_and_resumed_only_alone(system):
    async with serving(system) as console:
        cancelled, _ = [await system.client.actor(Order, actor_id).pay.start() for actor_id in "ab"]
        await asyncio.sleep(1)
        world.error = None
        counted = await console.selection()
        await cancelled.cancel()
        [kind], selection = (await console.get("failures")).json["kinds"], (await console.get("selection", **PAY)).json
        assert (kind["count"], kind["closed"], selection["calls"], selection["closed"]) == (1, 1, counted[1:], 1)
        assert (await timeline(system, "a"))["entries"][0]["failure"]["is_closed"]
        assert (await console.resume(counted)).json["results"] == [{"problem": "the call was closed meanwhile"}, {"seq": 2}]
        alone = {"calls": counted[:1], "include_closed": True}
        assert (await console.post("/console/api/resume", alone | {"choice": "again"})).status == 400
        assert (await console.post("/console/api/resume", alone)).json["results"] == [{"seq": 2}]


@pytest.mark.bounds(console_failures_max=2)
@in_system
async def test_a_group_that_is_too_large_to_count_says_so(system):
    async with serving(system) as console:
        for actor_id in "abc":
            await system.client.actor(Order, actor_id).pay.start()
        await asyncio.sleep(1)
        [kind], selection = (await console.get("failures")).json["kinds"], (await console.get("selection", **PAY)).json
        assert (kind["count"], kind["has_more"], len(selection["calls"]), selection["has_more"]) == (2, True, 2, True)


@in_system
async def test_only_an_operator_of_every_call_may_resume_and_only_from_the_console(system):
    async with serving(system) as console:
        for actor_id in "ab":
            await system.client.actor(Order, actor_id).pay.start()
        await asyncio.sleep(1)
        calls = await console.selection()
        for lacking in ({"watch": False}, {"trim": []}, {"write": []}, {"trim": ["Order/a"]}):
            assert (await Console(console.gateway, **OPERATOR | lacking).resume(calls)).status == 403
        assert [one["id"] for one in await Console(console.gateway, **OPERATOR | {"trim": ["Order/a"]}).selection()] == ["a"]
        assert (await Console(console.gateway).get("failures")).status == 403
        assert (await Console(console.gateway, watch=True).get("failures")).json["kinds"] == []
        assert (await console.resume(calls, sec_fetch_site="cross-site")).status == 403
        assert (await console.resume(calls, content_type="text/plain")).status == 415
        assert (await console.get("resume")).status == 404
        wrong_fields = {"seq": True}, {"seq": -1}, {"failed_us": 1 << 70}, {"id": ""}, {"class": 1}
        for wrong in ([], 101 * calls[:1], [None], *([calls[0] | fields] for fields in wrong_fields)):
            assert (await console.resume(wrong)).status == 400
        assert (await console.resume([calls[0] | {"class": "Other"}])).status == 404
        assert await console.selection() == calls


@in_system
async def test_a_restricted_caller_can_neither_resume_nor_forge_a_continuation(system):
    token = new_token(TOKEN, Rights("ann", watch=True, read=[Prefix("")], write=[Prefix("")], trim=[Prefix("")]))
    async with serving(system) as console, Client("ann", address=",".join(system.known.addresses), token=token) as ann:
        await system.client.actor(Order, "17").pay.start()
        await asyncio.sleep(1)
        world.error = None
        [call] = await console.selection()
        with pytest.raises(Forbidden):
            await (await ann.actor(Order, "17").pay.handle(1)).resume()
        packed = Continuation(1, "", 1, "alice", False, 1, call["failed_us"], False).packed()
        for method in ("pay", "credit"):
            body = pack_call(SEND, method, {CONTINUED: packed})
            await ann.send("Order/17", body)
            await console.post("/v1/stream/Order/17", body, content_type="application/octet-stream")
            assert (await console.post(f"/v1/actor/Order/17/{method}", {CONTINUED: packed.hex()})).status in (400, 403, 422)
        entries = (await timeline(system))["entries"]
        assert len(entries) >= 3
        assert {(one["status"], one["continues"]) for one in entries} == {("failed", None)}
        assert (world.effects, await console.selection()) == ([("charge", "shop/Order/17/1")], [call])


@pytest.mark.part("web")
@in_system
async def test_a_resumed_call_of_a_restricted_caller_stays_restricted(system):
    token = new_token(TOKEN, Rights("ann", read=[Prefix("")], write=[Prefix("")]))
    async with serving(system) as console, Client("ann", address=",".join(system.known.addresses), token=token) as ann:
        await ann.send("Order/17", pack_call(SEND, "credit", {}))
        await ann.actor(Order, "17").pay.start()
        await asyncio.sleep(1)
        world.error = None
        for _ in range(2):  # The second round continues a continuation.
            for kind in (await console.get("failures")).json["kinds"]:
                assert (await console.resume(await console.selection(**{key: kind[key] for key in PAY}))).status == 200
            await asyncio.sleep(1)
        entries = (await timeline(system))["entries"]
        assert [one["status"] for one in entries if one["method"] == "credit"] == 3 * ["failed"]
        receipt = {"text": "", "key": "shop/Order/17/2", "sender": "ann", "count": 1}
        assert [one["result"] for one in entries if one["method"] == "pay"] == [{"json": receipt}, None]
        assert "credit" not in dict(world.effects)


@pytest.mark.part("web")
@in_system
async def test_a_resumed_call_belongs_to_its_first_caller_and_not_to_a_member_named_operator(system):
    async with serving(system) as console:
        await console.post("/v1/actor/Order/17/wait", {}, prefer="respond-async")
        await asyncio.sleep(1)
        world.error = None
        await console.resume(await console.selection(**{**PAY, "method": "wait"}))
        await asyncio.sleep(1)
        for name, is_owner in (("operator", False), ("ann", True)):
            headers = {"authorization": f"Bearer {token_of(name)}"}
            response = await AsgiRequest(console.gateway, "POST", "/v1/result/Order/17/2/cancel?running=true", **headers)
            assert response.status == (200 if is_owner else 403), response.body
