"""The routes on which a value reaches a method, a caller or a later event, without a running system."""

import json
from dataclasses import field, make_dataclass

from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.durable.catalogue.arguments import encode_json
from trilogue.durable.catalogue.schemas import describe
from trilogue.durable.states import StateCodec
from trilogue.values.codec import ValueCodec

_REQUIRED = object()


def method_of(hint, default=_REQUIRED, module=__name__):
    """Return a method with one parameter `value` and a result, both of this hint."""

    def echo(self, value): ...

    echo.__annotations__ = {"value": hint, "return": hint}
    echo.__defaults__ = None if default is _REQUIRED else (default,)
    return MethodInterface(type("Actor", (), {"__module__": module}), "echo", echo, False, False)


def described(method):
    return describe(ActorInterface(method.cls, "Actor", "app", {"echo": method}))


def from_python(method, *values, worker=None):
    """Return what the worker's version of the method gets from a Python caller."""
    return (worker or method).decode(method.encode(values, {}), False)["value"]


def from_http(method, *values, worker=None):
    """Return what the worker's version of the method gets from the gateway."""
    arguments = encode_json(described(method), "echo", json.dumps({"value": values[0]} if values else {}))
    return (worker or method).decode(arguments, True)["value"]


def holder_of(hint, value):
    """Return a state class with one field `value`."""
    return make_dataclass("Holder", [("value", hint, field(default_factory=lambda: value))])


def in_state(hint, value, later_hint=None):
    """Return a field's value after a restart, with this hint or a later one."""
    kind = holder_of(hint, value)
    packed, _ = StateCodec(kind).save(kind())
    return StateCodec(holder_of(later_hint or hint, None)).load(packed).value


def as_argument(hint, value):
    return from_python(method_of(hint, module=type(value).__module__), value)


def as_result(hint, value):
    method = method_of(hint)
    return method.value_of(method.outcome_of(value, False))


def as_reply(hint, value):
    method = method_of(hint, module=type(value).__module__)
    return method.decode({"value": method.reply_of(value)}, False)["value"]


def as_step_result(hint, value):
    codec = ValueCodec(msgpack_compatible=True)
    return codec.load(codec.dump(value))


TYPED_ROUTES = (in_state, as_argument, as_result, as_reply)
ROUTES = (*TYPED_ROUTES, as_step_result)
