"""Who may do what to a durable actor (the table in docs/operate/tokens.md), natively and on every HTTP route."""

import asyncio
import base64
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import msgpack
import pytest

from asgi import AsgiRequest, producer
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.client import (
    CallFailed,
    Client,
    ConflictingKey,
    Forbidden,
    InvalidArguments,
    MessageTooLarge,
    NoResult,
    Rights,
)
from trilogue.client.client import parts_of
from trilogue.cluster import App, Context, DeadLetter, RetryPolicy, TerminalError, exposed, read_only, retried
from trilogue.cluster.gateway import Gateway
from trilogue.durable.management import operator_commands

pytestmark = pytest.mark.usefixtures("one_clock")
app = App("club")
attempts: list[str] = []
CALL, SEND, SCHEDULE, UNSCHEDULE = 1, 2, 3, 4
BYTES = "application/octet-stream"


@app.actor
@dataclass
class Wallet:
    log: list[str] = field(default_factory=list)

    @exposed
    def note(self, ctx: Context, text: str = "note") -> str:
        self.log.append(f"{text} by {ctx.sender}")
        return self.log[-1]

    def credit(self, ctx: Context) -> None:
        self.log.append(f"credit by {ctx.sender}")

    @exposed
    @read_only
    def who(self, ctx: Context) -> str:
        return ctx.sender

    @read_only
    def audit(self) -> int:
        return len(self.log)

    @exposed
    @read_only
    def entries(self) -> list[str]:
        return self.log

    @exposed
    def pay(self, ctx: Context, to: str) -> None:
        ctx.actor(Wallet, to).credit.send()

    @exposed
    def plan(self, ctx: Context, to: str, name: str | None = None) -> None:
        ctx.actor(Wallet, to).note.schedule(after=5, name=name)("planned")

    @exposed
    def clear(self, ctx: Context, name: str | None = None) -> None:
        ctx.actor(self).note.unschedule(name)

    @exposed
    def fail(self, is_final: bool = False) -> None:
        attempts.append("fail")
        raise TerminalError("no") if is_final else ValueError("a secret-free reason")

    @exposed
    @retried(RetryPolicy(attempts=None, first_delay_s=0.01, max_delay_s=0.01))
    def insist(self, amount: int = 0) -> None:
        attempts.append("insist")
        raise ValueError("not yet")


@app.actor(retry=RetryPolicy(dead_letter="letters"))
@dataclass
class Purse(Wallet):
    def note(self, ctx: Context, text: str = "note") -> str:
        return "overridden"


def call_bytes(method: str, kind: int = SEND, detail: Any = None, *more: Any) -> bytes:
    return msgpack.packb([kind, method, {}, False, detail, *more])


def client_of(system: System, name: str = "ann", *, sender: str | None = None, **rights: Any) -> Client:
    token = token_with_patterns(TOKEN, Rights(name, **{"read": ["*"], "write": ["*"], **rights}))
    return Client(sender or name, address=",".join(system.known.addresses), token=token)


@contextlib.asynccontextmanager
async def serving(system: System) -> AsyncIterator[Callable[..., AsgiRequest]]:
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    yield partial(AsgiRequest, gateway)
    await gateway.close()


def member(http: Callable[..., AsgiRequest], name: str = "ann", **rights: Any) -> Callable[..., AsgiRequest]:
    return partial(http, authorization=f"Bearer {token_of(name, **rights)}")


async def log_of(system: System, actor_id: str = "a") -> list[str]:
    """Return the actor's log once its stored calls have run."""
    wallet = system.client.actor(Wallet, actor_id)
    return await (await wallet.entries.start()).result()


# ---------------------------------------------------------------------- the table

Native = Callable[[Client, str], Awaitable[Any]]
READ, WRITE, BOTH, TRIM, SYSTEM = PARTIES = "read", "write", "read and write", "read, write and trim", "system"
RIGHTS = {READ: {"write": []}, WRITE: {"read": []}, BOTH: {}, TRIM: {"trim": ["*"]}}
READERS, WRITERS, TRIMMERS = (READ, BOTH, TRIM, SYSTEM), (WRITE, BOTH, TRIM, SYSTEM), (TRIM, SYSTEM)

