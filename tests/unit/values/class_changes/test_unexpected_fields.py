"""An outdated worker refuses an argument's unknown field, instead of dropping it."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import date
from typing import Annotated, Literal, NamedTuple

import pydantic
import pytest
from typing_extensions import TypedDict

from in_process_system import in_system
from trilogue.client import InvalidArguments
from trilogue.client.client import parts_of
from trilogue.cluster import App
from trilogue.commits.calls.call_messages import CALL, pack_call
from trilogue.durable.catalogue.arguments import encode_json
from trilogue.durable.catalogue.entries import read_catalogue
from value_routes import described, from_http, from_python, method_of

REFUSAL = "got an unexpected field"
OLD, NEW = {"amount": int}, {"amount": int, "currency": str}
PAYMENT = {"amount": 5, "currency": "JPY"}


def as_dataclass(fields):
    return make_dataclass("Payment", fields.items())


def as_model(fields, **options):
    return pydantic.create_model("Payment", **options, **{name: (hint, ...) for name, hint in fields.items()})


def as_strict_model(fields):
    return as_model(fields, __config__={"extra": "forbid"})


def as_serialized_model(fields):
    return as_model(fields, __validators__={"text": pydantic.field_serializer("amount")(lambda self, amount: str(amount))})


KINDS = [as_dataclass, as_model, as_strict_model, as_serialized_model]
PLACES = {
    "alone": (lambda cls: cls, lambda one: one),
    "optional": (lambda cls: cls | None, lambda one: one),
    "nested": (lambda cls: dict[str, list[cls]], lambda one: {"a": [one]}),
    "in a union": (lambda cls: cls | list[date] | int, lambda one: one),
    "validated": (lambda cls: Annotated[cls, pydantic.AfterValidator(lambda one: one)], lambda one: one),
    "serialized": (lambda cls: pydantic.SerializeAsAny[cls], lambda one: one),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("place", PLACES)
def test_an_outdated_worker_refuses_a_new_field(kind, place):
    (hint_of, value_of), new = PLACES[place], kind(NEW)
    caller, worker = method_of(hint_of(new)), method_of(hint_of(kind(OLD)))
    for call, value in ((from_python, value_of(new(**PAYMENT))), (from_http, value_of(PAYMENT))):
        assert call(caller, value) == value_of(new(**PAYMENT))
        with pytest.raises(InvalidArguments, match=f"{REFUSAL} 'currency'"):
            call(caller, value, worker=worker)


def test_an_outdated_worker_refuses_a_new_field_in_a_reply():
    reply = method_of(new := as_dataclass(NEW)).reply_of(new(**PAYMENT))
    with pytest.raises(InvalidArguments, match=REFUSAL):
        method_of(as_dataclass(OLD)).decode({"value": reply}, False)


def test_an_outdated_worker_drops_no_item_of_a_named_tuple_or_a_typed_dict():
    new = NamedTuple("Payment", NEW.items())
    with pytest.raises(InvalidArguments, match=REFUSAL):
        from_python(method_of(new), new(**PAYMENT), worker=method_of(NamedTuple("Payment", OLD.items())))
    caller, worker = (method_of(TypedDict("Payment", fields)) for fields in (NEW, OLD))
    assert from_python(caller, PAYMENT, worker=worker) == PAYMENT
    with pytest.raises(InvalidArguments, match=REFUSAL):
        from_http(caller, PAYMENT, worker=worker)


def test_a_field_that_only_another_member_of_a_union_has_is_refused():
    card, bank = ({"kind": Literal[name]} for name in ("card", "bank"))
    caller, worker = (method_of(as_model(card | fields) | as_model(bank | NEW)) for fields in (NEW, OLD))
    with pytest.raises(InvalidArguments, match=REFUSAL):
        from_http(caller, PAYMENT | {"kind": "card"}, worker=worker)


def test_a_new_field_that_the_caller_has_not_set_is_accepted_as_over_http():
    new = pydantic.create_model("Payment", amount=(int, ...), tags=(list[str], []))
    caller, worker, payment = method_of(new), method_of(as_model(OLD)), new(amount=5)
    assert from_python(caller, payment, worker=worker).amount == 5
    payment.tags.append("changed in place")
    with pytest.raises(InvalidArguments, match=REFUSAL):
        from_python(caller, payment, worker=worker)


def test_a_json_field_that_no_version_declares_is_still_ignored():
    method = method_of(as_model(OLD))
    assert from_http(method, {"amount": 5, "junk": {"amount": ', "x"'}}).amount == 5
    assert method.decode({"value": json.dumps(PAYMENT, separators=(",", ":"))}, True)["value"].amount == 5


def test_json_is_marked_only_once_the_fields_of_a_method_have_changed():
    old, new = (described(method_of(list[as_model(fields)])) for fields in (OLD, NEW))
    first = old.after(None)
    versions = first, old.after(first), new.after(first), new.after(new.after(first))
    texts = [encode_json(one, "echo", json.dumps({"value": [PAYMENT]}))["value"] for one in versions]
    assert texts == ['[{"amount":5,"currency":"JPY"}]'] * 2 + ['[{ "amount":5, "currency":"JPY"}]'] * 2


def bank(fields):
    app, payment_class = App("bank"), as_model(fields)

    @app.actor
    @dataclass
    class Account:
        calls: int = 0

        def pay(self, payment: payment_class) -> int:
            self.calls += 1
            return self.calls

    return app


@in_system
async def test_a_json_call_that_is_repeated_after_a_deploy_counts_once(system):
    bodies, outcomes = [], []
    for fields in (OLD, NEW):
        async with system.working(bank(fields)):
            account = (await read_catalogue(system.client)).described("Account")
            bodies.append(pack_call(CALL, "pay", encode_json(account, "pay", json.dumps({"payment": PAYMENT})), True))
            outcomes.append(await parts_of(system.client).caller.call("bank", "Account/1", bodies[-1], "key", 60))
    assert bodies[0] != bodies[1]
    assert outcomes == [b"\x011"] * 2
