"""Calls to durable actors over HTTP and from the command line's logic, which know the classes only from the catalogue."""

import asyncio
import contextlib
import enum
import json
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import partial
from ipaddress import IPv4Address
from typing import Annotated, Any, Literal, NotRequired, TypedDict
from urllib.parse import quote
from uuid import UUID

import httpx
import jsonschema
import pydantic
import pytest
from fastapi import FastAPI

from asgi import AsgiRequest, as_owner
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.cli.commands import actor_calls as commands
from trilogue.cli.operations import actor_calls
from trilogue.cli.operations.actor_calls import CommandLineCall
from trilogue.client import CallTimeout, Client, ConflictingKey, TrilogueError, UsageError
from trilogue.cluster import App, Context, TerminalError, exposed, read_only
from trilogue.cluster.gateway import Gateway
from trilogue.durable.management import operator_commands
from trilogue.durable.workers.worker import HandlerWorker

app = App("bank")
CATALOGUE = "$trilogue/classes"


class Colour(enum.Enum):
    RED = "red"


class Leaf(pydantic.BaseModel):
    kind: Literal["leaf"]
    price: Decimal = pydantic.Field(alias="Price")


class Branch(pydantic.BaseModel):
    child: Branch | Twig | Leaf
    kind: Literal["branch"]


class Twig(pydantic.BaseModel):
    child: Branch | Twig | Leaf
    kind: Literal["twig"]


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Line(TypedDict):
    price: Decimal
    access: NotRequired[Access]


class Basket(TypedDict, total=False):
    lines: Iterable[Line] | None


class Opaque:
    pass


@app.actor
@dataclass
class Account:
    """Holds money."""

    balance: Decimal = Decimal(0)
    extras: dict[Any, Any] = field(default_factory=dict)

    @exposed
    def deposit(self, amount: Decimal) -> Decimal:
        """Add money."""
        self.balance += amount
        return self.balance

    @exposed
    def withdraw(self, amount: Decimal) -> float:
        self.balance -= amount
        if self.balance < 0:
            raise TerminalError("not enough money")
        return 1 / int(self.balance)

    @exposed
    def who(self, ctx: Context) -> list[str]:
        return [ctx.id, ctx.sender]

    @exposed
    def show(
        self, count: int = 0, day: date | None = None, uuid: UUID | None = None, tree: Branch | Leaf | None = None,
        cents: Annotated[Decimal, pydantic.Field(gt=0, decimal_places=2)] = Decimal(1), tags: frozenset[str] = frozenset(),
        by_id: dict[int, Decimal] | None = None, word: Annotated[str, pydantic.Field(pattern=r"^\p{L}+$")] = "a",
        ratio: Annotated[float, pydantic.Field(multiple_of=0.01)] = 0, host: IPv4Address | None = None, anything: Any = None,
        colour: Colour = Colour.RED, future: pydantic.FutureDate | None = None,
    ) -> dict[str, str]:  # fmt: skip
        return {name: repr(value) for name, value in locals().items()}

    def leaf(self) -> Leaf:
        return Leaf(kind="leaf", Price=Decimal("1.10"))

    def fill(self) -> None:
        self.extras = {
            "day": date(2020, 1, 2), "set": {1}, "bytes": [b"text", b"\xff"], "huge": 2**70, "nan": float("nan"),
            "pairs": {(1, 2): Decimal("1.50")}, 7: self.leaf(),
        }  # fmt: skip

    def echo(self, baskets: Collection[Basket]) -> Iterable[Basket]:
        return tuple(baskets)

    @exposed
    def opaque(self, thing: Opaque) -> None:
        pass

    @exposed
    @read_only
    def statement(self, label: str = "", times: int = 1, tags: list[str] | None = None) -> tuple[str, Decimal, Any]:
        return label, self.balance * times, tags


@contextlib.asynccontextmanager
async def serving(system: System, *, has_key: bool = False, **options: Any) -> AsyncIterator[Callable[..., AsgiRequest]]:
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE] * has_key, **options)
    await gateway.open()
    yield partial(AsgiRequest, gateway)
    await gateway.close()


