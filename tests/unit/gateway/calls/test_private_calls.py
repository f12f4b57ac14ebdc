"""The right to call shows a member its own calls and no others, and the right to see states shows no other class."""

import asyncio
import base64
import json
import random
import re
import zlib
from dataclasses import dataclass, field
from itertools import product
from urllib.parse import quote

import msgpack
import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from members import begun, holder, keyed_gateway, member
from seeds import seed
from trilogue import App, Client, Context, TerminalError, caller_may_signal, exposed, read_only
from trilogue.client import Forbidden, NoResult, Prefix, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import access_to
from trilogue.client.connection.queries import OwnEvents, standing_of
from trilogue.cluster.gateway import Gateway
from trilogue.durable.catalogue.entries import Catalogue

app = App("office")
DESK, PAYROLL, CONSOLE = "Desk/main", "Payroll/ceo", "/console/api/"
READS_OF_CALLS = "", "/events", "/progress"


@dataclass
class Notes:
    notes: list[str] = field(default_factory=list)

    @exposed
    @caller_may_signal("go")
    async def note(self, ctx: Context, text: str, ending: str = "return", repeats: int = 1) -> str:
        self.notes.append(text)
        ctx.emit(text)
        if ending == "wait":
            await ctx.once("copy", lambda: text)
            ctx.emit(await ctx.receive("go"))
        if ending in ("refuse", "fail"):
            raise TerminalError(text) if ending == "refuse" else KeyError(text)
        return text * repeats

    @exposed
    @read_only
    def hours(self) -> str:
        return "nine to five"

    def rate(self, ctx: Context, text: str) -> str:
        ctx.emit(text)
        return text


Desk, Payroll = (app.actor(dataclass(type(name, (Notes,), {"__module__": __name__}))) for name in ("Desk", "Payroll"))


def client_of(system, name="ann", **rights):
    return Client(name, address=",".join(system.known.addresses), token=new_token(TOKEN, Rights(name, **rights)))


# ---------------------------------------------------------------------- every route


async def fill(system, gateway, rng, actor, prefix):
    """Make random calls in every way, and leave one waiting. Texts with `prefix` are private. Return Ann's calls by seq."""
    reference, own = system.client.actor(*actor), {}
    session = f"{actor[0].__name__}/{actor[1]}"
    ways = [*product(("ann", "bob", "python", "back end", "back end as ann"), ("return", "refuse", "fail"))]
    async with (
        client_of(system, "bob", write=[session]) as bob,
        Client("ann", address=system.known.addresses[0], token=TOKEN) as ann,
    ):
        for k, (way, ending) in enumerate([*rng.sample(ways, len(ways)), ("bob", "wait")]):
            text = f"{'mine' if way == 'ann' and session == DESK else prefix}{k}"
            if way in ("ann", "bob"):
                http = holder(gateway, way if session == DESK else "bob", write=[session])
                arguments = {"text": text, "ending": ending, "repeats": rng.choice([1, 1, 50_000])}
                seq = (await http("POST", f"actor/{session}/note", arguments, prefer="respond-async")).json["seq"]
                own |= {seq: text} if way == "ann" and ending != "fail" else {}
            elif way == "python":
                await bob.actor(*actor).note.start(text, ending)
            elif way == "back end":
                await reference.note.options(key=f"shared-{ending}").start(prefix, ending)
            else:
                await ann.actor(*actor).rate.start(text)
    await asyncio.sleep(5)
    return own


async def internal_sessions(system):
    """Return the names of the sessions in which the workers keep the actors' states, results and events."""
    names = []
    for actor in (DESK, PAYROLL):
        group = access_to(parts_of(system.client), actor).names_of("office")
        commits = group.commits(actor)
        stem = commits.removeprefix("$trilogue/commits/office").rpartition("~")[0]
        kinds = ["commits/office", "results/office", "states/office"]
        kinds += [f"states/office:{kind}" for kind in ("journal", "events", "kept-e", "kept-ed", "kept-r", "kept-rd")]
        candidates = [f"$trilogue/{kind}{stem}~{k}" for kind in kinds for k in range(12)]
        names += [name for name, head in (await system.client.heads(candidates)).items() if head]
    return names