# Each actor has one finished call, by the sender "ann", who is also the party under test.
NATIVE: dict[str, tuple[tuple[str, ...], Native]] = {
    "call": (WRITERS, lambda client, at: client.actor(Wallet, at).note()),
    "start": (WRITERS, lambda client, at: client.actor(Wallet, at).note.start()),
    "one-way": (WRITERS, lambda client, at: client.actor(Wallet, at).note.send()),
    "schedule": (WRITERS, lambda client, at: client.actor(Wallet, at).note.schedule(after=900)()),
    "unschedule": (WRITERS, lambda client, at: client.actor(Wallet, at).note.unschedule()),
    "read-only": (PARTIES, lambda client, at: client.actor(Wallet, at).who()),
    "result": (READERS, lambda client, at: client.actor(Wallet, at).note.result(1)),
    "history": (READERS, lambda client, at: client.history(f"Wallet/{at}")),
    "unexposed call": ((SYSTEM,), lambda client, at: client.actor(Wallet, at).credit()),
    "unexposed one-way": ((SYSTEM,), lambda client, at: client.actor(Wallet, at).credit.send()),
    "unexposed schedule": ((SYSTEM,), lambda client, at: client.actor(Wallet, at).credit.schedule(after=900)()),
    "unexposed read-only": ((SYSTEM,), lambda client, at: client.actor(Wallet, at).audit()),
    "overridden": ((SYSTEM,), lambda client, at: client.actor(Purse, at).note()),
    "send": (TRIMMERS, lambda client, at: client.send(f"Wallet/{at}", b"raw")),
    "send with a key": (TRIMMERS, lambda client, at: client.send(f"Wallet/{at}", b"raw", key="k", headers={"a": "b"})),
    "write": (TRIMMERS, lambda client, at: client.write(f"Wallet/{at}", call_bytes("note"), n=1)),
    "batch": (TRIMMERS, lambda client, at: client.send_batch(f"Wallet/{at}", [call_bytes("note")])),
    "replace": (TRIMMERS, lambda client, at: client.replace(f"Wallet/{at}", 1, call_bytes("note"))),
    "erase": (TRIMMERS, lambda client, at: client.erase(f"Wallet/{at}", 1)),
    "trim": (TRIMMERS, lambda client, at: client.trim(f"Wallet/{at}", before=2)),
    "forget": ((SYSTEM,), lambda client, at: client.forget(f"Wallet/{at}")),
    "commit": ((SYSTEM,), lambda client, at: parts_of(client).writes.write(f"$trilogue/commits/club/x{at}~0", "ann", 1, b"")),
}
HTTP: dict[str, tuple[tuple[str, ...], str, str, Any, dict[str, Any]]] = {
    "call": (WRITERS, "POST", "actor/Wallet/{}/note", {}, {}),
    "start": (WRITERS, "POST", "actor/Wallet/{}/note", {}, {"prefer": "respond-async"}),
    "one-way": (WRITERS, "POST", "actor/Wallet/{}/note?one_way=true", {}, {}),
    "read-only": (PARTIES, "GET", "actor/Wallet/{}/who", b"", {}),
    "result": (PARTIES, "GET", "result/Wallet/{}/1", b"", {}),
    "history": (READERS, "GET", "stream/Wallet/{}", b"", {}),
    "unexposed call": ((SYSTEM,), "POST", "actor/Wallet/{}/credit", {}, {}),
    "unexposed start": ((SYSTEM,), "POST", "actor/Wallet/{}/credit", {}, {"prefer": "respond-async"}),
    "unexposed one-way": ((SYSTEM,), "POST", "actor/Wallet/{}/credit?one_way=true", {}, {}),
    "unexposed read-only": ((SYSTEM,), "GET", "actor/Wallet/{}/audit", b"", {}),
    "create": (TRIMMERS, "PUT", "stream/Wallet/{}", b"", {}),
    "create closed": (TRIMMERS, "PUT", "stream/Wallet/{}new", b"", {"stream_closed": "true"}),
    "append": (TRIMMERS, "POST", "stream/Wallet/{}", {}, {}),
    "append a call": (TRIMMERS, "POST", "stream/Wallet/{}", call_bytes("note"), {"content_type": BYTES}),
    "append with a key": (TRIMMERS, "POST", "stream/Wallet/{}", {}, {"idempotency_key": "k"}),
    "append if": (TRIMMERS, "POST", "stream/Wallet/{}", {}, {"if_match": "0000000000000001"}),
    "produce": (TRIMMERS, "POST", "stream/Wallet/{}", {}, producer(0)),
    "batch": (TRIMMERS, "POST", "batch/Wallet/{}", [1, 2], {}),
    "close": (TRIMMERS, "POST", "stream/Wallet/{}", b"", {"stream_closed": "true"}),
    "replace": (TRIMMERS, "PUT", "message/Wallet/{}/1", {}, {}),
    "erase": (TRIMMERS, "DELETE", "message/Wallet/{}/1", b"", {}),
    "forget": (TRIMMERS, "DELETE", "stream/Wallet/{}?forget=true", b"", {}),
    "commit": ((), "POST", "stream/$trilogue/commits/club/Wallet/{}~0", {}, {}),
}