def bearer(name: str = "bob", **rights: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {token_of(name, **rights)}"}


def app_with_counter(name: str, *, class_name: str = "Counter", is_newer: bool = False, **options: Any) -> App:
    @dataclass
    class Counter:
        @exposed
        def one(self) -> int:
            return 1

        if is_newer:

            def two(self) -> int:
                return 2

    (made := App(name, **options)).actor(name=class_name)(Counter)
    return made


async def deploy(system: System, deployed: App) -> None:
    """Start a worker and stop it again. Raises the error that prevents its start."""
    async with system.new_client() as client:
        worker = HandlerWorker(deployed.group, client, WorkerSlot(deployed.group.name, "w", 0, 1))
        await worker.run(worker.stop)


# ---------------------------------------------------------------------- calls


@in_system
async def test_a_call_repeated_with_the_same_key_and_equivalent_json_gets_its_first_result_from_any_gateway(system):
    async with system.working(app), serving(system) as http, serving(system) as other:
        first = await http("POST", "actor/Account/ann/deposit", {"amount": 10}, idempotency_key="k")
        again = await other("POST", "actor/Account/ann/deposit", b' { "\\u0061mount" : 10 }', idempotency_key='"k"')
        assert [(one.status, one.json) for one in (first, again)] == [(200, "10")] * 2
        assert (await http("POST", "actor/Account/ann/deposit", {"amount": 11}, idempotency_key="k")).status == 409
        for encoding in ("utf-8-sig", "utf-16"):
            body = '{"amount": 10}\r\n'.encode(encoding)
            assert (await http("POST", "actor/Account/ann/deposit", body, idempotency_key="k")).json == "10"
        for body in (b'{"count":1,"anything":{"a":1,"b":[2.5]}}', b'{"anything": {"b": [ 2.5 ], "a": 1},\n"count": 1}'):
            assert (await http("POST", "actor/Account/ann/show", body, idempotency_key="é")).status == 200
        assert len(await system.bodies("Account/ann")) == 2
        assert await system.client.actor(Account, "ann").deposit(Decimal(1)) == 11


@in_system
async def test_typed_dicts_abstract_collections_and_combined_flags_work_as_json(system):
    async with system.working(app), serving(system) as http:
        lines = [{"price": "1.10", "access": 3}, {"price": "2"}]
        response = await http("POST", "actor/Account/ann/echo", {"baskets": [{}, {"lines": lines}]})
        assert response.json == [{}, {"lines": lines}]
        for line in ({}, {"price": "much"}, {"price": 1, "access": 4}):
            assert (await http("POST", "actor/Account/ann/echo", {"baskets": [{"lines": [line]}]})).status == 400


@in_system
async def test_an_idempotency_key_works_across_python_http_and_the_command_line(system):
    ann, path = system.client.actor(Account, "ann"), "actor/Account/ann/"
    async with system.working(app), serving(system) as http:
        assert await ann.deposit.options(key="python")(Decimal("10.50")) == Decimal("10.50")
        assert (await http("POST", path + "deposit", {"amount": 1}, idempotency_key="http")).json == "11.50"
        assert (await http("POST", path + "deposit", {"amount": 10.5}, idempotency_key="python")).json == "10.50"
        async with Client("anonymous", address=",".join(system.known.addresses), token=TOKEN) as same_name:
            deposit = same_name.actor(Account, "ann").deposit.options(key="http")
            assert (await deposit(Decimal(1)), (await deposit.start(Decimal(1))).seq) == (Decimal("11.50"), 2)
        wanted = CommandLineCall("Account", "ann", "deposit", ["amount=10.50"], key="python")
        assert (await actor_calls.call(system.known, wanted, 60))["result"] == "10.50"

        shown = await ann.show.options(key="rich")(day=date(2020, 1, 2), by_id={1: Decimal(2), 3: Decimal(4)})
        assert await ann.show.options(key="rich")(0, date(2020, 1, 2), by_id={3: Decimal(4), 1: Decimal(2)}) == shown
        arguments = {"day": "2020-01-02", "by_id": {"3": 4, "1": "2"}, "colour": "red"}
        assert (await http("POST", path + "show", arguments, idempotency_key="rich")).json == shown

        for method, amount in (("deposit", 10), ("withdraw", 10.5), ("deposit?one_way=true", 10.5)):
            assert (await http("POST", path + method, {"amount": amount}, idempotency_key="python")).status == 409
        with pytest.raises(ConflictingKey):
            await ann.deposit.options(key="python")(Decimal(2))
    assert len(await system.bodies("Account/ann")) == 3
    with pytest.raises(CallTimeout, match="is a worker running"):
        await actor_calls.call(system.known, wanted, 0.3)
    await system.client.trim("Account/ann", before=3)
    async with Client("anonymous", address=",".join(system.known.addresses), token=TOKEN) as same_name:
        with pytest.raises(ConflictingKey):
            await same_name.actor(Account, "ann").deposit.options(key="http")(Decimal(1))


WRONG = {
    b'{"count": "1"}': "count", b'{"count": true}': "count", b'{"count": 1.00000000000000000001}': "integer",
    b'{"cuont": 1}': "unexpected argument 'cuont'", b'{"count": 1, "count": 1}': "more than once", b"[1]": "JSON object",
    b'{"anything": NaN}': "NaN", b'{"anything": 1e999}': "range", b'{"anything": "\\ud800"}': "UTF-8", b"\xff": "UTF-8",
    b'{"anything": %b}' % (b"[" * 60 + b"]" * 60): "nested", b"[" * 100_000: "nested", b"{": "not valid JSON",
    b'{"count": %b}' % (b"1" * 5000): "digits", b'{"day": "2021-02-30"}': "day", b'{"uuid": "1234"}': "UUID",
    b'{"cents": "ten"}': "decimal", b'{"cents": "NaN"}': "finite", b'{"cents": "-1"}': "greater than 0",
    b'{"cents": 0.001}': "decimal places", b'{"tags": ["a", "a"]}': "differ", b'{"tags": [1]}': "tags[0]",
    b'{"by_id": {"x": 1}}': "integer", b'{"word": "a1"}': "pattern", b'{"ratio": 0.075}': "multiple",
    b'{"ratio": 1%b}' % (b"0" * 400): "finite", b'{"host": "1.2.3"}': "IPv4", b'{"colour": "blue"}': "colour",
    b'{"future": "2001-01-01"}': "future", b'{"tree": {"kind": "leaf", "Price": "x"}}': "tree.Price",
    b'{"tree": %b1%b}' % (b'{"child":' * 40, b"}" * 40): "tree.child",
}  # fmt: skip


@pytest.mark.part("web")
@in_system
async def test_wrong_arguments_are_refused_with_their_cause_before_anything_is_stored(system):
    async with system.working(app), serving(system) as http:
        for body, cause in WRONG.items():
            response = await http("POST", "actor/Account/ann/show", body)
            assert (response.status, cause in response.json["detail"]) == (400, True), (body[:80], response.body)
        for method, path, status in [
            ("POST", "Account/ann/deposit", 400), ("POST", "Account/ann/who?x=1", 400), ("POST", "Account/%FF/who", 400),
            ("POST", f"Account/{'x' * 250}/who", 400), ("GET", "Account/ann/statement?times=x", 400),
            ("GET", "Account/ann/statement?times=1&times=2", 400), ("POST", "Account/ann/statement?one_way=true", 400),
            ("GET", "Account/ann/who", 405), ("POST", "Acount/ann/who", 404), ("POST", "Account/ann/_secret", 404),
            ("POST", "Account//who", 404), ("POST", "Account/who", 404),
        ]:  # fmt: skip
            assert (await http(method, f"actor/{path}")).status == status, path
        for header in ({"idempotency_key": ""}, {"idempotency_key": "k" * 256}, {"prefer": "wait=soon"}):
            assert (await http("POST", "actor/Account/ann/who", **header)).status == 400
        assert (await http("POST", "actor/Account/ann/who", message_headers='{"a": "b"}')).status == 400
        assert (await http("POST", "actor/Account/ann/show", {"anything": "x" * (3 << 20)})).status == 413
        assert "`thing` has no JSON Schema" in (await http("POST", "actor/Account/ann/opaque", {"thing": 1})).json["detail"]
        assert await system.bodies("Account/ann") == []


@in_system
async def test_json_numbers_lose_no_digits(system):
    """Results use the aliases of their fields as keys."""
    body = b"""{"count": 12345678901234567890123.0, "cents": 10.50, "ratio": 0.07, "anything": [123456789012345678901234, 0.5],
        "by_id": {"1": 0.12345678901234567890123}, "word": "\xc3\xa9", "tags": [%b],
        "tree": {"kind": "branch", "child": {"kind": "leaf", "Price": 1234567890123456789.01}}}"""
    async with system.working(app), serving(system) as http:
        shown = (await http("POST", "actor/Account/ann/show", body % b",".join(b'"%d"' % k for k in range(2000)))).json
        assert (shown["count"], shown["cents"], shown["ratio"]) == ("12345678901234567890123", "Decimal('10.50')", "0.07")
        assert shown["anything"] == "[123456789012345678901234, 0.5]"
        assert shown["by_id"] == "{1: Decimal('0.12345678901234567890123')}"
        assert "Decimal('1234567890123456789.01')" in shown["tree"]
        assert (await http("POST", "actor/Account/ann/leaf")).json == {"kind": "leaf", "Price": "1.10"}


@in_system
async def test_an_error_response_has_a_traceback_only_if_the_token_may_read_commits(system):
    """It always has the error's type and message."""
    async with system.working(app), serving(system, has_key=True) as http:
        refused = await http("POST", "actor/Account/ann/withdraw", {"amount": 1}, **bearer())
        assert (refused.status, refused.json["error"]) == (422, {"type": "TerminalError", "message": "not enough money"})
        failed = await http("POST", "actor/Account/ann/withdraw", {"amount": 0}, **bearer(read=["*", "$trilogue/commits/*"]))
        assert (failed.status, failed.json["error"]["type"]) == (500, "ZeroDivisionError")
        assert "1 / int(self.balance)" in failed.json["error"]["traceback"]


@pytest.mark.part("web")
@in_system
async def test_the_result_of_a_pending_call_can_be_fetched_later_from_its_location_header(system):
    await deploy(system, app)
    path = f"actor/Account/{quote('a/b ?é', safe='')}"
    async with serving(system) as http:
        started = await http("POST", f"{path}/who", prefer="respond-async", member="bob")
        late = await http("POST", f"{path}/deposit", {"amount": 2}, prefer="wait=0")
        one_way = await http("POST", f"{path}/deposit?one_way=true", {"amount": 3})
        await system.client.actor(Account, "a/b ?é").deposit.start(Decimal("0.50"))
        assert [(one.status, one.json["seq"]) for one in (started, late, one_way)] == [(202, 1), (504, 2), (202, 3)]
        assert "may still run" in late.json["detail"]
        places = [one.headers["location"].removeprefix("/v1/") for one in (started, late)]
        assert (await http("GET", places[0], prefer="wait=0")).status == 202
        async with system.working(app):
            assert [(await http("GET", place)).json for place in places] == [["a/b ?é", "bob"], "2"]
            others = [await http("GET", f"{places[0][:-1]}{seq}") for seq in (4, 3, 99, 0, "x")]
            assert ([one.status for one in others], others[0].json) == ([200, 404, 404, 400, 400], "5.50")


class Reading(pydantic.BaseModel):
    low: float
    rest: dict[str, Any]


@in_system
async def test_a_float_that_is_not_finite_is_named_and_not_null(system: System) -> None:
    meters = App("meters")

    @meters.actor
    @dataclass
    class Meter:
        def read(self) -> list[Reading | None]:
            return [None, Reading(low=-math.inf, rest={"values": (math.nan, 1.5, None, math.inf)})]

    async with system.working(meters), serving(system) as http:
        shown = (await http("POST", "actor/Meter/a/read", {})).json
    assert shown == [None, {"low": "-Infinity", "rest": {"values": ["NaN", 1.5, None, "Infinity"]}}]


@in_system
async def test_a_call_still_waiting_when_a_mounted_gateway_stops_responds_with_the_url_of_its_result(system):
    await deploy(system, app)
    (outer := FastAPI()).mount("/api", gateway := Gateway(client=system.new_client, origins=["http://shop"]))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(outer), base_url="http://localhost") as http:
        headers = {"prefer": "wait=240", "origin": "http://shop", **as_owner(TOKEN)}
        waiting = asyncio.create_task(http.post("/api/v1/actor/Account/a/b/who", headers=headers))
        while not waiting.done():
            gateway.end_streams()
            await asyncio.wait([waiting], timeout=0.01)
    await gateway.close()
    assert waiting.result().headers["location"] == "/api/v1/result/Account/a%2Fb/1"
    assert waiting.result().headers["access-control-allow-origin"] == "http://shop"