def attempts(sessions, seqs, rng):
    """Return {(method, route): [(the rest of the path, the body, headers) …]}, for all that a member could ask of a route."""
    actors, quoted = (DESK, PAYROLL), [quote(one) for one in sessions]
    calls = [f"{actor}/{seq}" for actor in actors for seq in seqs]
    of_actors = [f"?class={name}&id={actor_id}" for name, _, actor_id in (one.partition("/") for one in actors)]
    of_kinds = [f"?class={name}&method=note&error_type={kind}" for name in ("Desk", "Payroll") for kind in ("KeyError", "")]
    reads = "", "?view=messages", "?view=edits", "?last=50", "?since=1h", "?offset=-1&live=sse", "?offset=-1&live=long-poll"
    failed = {"calls": [{"class": "Desk", "id": "main", "seq": rng.choice(seqs), "failed_us": 1}]}

    def plain(rests, body=b""):
        return [(rest, body, {}) for rest in rests]

    repeats = [
        (f"{actor}/note", {"text": text, "ending": ending}, {"idempotency_key": f"shared-{ending}", "prefer": "wait=1"})
        for actor, text in zip(actors, ("theirs", "salary"), strict=True)
        for ending in ("return", "refuse")
    ]
    return {
        ("GET", "stream/"): plain(one + query for one in quoted for query in reads),
        ("HEAD", "stream/"): plain(quoted),
        ("POST", "stream/"): plain(quoted, "x"),
        ("PUT", "stream/"): plain(quoted),
        ("DELETE", "stream/"): plain(quoted),
        ("POST", "batch/"): plain(quoted, [1]),
        ("PUT", "message/"): plain(calls, "x"),
        ("DELETE", "message/"): plain(calls),
        ("GET", "sessions"): plain(["", "?prefix=$trilogue/"]),
        ("GET", "follow"): plain(f"?pattern={one}{live}" for one in ("*", *quoted) for live in ("", "&live=sse")),
        ("GET", "sync"): plain(["", "?live=long-poll"]),
        ("POST", "signal/"): plain(quoted, True),
        ("GET", "unread-counts"): plain(["", *(f"?session={one}" for one in quoted)]),
        ("GET", "rooms"): plain(["", "?hidden=true"]),
        ("POST", "rooms/"): plain(quoted, {"muted": False}),
        ("GET", "members/"): plain(quoted),
        ("GET", "presence"): plain(f"?session={one}" for one in quoted),
        ("POST", "read"): [("", {one: 0}, {}) for one in sessions],
        ("GET", "retention"): plain([""]),
        ("GET", "me"): plain([""]),
        ("POST", "token/"): plain(["bob"]),
        ("GET", "grants/"): plain(["ann", "bob"]),
        ("POST", "grants/"): plain(["ann"], {PAYROLL: "write"}),
        ("GET", "actor/"): plain(f"{actor}/{method}" for actor in actors for method in ("hours", "rate", "absent")),
        ("POST", "actor/"): repeats + plain((f"{actor}/rate" for actor in actors), {"text": "x"}),
        ("GET", "result/"): [(call + rest, b"", {"prefer": "wait=1"}) for call in calls for rest in READS_OF_CALLS],
        ("POST", "result/"): plain(f"{call}/cancel" for call in calls) + plain((f"{call}/signals/go" for call in calls), 1),
        ("GET", "openapi.json"): plain([""]),
        **{("GET", CONSOLE + name): plain([""]) for name in ("me", "system", "doctor", "classes", "calls", "failures")},
        **{("GET", CONSOLE + name): plain(of_kinds) for name in ("failure", "selection")},
        **{("GET", CONSOLE + name): plain(of_actors) for name in ("marks", "timeline", "state")},
        ("GET", f"{CONSOLE}events"): plain(f"{one}&seq={seq}" for one in of_actors for seq in seqs),
        ("GET", f"{CONSOLE}messages"): plain(f"?session={one}" for one in quoted),
        ("POST", f"{CONSOLE}action"): plain([""], {"action": "retry", "session": DESK, "group": "office"}),
        ("POST", f"{CONSOLE}resume"): plain([""], failed),
    }


def routes_of(gateway):
    routes = {(method, route) for route, methods in gateway._routes.items() for method in methods if route != CONSOLE}
    console = ("GET", gateway._console._reads), ("POST", gateway._console._changes)
    return routes | {(method, CONSOLE + name) for method, names in console for name in names}