@pytest.mark.part("web")
@in_system
async def test_each_party_may_do_exactly_what_the_table_says(system):
    ids, wrong = map(str, count()), []

    async def check(party: str, route: str, allowed: tuple[str, ...], is_done: Callable[[str], Awaitable[bool]]) -> None:
        await owner.actor(Wallet, at := next(ids)).note()
        before = await owner.history(f"Wallet/{at}")
        was_done = await is_done(at)
        if was_done != (party in allowed) or (not was_done and await owner.history(f"Wallet/{at}") != before):
            wrong.append((party, route, was_done))

    async def natively(client: Client, action: Native, at: str) -> bool:
        try:
            await action(client, at)
        except Forbidden:
            return False
        return True

    async def over_http(http: Any, method: str, path: str, body: Any, headers: dict[str, Any], at: str) -> bool:
        response = await http(method, path.format(at), body, **headers)
        assert response.status in (200, 201, 202, 204, 403) or "forbidden: " in response.json["detail"], (path, response.body)
        return response.status < 400

    owner = Client("ann", address=",".join(system.known.addresses), token=TOKEN)
    async with system.working(app), owner, serving(system) as keyed:
        for party in PARTIES:
            async with contextlib.nullcontext(owner) if party == SYSTEM else client_of(system, **RIGHTS[party]) as client:
                for name, (allowed, action) in NATIVE.items():
                    await check(party, name, allowed, partial(natively, client, action))
            for name, (allowed, *request) in HTTP.items() if party != SYSTEM else ():
                await check(party, f"HTTP {name}", allowed, partial(over_http, member(keyed, **RIGHTS[party]), *request))
        assert wrong == []
        methods = {path.rpartition("/")[2] for path in (await member(keyed)("GET", "openapi.json")).json["paths"]}
        assert methods & {"note", "who", "credit", "audit"} == {"note", "who"}


@in_system
async def test_a_refused_message_does_not_affect_the_calls_around_it(system):
    async with system.working(app), client_of(system) as ann:
        wallet = ann.actor(Wallet, "a")

        async def send(body: bytes) -> None:
            await ann.send("Wallet/a", body)

        sent = wallet.note("1"), send(b"x"), send(b"y"), wallet.note("2")
        first, *refused, second = await asyncio.gather(*sent, return_exceptions=True)
        assert (first, second, [*map(type, refused)]) == ("1 by ann", "2 by ann", [Forbidden] * 2)
        assert len(await system.bodies("Wallet/a")) == 2