@in_system
async def test_rights_decide_who_may_call_read_and_fetch(system):
    reader, writer, other = bearer(write=[]), bearer(read=[]), bearer(read=["Account/bob"], write=["Account/bob"])
    async with system.working(app), serving(system, has_key=True) as http:
        assert (await http("POST", "actor/Account/ann/who", **bearer("eve"))).json == ["ann", "eve"]
        for method, path, statuses in [
            ("POST", "actor/Account/ann/who", [403, 200, 403, 401]),
            ("POST", "actor/Account/ann/who?one_way=true", [403, 202, 403, 401]),
            ("GET", "actor/Account/ann/statement", [200, 200, 403, 401]),
            ("POST", "actor/Missing/ann/who", [404, 404, 403, 401]),
            ("GET", "result/Account/ann/1", [200, 403, 403, 401]),
        ]:
            tokens = reader, writer, other, {}
            assert [(await http(method, path, **token)).status for token in tokens] == statuses, path
        read = await http("GET", "actor/Account/ann/statement?label=12&times=2&tags=[%22a%22]", **reader)
        assert read.json == ["12", "0", ["a"]]
        assert len(await system.bodies("Account/ann")) == 3


@in_system
async def test_a_member_whose_name_starts_with_an_at_sign_can_write(system):
    await deploy(system, app)
    async with serving(system, has_key=True) as http:
        assert (await http("PUT", "stream/t", 2, **bearer("@ann"))).status == 201
        assert (await http("POST", "actor/Account/ann/who?one_way=true", **bearer("@ann"))).status == 202


