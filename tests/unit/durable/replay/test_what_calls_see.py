"""What a call has seen stays the same after a wait, a crash or a deploy, and each signal arrives validated."""

import asyncio
import itertools
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, FutureDatetime, StrictInt, field_validator, model_validator

from bounded_system import system_with
from source_patches import fails_without
from trilogue import RetryPolicy, retried
from trilogue.client import InvalidArguments, Overloaded
from trilogue.client.commit_io import cancelling
from trilogue.cluster import App, Context, read_only
from trilogue.durable.handlers.method_runner import ActorRunner
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.values.methods.parameters import UntypedArgumentDecoder

pytestmark = [pytest.mark.real_clock, pytest.mark.bounds(signal_verdict_ms=60_000)]

app = App("sights")
seen = []
numbers = itertools.count()
valid = set()


def once_only(text):
    if text not in valid:
        raise ValueError("it has expired")
    return f"{text} {next(numbers)}"


Ticket = Annotated[str, AfterValidator(once_only)]


class Refund(BaseModel):
    euros: int
    id: UUID = Field(default_factory=uuid4)

    @field_validator("euros")
    @classmethod
    def is_within_the_limit(cls, euros):
        if euros > 500:
            raise ValueError("above the limit")
        return euros


class Period(BaseModel):
    first: int
    last: int

    @model_validator(mode="after")
    def is_ordered(self):
        if self.last < self.first:
            raise ValueError("above the limit")
        return self


class Payment(BaseModel):
    euros: StrictInt = Field(alias="inEuros")


@dataclass
class Claim:
    refund: Refund


@dataclass
class Amount:
    euros: int

    def __post_init__(self):
        if self.euros > 500:
            raise ValueError("above the limit")


HINTS = {
    "model": Refund, "optional": Refund | None, "union": Refund | Period, "list": list[Refund], "nested": Claim,
    "dataclass": Amount, "whole model": Period, "ticket": Ticket, "alias": Payment,
}  # fmt: skip


async def show(ctx, value):
    """Note the value in each attempt, through a crash and a wait."""
    seen.append(repr(value))
    await ctx.once("mail", int)
    await ctx.sleep("wait", 60)


@app.actor
@dataclass
class SignUp:
    code: UUID = field(default_factory=uuid4)
    visits: list[int] = field(default_factory=list)

    async def verify(self, ctx: Context) -> None:
        self.visits.append(1)
        await show(ctx, self)

    @retried(RetryPolicy(attempts=1))
    async def fail(self, ctx: Context) -> None:
        await show(ctx, self)
        raise ValueError

    @read_only
    def own_code(self) -> UUID:
        return self.code


class Shows:
    async def verify(self, ctx: Context) -> None:
        await show(ctx, self)


@app.actor
class FilledAfter(Shows, BaseModel):
    code: int = -1

    @model_validator(mode="after")
    def _fill(self):
        self.code = next(numbers) if self.code < 0 else self.code
        return self


@app.actor
class FilledByValidator(Shows, BaseModel):
    code: Annotated[int, AfterValidator(lambda _: next(numbers))] = Field(-1, validate_default=True)


@app.actor
@dataclass
class FilledByInit(Shows):
    code: int = -1

    def __init__(self):
        self.code = next(numbers)