@in_system
async def test_a_session_is_an_actors_from_its_first_deployment_until_its_app_is_removed(system):
    async with client_of(system) as ann, serving(system) as http:

        async def may_write() -> list[bool]:
            results = await asyncio.gather(*(ann.send(f"Wallet/{k}", b"x") for k in range(4)), return_exceptions=True)
            created = await member(http)("PUT", "stream/Wallet/new")
            return [not isinstance(one, Forbidden) for one in results] + [created.status != 403]

        assert all(await may_write())
        async with system.working(app):
            assert not any(await may_write())
            assert (await ann.send("room/7", b"x")).seq == 1
            assert (await member(http)("PUT", "stream/room/8")).status == 201
        assert not any(await may_write())
        await operator_commands.remove(system.client, "club")
        assert all(await may_write())


# ---------------------------------------------------------------------- callers that bypass the client's checks


@pytest.mark.part("web")
@in_system
async def test_no_form_of_a_restricted_call_reaches_an_unexposed_method_even_before_the_class_is_deployed(system):
    credit = call_bytes("credit")
    bodies = [
        credit,
        call_bytes("credit", CALL),
        call_bytes("credit", SCHEDULE, ["", 0, -1, 0, "", "UTC"]),
        call_bytes("credit", SEND, None, ["@club/Wallet/b", False]),
        b"\xdc\x00\x05\xd1\x00\x02\xd9\x06" + credit[3:],  # The longer encodings of the same items.
        b"\xdd\x00\x00\x00\x05\xcf" + bytes(7) + credit[1:],
    ]
    async with client_of(system) as ann, serving(system) as http:
        for body in bodies:
            await ann.send("Wallet/a", body)
        await ann.send("Wallet/a", credit, headers={str(k): "" for k in range(64)})
        await ann.write("Wallet/a", credit, n=1)
        await ann.send_batch("Wallet/a", [credit])
        assert (await member(http)("POST", "stream/Wallet/a", credit, content_type=BYTES)).status == 204
        assert (await member(http)("POST", f"batch/Wallet/a?type={BYTES}", [base64.b64encode(credit).decode()])).status == 200
        harmless = await ann.send("Wallet/b", b"harmless")
        with pytest.raises(Forbidden):
            await ann.replace("Wallet/b", harmless.seq, credit)
        assert (await member(http)("PUT", "message/Wallet/b/1", credit, content_type=BYTES)).status == 403
        async with system.working(app):
            await asyncio.sleep(1)
            assert await log_of(system) == await log_of(system, "b") == []
            for seq in range(1, len(bodies) + 6):
                with pytest.raises(CallFailed, match="is not exposed"):
                    await system.client.actor(Wallet, "a").credit.result(seq)
            outcome = await parts_of(ann).caller.query("club", "Wallet/a", call_bytes("audit", CALL), 5)
            assert b"is not exposed" in outcome


@in_system
async def test_actors_call_unexposed_methods_and_no_restricted_caller_passes_for_one(system):
    name = "@club/Wallet/b"
    async with system.working(app), client_of(system, senders=["*"], sender=name) as eve, serving(system) as http:
        for attempt in (eve.actor(Wallet, "a").note, eve.actor(Wallet, "a").note.send, eve.actor(Wallet, "a").who):
            with pytest.raises(Forbidden, match="belong to actors"):
                await attempt()
        assert [(await member(http, name)("POST", f"actor/Wallet/a/{one}", {})).status for one in ("note", "who")] == [403] * 2
        assert (await member(http, "@eve")("POST", "actor/Wallet/b/pay", {"to": "a"})).status == 200
        await asyncio.sleep(1)
        assert await log_of(system) == [f"credit by {name}"]


# ---------------------------------------------------------------------- the sender


@in_system
async def test_a_read_only_call_has_its_caller_as_its_sender(system):
    async with system.working(app), client_of(system) as ann, client_of(system, sender="bob") as liar, serving(system) as http:
        assert [await one.actor(Wallet, "a").who() for one in (system.client, ann, liar)] == ["alice", "ann", "ann"]
        assert (await member(http, "cat")("GET", "actor/Wallet/a/who")).json == "cat"


