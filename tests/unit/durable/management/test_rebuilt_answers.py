"""A rebuild never changes an answer that a caller got."""

import itertools
import json
import math
import time
import uuid
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from bounded_system import system_with
from trilogue.client.client import parts_of
from trilogue.client.direct.write_requests import Writes
from trilogue.client.sync import with_client
from trilogue.cluster import App, Context, TerminalError, read_only
from trilogue.commits.calls.call_messages import CALL, pack_call
from trilogue.commits.commit import GroupSessionNames

pytestmark = pytest.mark.real_clock

SESSION = "Concert/1"


@pytest.fixture
def system(bounds):
    with system_with(bounds) as system:
        yield system


def numbered(number):
    return f"T-{number}"


def at_random(number):
    return uuid.uuid4().hex


def changed_at(changed):
    return lambda number: "other" if number == changed else numbered(number)


@dataclass
class Tickets:
    tickets: list[str] = field(default_factory=list)


@dataclass
class CountedTickets(Tickets):
    sold: int = 0


class Shop:
    """One version of an app. `issue` makes a ticket from its number, and `state` has the fields."""

    def __init__(self, issue=numbered, state=Tickets, *, accepts_all=False):
        self.app = app = App("shop")

        @app.actor
        @dataclass
        class Concert(state):
            def sell(self, is_valid: bool = True) -> str:
                if not is_valid and not accepts_all:
                    raise TerminalError("invalid")
                self.tickets.append(issue(len(self.tickets) + 1))
                if state is CountedTickets:
                    self.sold += 1
                return self.tickets[-1]

            def hold(self) -> None:
                self.sell()

            def give(self, ctx: Context) -> None:
                ctx.actor(Fan, "ann").keep.send(self.sell())

        @app.actor
        @dataclass
        class Fan:
            tickets: list[str] = field(default_factory=list)

            def buy(self, ctx: Context, concert: str = "1", is_valid: bool = True) -> None:
                ctx.actor(Concert, concert).sell.options(reply_to=self.keep, on_error=self.keep).send(is_valid)

            def keep(self, ticket: str) -> None:
                self.tickets.append(ticket)

        self.concert = Concert
        self.fan = Fan

    def open(self, system):
        system.start(self.app)
        return system.client.actor(self.concert, "1"), system.client.actor(self.fan, "ann")


def refusal(system, app, session=SESSION):
    """Return why the rebuild is refused, and check that the state is kept."""
    system.settle()
    before = app.state(system.client, session)
    report = app.rebuild(system.client, session)
    assert (report.changed, report.unchanged) == (0, 0)
    assert repr(app.state(system.client, session)) == repr(before)
    return report.refused[session]


def is_rebuilt(system, app, session=SESSION):
    system.settle()
    assert app.rebuild(system.client, session) == (1, 0, {})
    return True


def expire_results(system):
    archive = GroupSessionNames("shop", 0, 1).results(SESSION)

    async def trim(client):
        history = parts_of(client).history
        await history.trim(archive, (await history.heads([archive]))[archive] + 1)

    with_client(system.client, trim)


def call_with_json(system, session, method):
    system.client.send(session, pack_call(CALL, method, {}, True))


# ---------------------------------------------------------------------- results


@pytest.mark.parametrize("is_json", [False, True])
def test_a_random_result_is_not_replaced(system, is_json):
    shop = Shop(at_random)
    concert, _ = shop.open(system)
    call_with_json(system, SESSION, "sell") if is_json else concert.sell()
    reason = refusal(system, shop.app)
    assert "call 1 (sell) returned" in reason
    assert shop.app.state(system.client, SESSION).tickets[0] in reason
    assert "ctx.uuid()" in reason


@pytest.mark.part("programs")
def test_every_result_is_compared_wherever_it_is_stored(system):
    concert, _ = Shop().open(system)
    for _ in range(70):
        concert.sell()
    for number in (1, 32, 33, 64, 65, 70):
        assert f"call {number} (sell) returned 'T-{number}', but" in refusal(system, Shop(changed_at(number)).app)
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


def test_a_forgotten_result_is_not_compared(system):
    concert, _ = Shop(at_random).open(system)
    concert.sell()
    system.client.forget(SESSION)
    concert, _ = Shop().open(system)
    concert.sell()
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