@pytest.mark.part("web")
@in_system
async def test_the_openapi_document_shows_only_what_the_token_may_use(system):
    await deploy(system, app)
    await deploy(system, app_with_counter("other", class_name="Zähler"))
    async with serving(system, has_key=True) as http:

        async def paths(**rights: Any) -> set[str]:
            return {*(await http("GET", "openapi.json", **bearer(**rights))).json["paths"]}

        assert await paths(read=["Acc*"], write=[]) == {
            "/v1/actor/Account/{id}/statement", "/v1/result/Account/{id}/{seq}", "/v1/result/Account/{id}/{seq}/events",
            "/v1/result/Account/{id}/{seq}/progress",
        }  # fmt: skip
        assert await paths(read=["Account", "Account/", "room-*"], write=["Zähler/x"]) == {
            "/v1/actor/Z%C3%A4hler/{id}/one",
            "/v1/result/Z%C3%A4hler/{id}/{seq}",
            "/v1/result/Z%C3%A4hler/{id}/{seq}/events",
            "/v1/result/Z%C3%A4hler/{id}/{seq}/progress",
            "/v1/result/Z%C3%A4hler/{id}/{seq}/cancel",
            "/v1/result/Z%C3%A4hler/{id}/{seq}/signals/{name}",
        }
        response = await http("GET", "openapi.json", **bearer())
    operations = response.json["paths"]
    assert operations["/v1/actor/Account/{id}/deposit"]["post"]["summary"] == "Add money."
    assert (b"opaque" in response.body, b"x-trilogue" in response.body, b"$defs" in response.body) == (False, False, False)
    schema = operations["/v1/actor/Account/{id}/show"]["post"]["requestBody"]["content"]["application/json"]["schema"]
    validator = jsonschema.Draft202012Validator({**schema, "components": response.json["components"]})
    trees = [{"kind": "branch", "child": {"kind": "leaf", "Price": price}} for price in (1, [])]
    assert [validator.is_valid({"tree": tree}) for tree in trees] == [True, False]