@pytest.mark.part("web")
@in_system
async def test_a_scheduled_call_has_the_party_that_set_it_as_its_sender(system):
    async with system.working(app), client_of(system) as ann:
        await ann.actor(Wallet, "a").note.schedule(after=1)("once")
        await system.client.actor(Wallet, "a").note.schedule(after=3)("once")
        await ann.send("Wallet/a", call_bytes("note", SCHEDULE, ["", 4_000_000, -1, 10**8, "", "UTC"], ["bob", False]))
        await ann.actor(Wallet, "a").plan("a")
        await asyncio.sleep(0.5)
        await ann.actor(Wallet, "b").plan("a")
        await ann.actor(Wallet, "a").note.schedule(after=6, every=100, name="n")("repeated")
        await asyncio.sleep(10)
        expected = ["once by ann", "once by alice", "note by ann", "planned by @club/Wallet/a", "planned by @club/Wallet/b"]
        assert await log_of(system) == [*expected, "repeated by ann"]
        assert await app.rebuild(system.client, Wallet) is not None
        assert await log_of(system) == [*expected, "repeated by ann"]


# ---------------------------------------------------------------------- schedules


@pytest.mark.parametrize("name", [None, "n"])
@in_system
async def test_a_restricted_caller_cancels_and_replaces_only_its_own_schedules(system, name):
    async with system.working(app), client_of(system) as ann, client_of(system, "bob") as bob:
        await ann.actor(Wallet, "a").plan("a", name)
        await system.client.actor(Wallet, "a").note.schedule(after=6, every=100, name=name and "m")("kept")
        await bob.actor(Wallet, "a").note.schedule(after=7, every=100, name=name)("kept")
        note = ann.actor(Wallet, "a").note
        for own_name in (name, name and "m"):
            await note.schedule(after=1, every=100, name=own_name)("cancelled")
            await note.unschedule(own_name)
        await note.schedule(after=1, every=100, name=name)("replaced")
        if name is None:  # A repeating schedule without a name replaces no other.
            await note.unschedule()
        await note.schedule(after=8, every=100, name=name)("kept")
        await ann.send("Wallet/a", call_bytes("note:n\nbob", UNSCHEDULE))
        await asyncio.sleep(10)
        assert await log_of(system) == ["planned by @club/Wallet/a", "kept by alice", "kept by bob", "kept by ann"]


@pytest.mark.parametrize("name", [None, "n"])
@in_system
async def test_an_actor_and_the_systems_token_cancel_the_schedules_of_restricted_callers(system, name):
    async with system.working(app), client_of(system) as ann:
        for at in "ab":
            await ann.actor(Wallet, at).note.schedule(every=5, name=name)()
        await ann.actor(Wallet, "a").clear(name)
        await system.client.actor(Wallet, "b").note.unschedule(name)
        await asyncio.sleep(10)
        assert await log_of(system) == await log_of(system, "b") == []


@in_system
async def test_a_restricted_caller_cannot_cancel_a_failing_schedule_of_another_party(system):
    async with system.working(app), client_of(system) as ann:
        await system.client.actor(Wallet, "a").fail.schedule(after=0)(True)
        await asyncio.sleep(1)
        await ann.actor(Wallet, "a").fail.unschedule()
        waiting = asyncio.ensure_future(log_of(system))
        await asyncio.sleep(5)
        assert not waiting.done()
        await system.client.actor(Wallet, "a").fail.unschedule()
        assert await waiting == []


@pytest.mark.part("web")
@pytest.mark.bounds(timers_bytes_max=1_000_000)
@in_system
async def test_the_schedules_of_restricted_callers_leave_room_for_those_of_others(system):
    async with system.working(app), client_of(system) as ann:
        note = ann.actor(Wallet, "a").note
        acks = [await note.schedule(after=900)("x" * 100_000) for _ in range(10)]
        with pytest.raises(MessageTooLarge, match="cancel some schedules"):
            await note.result(acks[-1].seq)
        await system.client.actor(Wallet, "a").note.schedule(after=1)("y" * 200_000)
        await asyncio.sleep(60)
        assert len(await log_of(system)) == 1


# ---------------------------------------------------------------------- failures


