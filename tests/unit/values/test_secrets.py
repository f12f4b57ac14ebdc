"""Secrets keep their values when they are stored, and no view of stored bytes shows them."""

import json
from collections import deque
from dataclasses import dataclass, field
from datetime import date
from typing import Annotated, Any, NamedTuple

import msgpack
import pytest
from pydantic import AfterValidator, BaseModel, RootModel, Secret, SecretBytes, SecretStr, field_serializer

from trilogue import App, DurableDict, DurableList
from trilogue.client.calls.interface import interface_of
from trilogue.commits.calls.readable import readable
from trilogue.durable.replay.matching import call_record
from trilogue.durable.states import StateCodec, has_changed
from trilogue.values.class_changes.names import without_names
from trilogue.values.codec import ValueCodec

MASK, CODE = "**********", SecretStr("open sesame")


class Pin(Secret[int]):
    pass


class Login(BaseModel):
    user: str
    password: SecretStr


class Stamped(BaseModel):
    day: date
    logins: list[Login]

    @field_serializer("day")
    def _day(self, day: date) -> str:
        return day.isoformat()


class Pair(NamedTuple):
    name: str
    key: SecretBytes


LOGIN, SHOWN_LOGIN = Login(user="ann", password=CODE), {"user": "ann", "password": MASK}
CASES = {
    "text": (SecretStr, CODE, MASK),
    "bytes": (SecretBytes, SecretBytes(b"open sesame"), MASK),
    "generic": (Secret[int], Secret[int](73914), MASK),
    "generic with parts": (Secret[list[date]], Secret[list[date]]([date(2001, 2, 3)]), MASK),
    "subclass": (Pin, Pin(73914), MASK),
    "optional": (SecretStr | None, CODE, MASK),
    "absent": (SecretStr | None, None, None),
    "union": (list[str | SecretStr], ["a", CODE], ["a", MASK]),
    "undeclared": (Any, {"a": [CODE, Pin(73914), LOGIN]}, {"a": [MASK, MASK, SHOWN_LOGIN]}),
    "values": (dict[str, SecretStr], {"a": CODE}, {"a": MASK}),
    "keys": (dict[SecretStr, int], {CODE: 1}, {MASK: 1}),
    "set": (set[SecretStr], {CODE}, [MASK]),
    "deque": (deque[SecretStr], deque([CODE]), [MASK]),
    "named tuple": (Pair, Pair("a", SecretBytes(b"open sesame")), ["a", MASK]),
    "model": (Login, LOGIN, SHOWN_LOGIN),
    "root model": (RootModel[SecretStr], RootModel[SecretStr](CODE), MASK),
    "serializers": (Stamped, Stamped(day=date(2001, 2, 3), logins=[LOGIN]), {"day": "2001-02-03", "logins": [SHOWN_LOGIN]}),
}


@pytest.mark.parametrize(("hint", "value", "shown"), CASES.values(), ids=CASES)
def test_a_secret_is_restored_and_masked_wherever_it_stands(hint, value, shown):
    codec = ValueCodec(hint)
    packed = codec.dump(value)
    assert (codec.load(packed), readable(packed)) == (value, shown)
    assert codec.load(without_names(packed)) == value
    preview = call_record("Vault/a", "put", {"item": packed}, b"").preview
    assert ("sesame" in preview, "73914" in preview, "2001" in preview) == (False, False, False)


@pytest.mark.parametrize(
    ("hint", "value", "plain"),
    [
        (SecretStr, CODE, "open sesame"),
        (Secret[int], Secret[int](73914), 73914),
        (list[Login], [LOGIN], [{"user": "ann", "password": "open sesame"}]),
    ],
)
def test_a_secret_that_was_stored_without_a_mark_loads_and_is_the_same_argument(hint, value, plain):
    codec, stored = ValueCodec(hint), msgpack.packb(plain)
    before, now = (call_record("Vault/a", "put", {"item": one}, b"") for one in (stored, codec.dump(value)))
    assert (codec.load(stored), now.digest, now.canonical) == (value, before.digest, before.canonical)


@pytest.mark.parametrize(("hint", "loaded"), [(str, "2001-02-03"), (date, date(2001, 2, 3)), (Any, "2001-02-03")])
def test_a_secret_loads_after_its_hint_has_become_an_ordinary_one(hint, loaded):
    assert ValueCodec(hint).load(ValueCodec(SecretStr).dump(SecretStr("2001-02-03"))) == loaded


def doubled(secret: SecretStr) -> SecretStr:
    return SecretStr(2 * secret.get_secret_value())


@App("vault").actor
@dataclass
class Vault:
    code: SecretStr = CODE
    history: DurableList[Login] = field(default_factory=DurableList)
    by_name: DurableDict[str, SecretStr] = field(default_factory=DurableDict)

    def put(self, code: Annotated[SecretStr, AfterValidator(doubled)]) -> None: ...


@pytest.mark.parametrize("given", [SecretStr("ab"), "ab"])
def test_an_argument_is_masked_and_validated_once_even_if_the_caller_passes_plain_text(given):
    method = interface_of(Vault).methods["put"]
    arguments = method.encode([given], {})
    assert (readable(arguments["code"]), method.decode(arguments, False)) == (MASK, {"code": SecretStr("abab")})


def test_a_state_and_its_collections_are_masked():
    vault, codec = Vault(), StateCodec(Vault)
    vault.history.append(LOGIN)
    vault.by_name["ann"] = CODE
    stored, _ = codec.save(vault)
    assert json.dumps(readable(stored)) == json.dumps({"code": MASK, "history": [SHOWN_LOGIN], "by_name": {"ann": MASK}})
    assert StateCodec(Vault).load(stored) == vault


def test_a_state_that_was_stored_without_marks_does_not_count_as_changed():
    stored = msgpack.packb({"code": "open sesame", "history": [], "by_name": {}})
    assert not has_changed(Vault, StateCodec(Vault).load(stored), stored)