def test_a_call_that_nobody_awaited_may_return_anything(system):
    concert, _ = Shop().open(system)
    concert.sell.send()
    concert.hold()
    assert is_rebuilt(system, Shop(changed_at(1)).app)


@pytest.mark.part("programs")
def test_failed_calls_stay_failed_however_many_there_are(system):
    concert, _ = Shop().open(system)
    for _ in range(20):
        concert.sell()
        with pytest.raises(TerminalError):
            concert.sell(False)
    new = Shop(state=CountedTickets, accepts_all=True)
    assert is_rebuilt(system, new.app)
    assert new.app.state(system.client, SESSION).sold == 20


@dataclass(eq=False)
class Receipt:
    total: float
    tags: set[str] = field(default_factory=set)


@dataclass
class Hidden:
    id: int = field(compare=False)


def answering(hint, value, step):
    app = App("shop")

    @app.actor
    @dataclass
    class Concert:
        calls: int = 0

        def answer(self) -> hint:
            self.calls += step
            return value

    return app, Concert


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("is_json", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ((dict[str, int], {"a": 1, "b": 2}), (dict[str, int], {"b": 2, "a": 1}), True),
        ((int, 10), (float, 10.0), True),
        ((Decimal, Decimal("1.5")), (Decimal, Decimal("1.50")), True),
        ((list[int], [8, 0]), (set[int], {0, 8}), True),
        ((dict[str, Any], {"a": math.nan, "b": Receipt(1)}), (dict[str, Any], {"b": Receipt(1), "a": math.nan}), True),
        ((list[int], [1, 2]), (list[int], [2, 1]), False),
        ((Any, 1), (Any, True), False),
        ((Hidden, Hidden(1)), (Hidden, Hidden(2)), False),
        ((str, "ticket"), (None, None), False),
        ((str | None, None), (str | None, "ticket"), False),
    ],
)
def test_results_are_compared_by_value(system, old, new, is_same, is_json):
    app, cls = answering(*old, 1)
    system.start(app)
    call_with_json(system, SESSION, "answer") if is_json else system.client.actor(cls, "1").answer()
    app, _ = answering(*new, 2)
    assert is_rebuilt(system, app) if is_same else "call 1 (answer) returned" in refusal(system, app)


def test_json_that_cannot_be_loaded_again_is_compared_as_it_is(system):
    class Ticket(pydantic.BaseModel):
        id: int = pydantic.Field(0, serialization_alias="ticketId")

    system.start(answering(Ticket, Ticket(id=1), 1)[0])
    call_with_json(system, SESSION, "answer")
    assert json.dumps({"ticketId": 1}, separators=(",", ":")) in refusal(system, answering(Ticket, Ticket(id=2), 2)[0])


def test_another_answer_is_no_reason_to_refuse_an_unchanged_state(system):
    app, cls = answering(int, 1, 1)
    system.start(app)
    system.client.actor(cls, "1").answer()
    assert answering(int, 2, 1)[0].rebuild(system.client, SESSION) == (0, 1, {})


# ---------------------------------------------------------------------- answers that are no longer stored


@pytest.mark.part("programs")
def test_after_results_have_expired_a_rebuild_may_only_add_fields(system):
    concert, _ = Shop().open(system)
    for _ in range(40):
        concert.sell()
    expire_results(system)
    reason = refusal(system, Shop(changed_at(2)).app)
    assert "call 1 (sell) is no longer stored" in reason
    assert "'tickets'" in reason
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


def test_a_new_field_does_not_get_other_values_for_expired_random_results(system):
    def shop(state):
        app = App("shop")

        @app.actor
        @dataclass
        class Concert(state):
            def sell(self) -> str:
                getattr(self, "tickets", []).append(ticket := uuid.uuid4().hex)
                return ticket

            def wait(self) -> None:
                pass

        return app, Concert

    app, cls = shop(object)
    system.start(app)
    system.client.actor(cls, "1").sell()
    for _ in range(40):
        system.client.actor(cls, "1").wait()
    expire_results(system)
    assert "'tickets' gets another value in each replay" in refusal(system, shop(Tickets)[0])


