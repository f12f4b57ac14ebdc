"""Headers through the sync client and through handlers that crash."""

import copy
from dataclasses import dataclass, field
from typing import Any

import pytest

from trilogue.client import Message
from trilogue.cluster import App, Context, Event
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

SENT = [{"a": "1"}, {}, {"ü\n": "", "b": "'\"\r\n\x00é"}, {}, {}, {"a": "2"}]


def headers_in(messages: list[Any]) -> list[dict[str, str]]:
    return [message.headers for message in messages]


def test_a_message_with_headers_unpacks_and_compares_like_one_without(system: TestSystem) -> None:
    client = system.client
    client.send("s", b"x", headers={"a": "1"})
    client.write("s", b"y", n=1, headers={"a": "2"})
    client.send("s", b"z", headers={})
    first, second, plain = client.history("s")
    _, seq, _, _, _, body, _, _, _ = first
    assert (seq, body, second.headers, type(plain)) == (1, b"x", {"a": "2"}, Message)
    assert isinstance(first, Message)
    assert first == Message(*first)
    assert "headers={'a': '1'}" in repr(first)
    first.headers["a"] = "changed"
    assert headers_in([first, copy.deepcopy(first), first._replace(seq=7)]) == [{"a": "1"}] * 3


@dataclass
class Seen:
    headers: list[dict[str, str]] = field(default_factory=list)


def forwarding_app() -> App:
    app = App("forward")

    @app.on("in", state=Seen)
    def forward(event: Event, ctx: Context) -> None:
        _, _, _, body, _, _, _ = event
        ctx.state.headers.append(event.headers)
        ctx.send("out", body, headers=event.headers)

    return app


def test_a_handler_gets_headers_and_sends_them(system: TestSystem) -> None:
    check_forwarding(system)


@pytest.mark.long
@at_every_crash_point
def test_a_handler_sends_headers_exactly_once_through_any_crash(system: TestSystem) -> None:
    check_forwarding(system)


def check_forwarding(system: TestSystem) -> None:
    app, client = forwarding_app(), system.client
    for future in [client.post("in", b"x", key=f"k{k}" if k else None, headers=one) for k, one in enumerate(SENT)]:
        future.result()
    system.start(app)
    system.settle()
    client.send("in", b"live", headers={"c": "3"})
    system.settle()
    assert headers_in(client.history("out")) == app.state(client, "in").headers == [*SENT, {"c": "3"}]