@pytest.mark.parametrize("is_final", [False, True])
@in_system
async def test_a_restricted_callers_failing_one_way_call_gets_its_error_as_a_result_and_the_actor_continues(system, is_final):
    attempts.clear()
    async with system.working(app), client_of(system) as ann, serving(system) as http:
        await ann.actor(Wallet, "a").fail.send(is_final)
        await member(http)("POST", "actor/Wallet/a/fail?one_way=true", {"is_final": is_final})
        await ann.send("Wallet/a", call_bytes("absent"))
        await ann.send("Wallet/a", call_bytes("note", SCHEDULE, ["", -1, -1, 0, "no cron", "UTC"]))
        done = await ann.actor(Wallet, "a").note.send()
        assert await log_of(system) == ["note by ann"]
        assert attempts == ["fail"] * 2
        statuses = [(await member(http)("GET", f"result/Wallet/a/{seq}")).status for seq in range(1, 5)]
        assert statuses == [422 if is_final else 500] * 2 + [500] * 2
        with pytest.raises(CallFailed):
            await ann.actor(Wallet, "a").fail.result(1)
        with pytest.raises(NoResult):
            await ann.actor(Wallet, "a").note.result(done.seq)


@in_system
async def test_a_restricted_callers_failing_scheduled_call_is_recorded_and_its_schedule_continues(system):
    async with system.working(app), client_of(system) as ann:
        await ann.actor(Wallet, "a").fail.schedule(every=4)()
        await ann.actor(Purse, "a").fail.schedule(after=1)()
        await asyncio.sleep(10)
        _, *letters = await system.bodies("Wallet/a")
        assert [(one.sender, one.error) for one in map(DeadLetter.from_bytes, letters)] == [
            ("ann", "ValueError: the call has failed, and only an operator can see why")
        ] * 2
        assert await log_of(system) == []
        assert [json.loads(one)["sender"] for one in await system.bodies("letters")] == ["ann"]


@pytest.mark.part("web")
@in_system
async def test_a_methods_own_policy_retries_a_restricted_call_but_not_forever_and_not_for_wrong_arguments(system):
    attempts.clear()
    async with system.working(app), client_of(system) as ann:
        await ann.send("Wallet/a", msgpack.packb([SEND, "insist", {"amount": '"many"'}, True, None]))
        with pytest.raises(InvalidArguments):
            await ann.actor(Wallet, "a").insist.result(1)
        await ann.actor(Wallet, "a").insist.send()
        assert await log_of(system) == []
        assert attempts == ["insist"] * 40


# ---------------------------------------------------------------------- keys


@in_system
async def test_a_restricted_callers_key_is_its_own_on_every_route(system):
    async with system.working(app), client_of(system) as ann, client_of(system, "bob") as bob, serving(system) as http:
        async with client_of(system, "dan", read=[]) as dan:
            for _ in range(2):
                assert (await dan.actor(Wallet, "a").note.options(key="k").start()).seq == 1
        for _ in range(2):
            for name, client in (("ann", ann), ("bob", bob), ("alice", system.client)):
                if name != "alice":
                    answer = await member(http, name)("POST", "actor/Wallet/a/note", {}, idempotency_key="k")
                    assert answer.json == f"note by {name}"
                assert await client.actor(Wallet, "a").note.options(key="k")() == f"note by {name}"
            await system.client.trim("Wallet/a", before=2)
        with pytest.raises(ConflictingKey, match="'k'"):
            await ann.actor(Wallet, "a").note.options(key="k")("other")
        assert await log_of(system) == [f"note by {name}" for name in ("dan", "ann", "bob", "alice")]


@in_system
async def test_a_call_is_not_run_again_when_another_kind_of_token_repeats_it(system):
    """The calls that an earlier release has stored for members look like those of the system's token."""
    unrestricted = Client("ann", address=",".join(system.known.addresses), token=TOKEN)
    async with system.working(app), serving(system) as http, unrestricted:
        note = unrestricted.actor(Wallet, "a").note
        await note.options(key="1")("1")
        for key in "12":
            assert (await member(http)("POST", "actor/Wallet/a/note", {"text": key}, idempotency_key=key)).status == 200
        await note.options(key="2")("2")
        assert await log_of(system) == ["1 by ann", "2 by ann"]
