"""How JSON responses tell text from JSON, and which time they give a message."""

import json
from typing import Any

import msgpack
import pytest

from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.messages import Message, MessageWithHeaders
from trilogue.actors.protocol.sequencing.mutations import MutationResult
from trilogue.gateway.sessions import streams
from trilogue.gateway.sync import events

PYTHON, RELAYED, WRITTEN = "5f" * 16, "e90c00000000" + "5f" * 10, "0" * 32
IMPORTED, IMPORTED_TEXT = "1a9047ed".ljust(32, "0"), "1a9047ed7e87".ljust(32, "0")
NOW_MS = 1_800_000_000_000


def message(body: str, outbox_id: str, sent_ms: int = NOW_MS, edit: str = "") -> Message:
    return Message("s", 1, "ann", f"ann/{outbox_id}", 1, body.encode(), sent_ms * 1000, NOW_MS * 1000, edit)


def read(one: Message, view: str = "messages", kind: str = "application/json") -> Any:
    return json.loads(streams.body_of(streams.StreamPage(MutationResult(0, properties=Properties(kind)), 0, [one]), view))


def content(one: Message) -> tuple[list[Any], str | None]:
    [row], [untyped] = read(one), read(one, kind="")
    assert row["values"] == untyped["values"] == read(one, "")
    return row["values"], row.get("text")


@pytest.mark.parametrize("text", ["3.10", "12,50", "2103011234567890123", "1e5", "-0", " 1", "1\n", " ", "[1],[2]", "1],[2"])
def test_what_no_json_encoder_writes_is_text(text: str) -> None:
    assert content(message(text, PYTHON)) == ([text], None)


@pytest.mark.parametrize("value", ["done", None, True, 42, 1.0, 1e-7, [], [1, "é"]])
def test_json_from_python_keeps_its_value_and_has_its_text_beside_it(value: Any) -> None:
    assert content(message(json.dumps(value), PYTHON)) == ([value], json.dumps(value))


@pytest.mark.parametrize(
    "one", [message("12,50", RELAYED), message("12,50", IMPORTED), message("12,50", PYTHON, edit="replaced")]
)
def test_what_may_have_been_posted_keeps_its_values(one: Message) -> None:
    assert content(one) == ([12, 50], "12,50")


@pytest.mark.parametrize("text", ['"done"', "null", "[1]", '{"text":"x"}'])
def test_an_imported_text_is_text(text: str) -> None:
    assert content(message(text, IMPORTED_TEXT)) == ([text], None)


@pytest.mark.parametrize("options", [{}, {"separators": (",", ":")}, {"ensure_ascii": False}])
def test_ordinary_objects_are_sent_once(options: dict[str, Any]) -> None:
    for value in ({}, {"text": ":)", "n": 7}, {"text": 'é "\n', "at": 1_800_000_000_000_000, "more": [0.1, {"a": None}]}):
        assert content(message(json.dumps(value, **options), PYTHON)) == ([value], None)


@pytest.mark.parametrize("text", ['{"a": 3.10}', '{"a":1,"a":2}', '{"id":9007199254740993}', '{ "a":1}', '{"a":-0}'])
def test_other_objects_have_their_text(text: str) -> None:
    assert content(message(text, PYTHON)) == ([json.loads(text)], text)


def test_several_objects_have_their_text_unless_a_gateway_may_have_stored_them() -> None:
    text, values = '{"a":1},{"b":2}', [{"a": 1}, {"b": 2}]
    for one in (message(text, PYTHON), message(text, IMPORTED), message(text, PYTHON, edit="replaced")):
        assert content(one) == (values, text)
    assert content(message(text, RELAYED)) == (values, None)


def test_a_value_of_the_javascript_client_has_no_text() -> None:
    one = MessageWithHeaders.of(message('"hello"', RELAYED), msgpack.packb({"trilogue-id": "a"}))
    assert content(one) == (["hello"], None)


def test_a_shortened_preview_keeps_the_text_and_the_time() -> None:
    preview = json.loads(events.preview(Properties(""), message(f'"{"a" * 2000}"', IMPORTED, 5)))
    assert (preview["text"], preview["sent_at"], preview["at"]) == ('"' + "a" * 199, 5, NOW_MS)


@pytest.mark.parametrize(
    ("outbox_id", "sent_ms", "shown"),
    [
        (IMPORTED, 5, 5), (IMPORTED_TEXT, 5, 5), (WRITTEN, 5, 5), (IMPORTED, 2 * NOW_MS, None), (PYTHON, 5, None),
        (PYTHON, 2 * NOW_MS, None), (RELAYED, 5, None), (WRITTEN, NOW_MS - 60_000, None),
    ],
)  # fmt: skip
def test_only_an_imported_message_shows_its_send_time_and_never_a_future_one(outbox_id: str, sent_ms: int, shown: Any) -> None:
    [row] = read(message("hello", outbox_id, sent_ms))
    assert (row["at"], row.get("sent_at")) == (NOW_MS, shown)
