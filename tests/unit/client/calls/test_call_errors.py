"""An exception stays itself in a `CallFailed` and in a recorded step failure, but cannot pass for the caller's own error."""

import copy
import errno
import json
import subprocess
import threading
from dataclasses import dataclass
from decimal import Decimal
from unittest import mock

import msgpack
import pytest

from trilogue import client
from trilogue.client import CallFailed, CallTimeout, InvalidArguments, UsageError
from trilogue.client.calls.interface import interface_of
from trilogue.cluster import App, TerminalError
from trilogue.commits.calls.outcomes import Failure, describe_error, error_of_failure, failure_in
from trilogue.durable.replay.recorded_errors import describe, restore
from trilogue.values.exceptions import lineage_of


@App("errors").actor
@dataclass
class Till:
    def pay(self, cents: int) -> None: ...

    def refund(self) -> None: ...


class Declined(Exception):
    __slots__ = ("amount",)

    def __init__(self, amount, code):
        super().__init__("declined", amount)
        self.amount = amount
        self.reason = None
        self._code = code

    @property
    def code(self):
        return self._code


def received(error):
    return error_of_failure(failure_in(describe_error(error).to_outcome()))


def replayed(error):
    return restore(msgpack.unpackb(msgpack.packb(describe(error))))


def raised(function, *arguments):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        function(*arguments)
    return caught.value


ROUTES = pytest.mark.parametrize(
    "route",
    [received, replayed, lambda one: received(received(one)), lambda one: replayed(received(one))],
    ids=["call", "step", "two calls", "call in a step"],
)


@ROUTES
@pytest.mark.parametrize(
    ("error", "names"),
    [
        (OSError(errno.ENOSPC, "no space", "a.txt", None, "b.txt"), "errno strerror filename filename2"),
        (FileNotFoundError("only a text"), "errno filename"),
        (BlockingIOError(errno.EAGAIN, "later", 7), "errno characters_written"),
        (KeyError(("a", 1)), ""),
        (ValueError(), ""),
        (raised(b"a\xff".decode), "encoding object start end reason"),
        (raised(json.loads, "{"), "msg pos doc"),
        (raised(compile, "1 +", "file", "eval"), "msg filename lineno offset"),
        (ImportError("no", name="module", path="path"), "name path msg"),
        (StopIteration(Decimal(5)), "value"),
        (subprocess.CalledProcessError(2, ["ls"], b"out"), "returncode cmd output stderr"),
        (Declined(Decimal("1.50"), 51), "amount reason code"),
    ],
    ids=lambda one: type(one).__name__,
)
def test_an_error_keeps_its_arguments_and_fields(route, error, names):
    rebuilt = route(error)
    assert str(rebuilt) == str(error)
    for name in ("args", *names.split()):
        assert getattr(rebuilt, name) == getattr(error, name)


@ROUTES
def test_an_argument_that_cannot_be_stored_becomes_text_and_spares_the_others(route):
    assert route(ValueError(threading.Lock(), 404, "x" * 9_000)).args[1:] == (404, "x" * 512)
    error = route(raised((bytes(9_000) + b"\xff").decode))
    assert (error.start, "position 9000" in str(error)) == (9_000, True)


@ROUTES
def test_an_exception_group_keeps_its_members(route):
    group = route(ExceptionGroup("both", [KeyError("k"), ExceptionGroup("inner", [OSError(errno.EIO, "disk")])]))
    keys, others = group.split(KeyError)
    assert (group.message, keys.exceptions[0].args, others.exceptions[0].exceptions[0].errno) == ("both", ("k",), errno.EIO)


def test_a_huge_exception_group_has_a_bounded_outcome():
    group = ValueError("x" * 3_000)
    for _ in range(20):
        group = ExceptionGroup("many", [group] * 50)
    assert len(describe_error(group).to_outcome()) < 32_768


def test_an_attribute_error_does_not_reveal_its_object():
    error = received(raised(getattr, Decimal("4711"), "missing"))
    assert (error.name, error.obj) == ("missing", None)


def test_a_replayed_step_failure_is_still_the_failure_of_a_call():
    error = replayed(received(Declined(1, 2)))
    assert isinstance(error, CallFailed)
    assert isinstance(error, Declined)


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize(
    "name", ["CallTimeout", "Unavailable", "NoResult", "ConflictingKey", "Forbidden", "ClientClosed", "Overloaded"]
)
def test_the_error_of_an_inner_call_does_not_pass_for_the_callers_own(name, depth):
    error = getattr(client, name)("inner")
    for _ in range(depth):
        error = received(error)
    for one in (error, copy.copy(error)):
        assert not isinstance(one, (getattr(client, name), client.Unavailable, client.NotAuthorized, TimeoutError))
        assert (isinstance(one, CallFailed), one.type_name, str(one)) == (True, name, "inner")


def test_the_inner_timeout_that_an_older_worker_reports_does_not_pass_for_the_callers_own():
    failure = Failure("CallTimeout", "inner", "", lineage_of(CallTimeout("inner")))
    assert not isinstance(error_of_failure(failure), CallTimeout | TimeoutError)


def test_only_the_workers_own_refusal_is_invalid_arguments():
    pay = interface_of(Till).methods["pay"]
    own = received(raised(pay.decode, {}, False))
    assert isinstance(own, InvalidArguments)
    assert not isinstance(received(own), UsageError)
    mistake = raised(pay.encode, ["ten"], {})
    assert isinstance(received(mistake), UsageError)
    for inner in (own, mistake):  # The gateway chooses its status by these names.
        assert not any(name.endswith(":InvalidArguments") for name in describe_error(inner).classes)


def test_a_terminal_error_stays_terminal_through_nested_calls():
    assert isinstance(received(received(TerminalError("no"))), TerminalError)


@pytest.mark.parametrize("options", [{}, {"autospec": True}, {"new": lambda self: None}, {"new_callable": mock.AsyncMock}])
def test_a_method_can_be_named_while_a_mock_replaces_it(options):
    interface, original = interface_of(Till), Till.refund
    with mock.patch.object(Till, "refund", **options):
        assert [interface.method(one).name for one in (Till.refund, Till().refund, original)] == ["refund"] * 3
        for other in (mock.Mock(), None):
            with pytest.raises(UsageError, match="no public method"):
                interface.method(other)