@app.actor
@dataclass
class Desk:
    async def ticket(self, ctx: Context, tickets: list[Ticket]) -> None:
        tickets.append("own")
        await show(ctx, tickets)

    async def default(self, ctx: Context, id: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        await show(ctx, id)

    async def remind(self, ctx: Context, at: FutureDatetime) -> None:
        await show(ctx, at)

    async def take(self, ctx: Context, hint: str) -> None:
        await show(ctx, await ctx.receive("value", HINTS[hint]))

    async def busy(self, ctx: Context) -> Any:
        async with asyncio.timeout(3600):  # This keeps the call in memory.
            return await ctx.receive("approval")

    async def idle(self, ctx: Context) -> Any:
        return await ctx.receive("approval")

    def note(self) -> None:
        pass


@pytest.fixture
def system(bounds):
    seen.clear()
    valid.add("a")
    with system_with(bounds, app) as system:
        yield system


def assert_stays(system, start):
    system.replays = False  # This counts the replays that it causes.
    system.crash("after_step", name="mail")
    handle = start()
    system.settle()
    valid.clear()
    system.advance(minutes=1)
    assert seen == seen[:1] * 3
    assert handle.result() is None


@fails_without(HandlerCall, "_prepare_event", "elif self.start.state:", "elif False:")
def test_a_new_actor_keeps_its_defaults(system):
    sign_up = system.client.actor(SignUp, "ann")
    assert_stays(system, sign_up.verify.start)
    assert str(sign_up.own_code()) in seen[0]


@pytest.mark.parametrize("cls", [FilledAfter, FilledByValidator, FilledByInit])
def test_so_does_an_actor_whose_own_code_fills_a_field(system, cls):
    assert_stays(system, system.client.actor(cls, "ann").verify.start)


@pytest.mark.parametrize(
    ("before", "after", "arguments", "value"),
    [
        ((int, 1), (Decimal, Decimal(2)), [], Decimal(1)),
        ((int | None, None), (int, 10), [], 10),
        ((tuple[str, ...], ("ann",)), (tuple[str, ...], ("bob",)), [], ("ann",)),
        ((dict, Field({"a": 1})), (dict, Field({})), [], {"a": 1}),
        ((Annotated[int, AfterValidator(lambda n: 2 * n)], 0), (Annotated[Decimal, AfterValidator(abs)], 0), [5], Decimal(10)),
    ],
)
def test_an_argument_keeps_its_value_in_the_type_that_a_deploy_declares(system, before, after, arguments, value):
    def deployed(hint, default):
        async def run(self, ctx: Context, value: hint = default) -> str:
            await ctx.sleep("wait", 60)
            return repr(value)

        newer = App("types")
        cls = newer.actor(dataclass(type("Job", (), {"run": run})))
        system.start(newer)
        return system.client.actor(cls, "1")

    handle = deployed(*before).run.start(*arguments)
    system.settle()
    deployed(*after)
    system.advance(minutes=1)
    assert handle.result() == repr(value)


@pytest.mark.filterwarnings("ignore:.*never got the signal")
def test_a_signal_of_plain_data_follows_aliases_and_strict_types(system):
    handle = system.client.actor(Desk, "1").take.start("alias")
    for wrong in ({"inEuros": "5"}, {"inEuros": 5, "cents": 1}):
        system.settle()
        with pytest.raises(InvalidArguments):
            handle.signal("value", wrong)
    assert handle.signal("value", {"inEuros": 5})
    system.settle()
    assert seen == ["Payment(euros=5)"]


def test_a_failed_call_stores_no_defaults(system):
    sign_up = system.client.actor(SignUp, "ann")
    sign_up.fail.start()
    system.advance(minutes=1)
    assert str(sign_up.own_code()) not in seen[0]


@fails_without(ActorRunner, "_decode", "if running.stored_steps:", "if False:")
@pytest.mark.parametrize(("method", "arguments"), [("ticket", [["a"]]), ("default", [])])
def test_arguments_keep_what_validators_and_factories_have_made(system, method, arguments):
    assert_stays(system, lambda: getattr(system.client.actor(Desk, "1"), method).start(*arguments))


@pytest.mark.long
def test_a_time_that_was_in_the_future_is_not_refused_later(system):
    at = datetime.now(UTC) + timedelta(seconds=15)
    handle = system.client.actor(Desk, "1").remind.start(at)
    system.settle()
    while datetime.now(UTC) <= at:  # pydantic reads the real clock.
        system.settle()
    system.advance(minutes=1)
    assert (handle.result(), len({*seen})) == (None, 1)


@fails_without(WaitRunner, "_loaded", "woken.seen is not None", "False")
@pytest.mark.parametrize(("hint", "value"), [("ticket", "a"), ("model", {"euros": 5})])
def test_a_received_signal_stays_the_same(system, hint, value):
    handle = system.client.actor(Desk, "1").take.start(hint)
    assert_stays(system, lambda: handle.signal("value", value) and handle)


def deploy(system, version):
    newer = App("versions")
    Euros = Annotated[int, Field(le=10 if version else 100)]
    added = {"code": field(default_factory=uuid4), "__annotations__": {"plan": str, "code": UUID}} if version else {}

    async def pay(self, ctx: Context, euros: Euros, rate: int = version) -> None:
        await show(ctx, (vars(self), euros, rate, await ctx.receive("tip", Euros)))

    def touch(self) -> None:
        pass

    fields = {"plan": f"plan {version}", "__annotations__": {"plan": str}, "pay": pay, "touch": touch} | added
    cls = newer.actor(dataclass(type("Shop", (), fields)))
    system.start(newer)
    return system.client.actor(cls, "1")


def test_a_deploy_neither_changes_nor_refuses_what_a_call_has_seen(system):
    handle = deploy(system, 0).pay.start(50)
    assert handle.signal("tip", 20)
    system.settle()
    deploy(system, 1)
    system.advance(minutes=1)
    assert handle.result() is None
    assert all("'plan 0'" in one and one.endswith("50, 0, 20)") for one in seen)


@fails_without(HandlerCall, "_prepare_event", "codec.has_drawn and", "False and")
def test_a_new_field_of_a_stored_state_keeps_its_default(system):
    check_new_field(system, is_stored=True)


@fails_without(HandlerCall, "_prepare_event", "codec.has_drawn:", "False:")
def test_so_does_a_field_that_is_added_while_a_new_actor_waits(system):
    check_new_field(system, is_stored=False)


def orders(release):
    app = App("orders")

    @dataclass
    class Basket:
        item: str
        if release:
            reference: UUID = field(default_factory=uuid4)

    @app.actor
    @dataclass
    class Order:
        async def place(self, ctx: Context, baskets: list[Basket]) -> list[UUID]:
            await ctx.receive("approval")
            reserved = await ctx.once("reserve", lambda: baskets[0].reference)
            await ctx.sleep("packing", 30)
            return [reserved, baskets[0].reference]

    return app, Order, Basket


@pytest.mark.part("programs")
@pytest.mark.parametrize("first_release", [0, 1], ids=["a deploy during the call", "an older caller"])
def test_a_field_that_an_argument_s_class_has_gained_keeps_its_default(system, first_release):
    _, order, basket = orders(0)
    system.start(orders(first_release)[0])
    handle = system.client.actor(order, "1").place.start([basket("tea")])
    system.settle()
    system.start(orders(1)[0])
    handle.signal("approval")
    system.advance(minutes=1)
    reserved, captured = handle.result()
    assert reserved == captured


def check_new_field(system, is_stored):
    older = deploy(system, 0)
    older.touch() if is_stored else older.pay.start(5)
    system.settle()
    newer = deploy(system, 1)
    handle = newer.pay.start(5) if is_stored else newer.pay.handle(1)
    assert_stays(system, lambda: handle.signal("tip", 2) and handle)


@fails_without(
    UntypedArgumentDecoder,
    "_exactly",
    "if cls is None or not is_record(cls):\n        return super()",
    "if True:\n        return super(UntypedArgumentDecoder, self)",
)
@pytest.mark.filterwarnings("ignore:.*never got the signal")
@pytest.mark.parametrize("hint", ["model", "list", "nested", "whole model"])
def test_a_signal_of_plain_data_passes_the_validators_of_its_classes(system, hint):
    check_validation(system, hint)


@pytest.mark.filterwarnings("ignore:.*never got the signal")
@pytest.mark.parametrize("hint", ["optional", "union", "dataclass"])
def test_so_does_a_signal_of_a_union_or_a_dataclass(system, hint):
    check_validation(system, hint)


def check_validation(system, hint):
    def value(euros):
        shapes = {
            "list": [{"euros": euros}],
            "nested": {"refund": {"euros": euros}},
            "whole model": {"first": euros, "last": 500},
        }
        return shapes.get(hint, {"euros": euros})

    handle = system.client.actor(Desk, "1").take.start(hint)
    system.settle()
    with pytest.raises(InvalidArguments):
        handle.signal("value", value(90_000))
    assert handle.signal("value", value(90))
    system.advance(minutes=1)
    assert (handle.result(), "=90," in seen[0].replace(")", ",")) == (None, True)


@fails_without(cancelling, "_check_room", "signal.seq == commit.cursor + 1 and", "False and")
@pytest.mark.parametrize("method", ["idle", "busy"])
def test_other_signals_cannot_block_one_that_the_call_needs(system, method):
    desk = system.client.actor(Desk, "1")
    running, queued = getattr(desk, method).start(), desk.idle.start()
    for name in "ab":
        assert queued.signal(name, "x" * 65_000)
    with pytest.raises(Overloaded):
        queued.signal("other", "x" * 65_000)
    try:
        assert running.signal("approval", "y" * 65_000)
    except Overloaded as error:
        pytest.fail(str(error))
    assert running.result() == "y" * 65_000