# ---------------------------------------------------------------------- the catalogue


@pytest.mark.part("web")
@in_system
async def test_a_gateway_picks_up_the_actor_classes_of_a_new_deploy(system):
    """A deploy that changes nothing is not published to the catalogue."""
    async with serving(system) as http:
        assert (await http("POST", "actor/Counter/a/one")).status == 404
        for _ in range(2):
            await deploy(system, app_with_counter("count"))
        assert (await http("POST", "actor/Counter/a/two")).status == 404
        async with system.working(app_with_counter("count", is_newer=True)):
            assert (await http("POST", "actor/Counter/a/two")).json == 2
        assert [one.seq for one in await system.client.history(CATALOGUE, last=10)] == [2]
        await deploy(system, app_with_counter("count", class_name="Renamed", retired=["Counter"]))
        while (await http("POST", "actor/Counter/a/one?one_way=true")).status != 404:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.part("web")
@in_system
async def test_a_class_name_belongs_to_one_group_until_that_group_is_removed(system):
    outcomes = await asyncio.gather(*(deploy(system, app_with_counter(name)) for name in "ab"), return_exceptions=True)
    assert sorted(type(one).__name__ for one in outcomes) == ["NoneType", "UsageError"]
    owner = "ab"[outcomes.index(None)]
    await deploy(system, app_with_counter(owner, class_name="Renamed"))
    with pytest.raises(UsageError, match=f"Counter belongs to the app {owner}.*handlers remove {owner}.*begin=.*again"):
        await deploy(system, app_with_counter("c"))
    assert "c" not in await operator_commands.groups(system.client)
    await operator_commands.remove(system.client, owner)
    await deploy(system, app_with_counter("c"))
    assert [(one.name, one.group) for one in await actor_calls.classes(system.known, None)] == [("Counter", "c")]