def test_expired_calls_without_a_return_value_prevent_nothing(system):
    concert, _ = Shop().open(system)
    for _ in range(40):
        concert.hold()
    expire_results(system)
    assert is_rebuilt(system, Shop(changed_at(2)).app)


# ---------------------------------------------------------------------- replies


@pytest.mark.part("programs")
def test_replies_are_compared(system):
    concert, fan = Shop().open(system)
    for _ in range(3):
        fan.buy()
        system.settle()
        concert.give()  # This calls the method that also receives the replies.
        fan.buy("2")
    for number in (1, 3, 5):
        reason = refusal(system, Shop(changed_at(number)).app)
        assert f"call {number} (sell) replied 'T-{number}' to 'Fan/ann', but would now reply 'other'" in reason
    assert is_rebuilt(system, Shop(changed_at(2)).app)


def test_a_reply_is_compared_before_it_is_delivered(system):
    shop = Shop()
    _, fan = shop.open(system)
    fan.buy()
    system.settle()
    post = Writes.post
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Writes, "post", lambda self, *run: None if run[1] == "Fan/ann" else post(self, *run))
        fan.buy()
        shop.app.state(system.client, SESSION, after=2)
        report = Shop(changed_at(2)).app.rebuild(system.client, SESSION)
    system.crash()
    assert "call 2 (sell) replied 'T-2'" in report.refused[SESSION]


def test_errors_that_went_to_the_receiver_of_replies_are_passed_over(system):
    _, fan = Shop().open(system)
    for is_valid in (True, False, True, False):
        fan.buy("1", is_valid)
    assert "call 1 (sell) replied 'T-1'" in refusal(system, Shop(changed_at(1)).app)
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


@pytest.mark.parametrize(
    "loss", ["trimmed", "erased", "forgotten", pytest.param("too large", marks=pytest.mark.bounds(sent_replies_bytes_max=1))]
)
def test_after_a_reply_is_gone_a_rebuild_may_only_add_fields(system, loss):
    _, fan = Shop().open(system)
    for _ in range(3):
        fan.buy()
        system.settle()
    if loss == "trimmed":
        system.client.trim("Fan/ann", before=5)
    elif loss == "erased":
        system.client.erase("Fan/ann", 4)
    elif loss == "forgotten":
        system.client.forget("Fan/ann")
    assert "call 1 (sell) is no longer stored" in refusal(system, Shop(changed_at(2)).app)
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


@pytest.mark.part("programs")
def test_the_replies_before_an_actor_was_forgotten_are_not_compared(system):
    _, fan = Shop(at_random).open(system)
    fan.buy()
    system.settle()
    system.client.forget(SESSION)
    _, fan = Shop().open(system)
    fan.buy()
    assert is_rebuilt(system, Shop(state=CountedTickets).app)


# ---------------------------------------------------------------------- values that callers got in other ways


def test_a_random_value_that_was_sent_is_not_replaced(system):
    shop = Shop(at_random)
    concert, _ = shop.open(system)
    concert.give()
    assert "'tickets' gets another value in each replay" in refusal(system, shop.app)


@pytest.mark.parametrize("reader", ["with a parameter", "without a parameter", "of another field"])
def test_a_clock_reading_is_not_replaced_if_a_read_only_method_may_have_returned_it(system, reader):
    app = App("shop")

    @app.actor
    @dataclass
    class Concert:
        opened_ns: int = 0
        is_open: bool = False

        def open(self) -> None:
            self.opened_ns = time.time_ns()
            self.is_open = True

        if reader == "with a parameter":

            @read_only
            def was_open(self, at_ns: int = 0) -> bool:
                return at_ns >= self.opened_ns

        else:

            @read_only
            def status(self) -> int:
                return int(self.is_open) if reader == "of another field" else self.opened_ns

    system.start(app)
    system.client.actor(Concert, "1").open()
    assert is_rebuilt(system, app) if reader == "of another field" else "'opened_ns' gets another" in refusal(system, app)


def test_a_plain_handler_need_not_be_deterministic(system):
    app = App("plain")
    numbers = itertools.count()

    @app.on("s")
    def handle(event, ctx):
        ctx.state["number"] = next(numbers)
        ctx.send("out", b"%d" % ctx.state["number"])

    system.start(app)
    system.client.send("s", b"")
    assert is_rebuilt(system, app, "s")