def with_base64_decoded(body):
    """Return a response, and what it has in base64, at any alignment."""
    parts = [run[at:] for run in re.findall(rb"[A-Za-z0-9+/]{16,}", body) for at in range(4)]
    return b" ".join([body, *(base64.b64decode(part[: len(part) // 4 * 4]) for part in parts)])


COMMITS = "$trilogue/commits/*"
# The claims of Ann's token, and what she must not find. Bob's calls to the desk have "theirs", and the payroll has "salary".
TOKENS = {
    "write": ({"write": [DESK]}, b"theirs|salary"),
    "grant": ({"grants": True}, b"theirs|salary"),
    "grant and commits": ({"grants": True, "watch": True, "read": [COMMITS]}, b"theirs|salary"),
    "states of desks": ({"write": [DESK], "watch": True, "read": ["Desk/*", COMMITS, "$trilogue/states/*"]}, b"salary"),
}


@pytest.mark.part("web")
@pytest.mark.parametrize(("claims", "private"), TOKENS.values(), ids=TOKENS)
@in_system
async def test_no_route_shows_a_member_the_calls_of_others_or_the_states_of_another_class(system, claims, private):
    rng = random.Random(seed())
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        await system.client.grant("ann", DESK)
        ann = holder(gateway, "ann", **claims)
        live = [await begun(ann("GET", path)) for path in ("sync", "follow?pattern=*&live=sse")]
        own = await fill(system, gateway, rng, (Desk, "main"), "theirs")
        await fill(system, gateway, rng, (Payroll, "ceo"), "salary")
        sessions = [DESK, PAYROLL, *await internal_sessions(system)]
        tried = attempts(sessions, range(1, len(await system.bodies(DESK)) + 2), rng)
        assert (tried.keys(), len(sessions) > 10) == (routes_of(gateway), True)

        async def findings(http, requests):
            found = []
            for method, path, body, headers in requests:
                await asyncio.wait([(request := http(method, path, body, **headers)).task], timeout=2)
                await request.leave()
                assert request.status not in (0, 401, 429, 503), (method, path, request.body)
                found += [f"{method} {path}"] if re.search(private, with_base64_decoded(request.body)) else []
            return found

        requests = [(method, route + rest, *more) for (method, route), ones in tried.items() for rest, *more in ones]
        assert await findings(ann, rng.sample(requests, len(requests))) == []
        assert [one for one in live if re.search(private, with_base64_decoded((await one.leave()).body))] == []
        for seq, text in own.items():
            responses = [await ann("GET", f"result/{DESK}/{seq}{rest}") for rest in READS_OF_CALLS]
            assert [text.encode() in one.body for one in responses] == [True, True, True]
        waiting = await system.client.actor(Desk, "main").note.handle()
        assert not await waiting.done()

        # The same search finds plenty with the right to read everything.
        everything = holder(gateway, "auditor", read=["*", "$trilogue/*"], watch=True)
        found = await findings(everything, [one for one in requests if one[0] == "GET" and "live" not in one[1]])
        assert {"stream", "follow", "result", ""} <= {re.split("[/?]", one[4:])[0] for one in found}


# ---------------------------------------------------------------------- members


@in_system
async def test_a_grant_stops_showing_a_session_once_its_class_is_published(system):
    await system.client.grant("ann", DESK)
    await system.client.send(DESK, b"1")
    async with keyed_gateway(system.new_client) as gateway:
        stream = await begun(member(gateway, "ann")("GET", f"stream/{DESK}?offset=-1&live=sse"))
        async with system.working(app):
            await asyncio.wait_for(stream.task, 0.5)
            refusal = await member(gateway, "ann")("GET", f"stream/{DESK}")
            assert (refusal.status, "only its own results" in refusal.json["detail"]) == (403, True)
            assert DESK.encode() in (await member(gateway, "ann")("GET", "sessions")).body


@in_system
async def test_a_grant_shows_no_call_before_the_first_worker_has_started(system):
    await system.client.grant("ann", DESK)
    await system.client.send(DESK, b"1")
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")
        live = [f"stream/{DESK}?offset=now&live=sse&view=messages", "follow?pattern=*&live=sse", "sync"]
        streams = [await begun(ann("GET", path)) for path in live]
        poll = ann("GET", f"stream/{DESK}?offset=now&live=long-poll")
        await asyncio.sleep(1)
        await system.client.actor(Desk, "main").note.start("x" * 30)
        await asyncio.sleep(1)
        refusals = [await poll, *[await ann("GET", f"stream/{DESK}{query}") for query in ("", "?view=messages", "?last=1")]]
        assert {(one.status, "only its own results" in one.json["detail"]) for one in refusals} == {(403, True)}
        pages = [await ann("GET", path) for path in ("follow?pattern=*", "sync?cursor=")]
        assert [one.status for one in (*streams, *pages)] == [200] * 5
        assert [one.body for one in (*streams, *pages) if b"xxxx" in one.body or b"eHh4" in one.body] == []
        assert b"xxxx" in (await member(gateway, "ann", read=[DESK])("GET", f"stream/{DESK}")).body


@in_system
async def test_a_member_cannot_hide_a_room_from_others_with_a_body_that_looks_like_a_call(system):
    await system.client.grant("ann", "rooms/1")
    await system.client.send("rooms/1", b"1")
    body = msgpack.packb([1, "note", {}, False, None])
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")
        assert (await ann("POST", "stream/rooms/1", body, content_type="application/octet-stream")).status == 204
        assert (await ann("GET", "stream/rooms/1")).body == b"1" + body


@in_system
async def test_following_a_class_is_refused_if_only_a_grant_covers_its_actors(system):
    await system.client.grant("ann", DESK)
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")
        assert [(await ann("GET", f"follow?pattern={one}")).status for one in ("Desk/*", DESK, "*")] == [403, 403, 200]
        assert (await member(gateway, "ann", read=[DESK])("GET", "follow?pattern=Desk/*")).status == 200


@in_system
async def test_a_member_sees_what_the_back_end_has_called_in_its_name_only_for_a_method_that_is_open_to_it(system):
    back_end = Client("ann", address=system.known.addresses[0], token=TOKEN)
    async with system.working(app), keyed_gateway(system.new_client) as gateway, back_end:
        ann, desk = holder(gateway, "ann", write=[DESK]), back_end.actor(Desk, "main")
        await desk.note.options(key="k")("a")
        await desk.rate("b")
        assert [(await ann("GET", f"result/{DESK}/{seq}")).status for seq in (1, 2, 3)] == [200, 403, 404]
        assert (await ann("POST", f"actor/{DESK}/note", {"text": "a"}, idempotency_key="k")).json == "a"
        await back_end.trim(DESK, before=3)
        assert (await ann("GET", f"result/{DESK}/1")).json["type"].endswith("no-result")


@pytest.mark.part("web")
@in_system
async def test_only_the_owner_calls_a_method_without_the_mark_and_its_failed_call_can_be_resumed(system):
    class Shaky(Notes):
        is_fixed = False

        def rate(self, text: str) -> str:
            return text if Shaky.is_fixed else {}[text]

    shaky = App("shaky")
    shaky.actor(dataclass(Shaky))
    async with system.working(shaky), keyed_gateway(system.new_client) as keyed:
        await (gateway := Gateway(client=system.new_client)).open()
        operator = holder(keyed, "ann", read=["*"], write=["*"], trim=["*"], watch=True)
        refusal = await operator("POST", "actor/Shaky/a/rate", {"text": "x"})
        assert (refusal.status, "@exposed" in refusal.json["detail"]) == (403, True)
        for path in ("openapi.json", f"{CONSOLE}classes", "actor/Shaky/a/absent"):
            responses = await operator("GET", path), await AsgiRequest(gateway, "GET", path)
            assert [bool(re.search(rb"\brate\b", one.body)) for one in responses] == [False, True], path
        assert (await AsgiRequest(gateway, "POST", "actor/Shaky/a/rate", {"text": "x"})).json["error"]["type"] == "KeyError"
        Shaky.is_fixed = True
        assert await (await (await system.client.actor(Shaky, "a").rate.handle(1)).resume()).result() == "x"
        await gateway.close()


@in_system
async def test_a_call_that_has_begun_outlasts_the_mark_of_its_method_and_can_be_rebuilt(system):
    def deploy(mark):
        @dataclass
        class Order:
            count: int = 0

            @mark
            def add(self) -> None:
                self.count += 1

            @mark
            async def approve(self, ctx: Context) -> int:
                return self.count + await ctx.receive("go")

        (shop := App("shop")).actor(Order)
        return shop, Order

    (before, order_class), (after, later_class) = deploy(exposed), deploy(lambda method: method)
    async with client_of(system, write=[Prefix("Order/")]) as ann:
        async with system.working(before):
            for actor_id in "ab":
                await ann.actor(order_class, actor_id).add()
            waiting = await ann.actor(order_class, "a").approve.start()
            await asyncio.sleep(5)
        async with system.working(after):
            await (await system.client.actor(later_class, "a").approve.handle()).signal("go", 10)
            assert await waiting.result() == 11
            with pytest.raises(Exception, match="mark it @exposed"):
                await ann.actor(order_class, "b").add()
            report = await after.rebuild(system.client, "Order/b")
            assert not report.refused


def test_an_earlier_catalogue_opens_and_exposes_nothing():
    method = {"doc": "", "is_read_only": False, "parameters": {}, "required": [], "result": {}, "problem": ""}
    stored = {"doc": "", "methods": {"look": method}, "internal": {"credit": method}, "definitions": {}}
    described = Catalogue(1, {"Vault": ["bank", zlib.compress(json.dumps(stored).encode())]}).described("Vault")
    assert ([*described.methods], described.for_members().methods) == (["look", "credit"], {})


# ---------------------------------------------------------------------- tokens with rights


@pytest.mark.part("web")
@in_system
async def test_a_token_that_may_write_gets_its_own_results_and_events_and_no_others(system):
    async with system.working(app), client_of(system, write=[DESK]) as ann, client_of(system, "bob", write=[DESK]) as bob:
        desk = ann.actor(Desk, "main")
        theirs = await bob.actor(Desk, "main").note.start("theirs")
        shared = await system.client.actor(Desk, "main").note.options(key="k").start("theirs")
        assert (await desk.hours(), len(await desk.note("x", repeats=3 << 20))) == ("nine to five", 3 << 20)
        mine = await desk.note.options(key="mine").start("mine", "wait")
        later = await bob.actor(Desk, "main").note.start("theirs")
        events = aiter(mine.events())
        assert ((await anext(events)).value, await mine.done()) == ("mine", False)
        await asyncio.sleep(5)
        assert await mine.progress() == ("suspended", ("signal:go",), None, (1, "mine", "", ()))
        await (await system.client.actor(Desk, "main").note.handle(mine.seq)).signal("go", "gone")
        assert [event.value async for event in events] == ["gone"]
        await later.result()
        async with client_of(system, write=[DESK]) as again:
            note = again.actor(Desk, "main").note
            assert [await note.result(mine.seq), await note.options(key="mine")("mine", "wait", 1)] == ["mine", "mine"]
            assert [event.value async for event in (await note.handle(mine.seq)).events()] == ["mine", "gone"]

        caller, links = parts_of(ann).caller, parts_of(ann).links
        for seq in (theirs.seq, shared.seq, later.seq, later.seq + 1):
            with pytest.raises(Forbidden, match="--read"):
                await desk.note.result(seq)
            with pytest.raises(NoResult, match="another caller's"):  # This skips the client's own check.
                await caller.outcome("office", DESK, seq, 5)
            with pytest.raises(Forbidden):
                await OwnEvents(links, "office", DESK, seq).page("", 0, 100)
            with pytest.raises(Forbidden):
                await standing_of(links, "office", DESK, seq)
        with pytest.raises(NoResult):
            await desk.note.options(key="k")("theirs")
        [run], _ = await OwnEvents(links, "office", DESK, mine.seq).page("", 0, 100)
        assert (b"mine" in b"".join(run.bodies), b"theirs" in b"".join(run.bodies)) == (True, False)
        for session in (DESK, *await internal_sessions(system)):
            with pytest.raises(Forbidden):
                await ann.history(session)


@in_system
async def test_a_token_reads_only_the_states_of_actors_that_it_may_read(system):
    async with system.working(app), client_of(system, read=[Prefix("Desk/"), Prefix("$trilogue/commits/")]) as ann:
        for actor in ((Desk, "main"), (Payroll, "ceo")):
            await system.client.actor(*actor).note("a")
        assert (await app.state(ann, DESK)).notes == ["a"]
        with pytest.raises(Forbidden, match="'Payroll/ceo', and so not its state"):
            await app.state(ann, PAYROLL)


@in_system
async def test_no_restricted_caller_passes_for_the_owner(system):
    body, headers = msgpack.packb([1, "rate", {"text": '"x"'}, True, None]), {"trilogue-restricted": "owner"}
    async with client_of(system, read=[DESK], write=[DESK]) as ann:
        await ann.send(DESK, body, headers=headers)
        await ann.send_batch(DESK, [body], headers=headers)
        async with system.working(app):
            for seq in (1, 2):
                with pytest.raises(Exception, match="mark it @exposed"):
                    await system.client.actor(Desk, "main").rate.result(seq)