@pytest.mark.bounds(descriptions_bytes_max=500)
@in_system
async def test_a_class_with_oversized_schemas_can_still_be_called_from_python(system):
    async with system.working(app), serving(system) as http:
        assert "only from Python" in (await http("POST", "actor/Account/ann/who")).json["detail"]
        assert await system.client.actor(Account, "ann").deposit(Decimal(1)) == 1


# ---------------------------------------------------------------------- the command line


@pytest.mark.part("web")
@in_system
async def test_the_command_line_accepts_arguments_as_name_value_pairs_or_json(system):
    """It also shows an actor's state and the methods of a class."""

    def call(method: str, *words: str, **options: Any) -> Any:
        return actor_calls.call(system.known, CommandLineCall("Account", "ann", method, words, **options), 60)

    async with system.working(app):
        with pytest.raises(TrilogueError, match="no stored state"):
            await actor_calls.state(system.known, "Account", "ann", None)
        for words in ("amount=10.50", '{"amount": 10.50}'):
            assert (await call("deposit", words, key="k"))["result"] == "10.50"
        assert (await call("statement", 'label="a"=b', "tags=null"))["result"] == ['"a"=b', "10.50", None]
        assert "raise TerminalError" in (await call("withdraw", "amount=99"))["error"]["traceback"]
        for word, cause in (("10", "amount=…"), ("amount=ten", "decimal"), ("amount=\udcff", "UTF-8")):
            with pytest.raises(UsageError, match=cause):
                await call("deposit", word)
        seq = (await call("fill", mode="start"))["seq"]
        assert (await actor_calls.result(system.known, "Account", "ann", seq, 60))["result"] is None
    extras = {
        "day": "2020-01-02", "set": [1], "bytes": ["text", {"base64": "/w=="}], "huge": 2**70, "nan": "NaN",
        "pairs": [[[1, 2], "1.50"]], "7": {"kind": "leaf", "price": "1.10"},
    }  # fmt: skip
    state = (await actor_calls.state(system.known, "Account", "ann", None))["state"]
    assert json.loads(json.dumps(state, allow_nan=False)) == {"balance": "10.50", "extras": extras}
    lines = commands._lines_of((await actor_calls.classes(system.known, "Account"))[0])
    assert lines[:2] == [
        "Account (app bank)  Holds money.",
        "  deposit(amount: number | string) -> string  [exposed]  Add money.",
    ]


@in_system
async def test_reading_a_state_needs_the_group_option_only_if_several_groups_handle_the_session(system):
    seq = (await system.client.send("room", b"hi")).seq
    for name in "ab":
        (one := App(name, begin="first")).on("room")(lambda event, ctx, name=name: ctx.state.update(by=name))
        async with system.working(one):
            await one.state(system.client, "room", after=seq)
        assert (await actor_calls.state(system.known, "room", None, "b" if name == "b" else None))["state"] == {"by": name}
    with pytest.raises(UsageError, match="a, b: choose one with --group"):
        await actor_calls.state(system.known, "room", None, None)
