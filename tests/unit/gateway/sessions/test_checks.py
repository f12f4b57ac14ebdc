"""`Gateway(before_write=…)`: a program refuses or rewrites what members write."""

import asyncio
import contextlib
import json
import threading
from dataclasses import replace

import pytest

from asgi import producer
from in_process_system import in_system
from members import begun, holder, keyed_gateway
from trilogue import TerminalError
from trilogue.client import DEFAULT_LIMITS, UsageError
from trilogue.cluster.gateway import Draft, Gateway


def moderate(draft):
    if b"spam" in draft.body:
        raise TerminalError("no spam, please")
    return draft.body.replace(b"darn", b"****")


def refuse(draft):
    raise TerminalError("no")


@contextlib.asynccontextmanager
async def checked(system, check, **options):
    """Yield the requests of Ann, who has created the room."""
    async with keyed_gateway(system.new_client, before_write=check, **options) as gateway:
        ann = holder(gateway, "ann", read=["*"], write=["*"])
        await ann("PUT", "stream/room")
        yield ann


def kind_of(response):
    return response.status, response.json["type"].removeprefix("urn:trilogue:problem:")


@in_system
async def test_no_way_of_writing_goes_round_the_check(system):
    async with checked(system, moderate) as ann:
        await ann("POST", "stream/room", "hello")
        await ann("POST", "read", {"room": 0})
        events = await begun(ann("GET", "sync"))
        ways = [
            ("POST", "stream/room", {}),
            ("POST", "stream/room", {"idempotency_key": "k"}),
            ("POST", "batch/room", {}),
            ("PUT", "message/room/1", {}),
            ("PUT", "stream/new", {}),
            ("POST", "signal/room", {}),
            ("POST", "stream/room", {"stream_closed": "true"}),
        ]
        for method, path, headers in ways:
            refused = await ann(method, path, ["fine", "spam"], **headers)
            assert (*kind_of(refused), refused.json["detail"]) == (422, "message-refused", "no spam, please")
        assert await system.bodies("room") == [b'"hello"']
        assert (await ann("GET", "stream/new")).status == 404
        while b"event: ready" not in events.body:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for method, path, headers in ways:
            assert (await ann(method, path, ["darn"], **headers)).status < 300
        stored = await system.client.history("room") + await system.client.history("new")
        assert [(one.sender, one.body) for one in stored] == [("ann", b'"****"')] * 6
        while b"event: signal" not in events.body:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert b"darn" not in (await events.leave()).body


@in_system
async def test_the_check_gets_what_would_be_stored_and_only_from_members_with_the_right(system):
    drafts = []

    async def note(draft):
        drafts.append(draft)
        return draft.body

    async with checked(system, note) as ann:
        await ann("POST", "stream/room", b' [{"a":1}, 2] ', message_headers='{"tenant":"acme"}', content_encoding="identity")
        await ann("PUT", "message/room/1", 3)
        await ann("DELETE", "message/room/1")
        await ann("PUT", "stream/plain", b"\xff", content_type="text/plain")
        await ann("POST", "batch/plain?type=text/plain", ["aGk="])
        assert (await holder(ann.args[0], "eve")("POST", "stream/room", 1)).status == 403
    assert drafts == [
        Draft("ann", "room", b'{"a":1}, 2', headers={"tenant": "acme"}),
        Draft("ann", "room", b"3", "edit"),
        Draft("ann", "room", b"3", "erasure"),
        Draft("ann", "plain", b"\xff", content_type="text/plain"),
        Draft("ann", "plain", b"hi", content_type="text/plain"),
    ]
    assert [one.values for one in drafts] == [[{"a": 1}, 2], [3], [3], ["\ufffd"], ["hi"]]


@pytest.mark.parametrize("text", ["fine", "darn"])
@pytest.mark.parametrize(
    ("route", "numbers"), [("stream", producer(0)), ("stream", {"idempotency_key": "k"}), ("batch", {"idempotency_key": "k"})]
)
@in_system
async def test_a_retry_gets_its_ack_whatever_another_gateway_now_answers(system, route, numbers, text):
    def send(http, *values):
        return http("POST", f"{route}/room", [*values], message_headers='{"id":"1"}', **numbers)

    async with checked(system, moderate) as ann:
        first = await send(ann, "x", text)
        await ann("POST", "stream/room", "later")
    stored = await system.bodies("room")
    for check in (moderate, refuse, lambda draft: b'"other"', lambda draft: draft.body, lambda draft: 1 / 0, None):
        async with checked(system, check) as ann:
            again = await send(ann, "x", text)
            assert again.status < 300
            assert again.headers["stream-next-offset"] == first.headers["stream-next-offset"]
            assert (await send(ann, "x", "another")).status == 409
    assert await system.bodies("room") == stored


@in_system
async def test_a_retry_is_recognized_after_its_message_was_edited_or_erased(system):
    async with checked(system, moderate) as ann, checked(system, refuse) as strict:
        assert (await ann("POST", "stream/room", "darn", **producer(0))).headers["trilogue-rewritten"] == "true"
        for method, value in (("PUT", "edited"), ("DELETE", b"")):
            await ann(method, "message/room/1", value)
            for http in (ann, strict):
                again = await http("POST", "stream/room", "darn", **producer(0))
                assert (again.status, int(again.headers["stream-next-offset"])) == (204, 1)
        assert [(await http("PUT", "stream/new", "hi")).status for http in (strict, ann, strict)] == [422, 201, 200]


@in_system
async def test_a_refusal_uses_no_number_and_readers_cannot_compare_removed_texts(system):
    async with checked(system, moderate) as ann:
        answers = [await ann("POST", "stream/room", text, **producer(n)) for text, n in (("spam", 0), ("darn", 0), ("darn", 1))]
        assert [one.status for one in answers] == [422, 200, 200]
        marks = [one.headers for one in await system.client.history("room")]
        assert marks[0] != marks[1]
        assert (await ann("POST", "stream/room", 1, message_headers=json.dumps({**marks[0]}))).status == 400


async def cancelled(draft):
    raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("check", "logged"),
    [
        (lambda draft: draft.secret, "AttributeError"),
        (lambda draft: None, "has returned NoneType"),
        (lambda draft: '"text"', "has returned str"),
        (lambda draft: b" ", "an empty body"),
        (lambda draft: b"{", "is not JSON"),
        (lambda draft: asyncio.Event().wait(), "has not returned within"),
        (cancelled, "before_write"),
    ],
)
@in_system
async def test_a_failing_check_stores_nothing_and_the_retry_succeeds(system, caplog, check, logged):
    checks = [moderate, check]
    async with checked(system, lambda draft: checks.pop()(draft), limits=replace(DEFAULT_LIMITS, http_answer_ms=2_000)) as ann:
        failed = await ann("POST", "stream/room", "hi", **producer(0))
        assert kind_of(failed) == (503, "check-failed")
        assert logged in caplog.text
        assert logged not in failed.body.decode()
        assert await system.bodies("room") == []
        assert (await ann("POST", "stream/room", "hi", **producer(0))).status == 200


@in_system
async def test_a_member_whose_checks_hang_keeps_few_threads_and_blocks_no_other(system):
    released, hung = threading.Event(), []

    def hang(draft):
        if draft.member == "ann":
            hung.append(draft)
            released.wait()
        return draft.body

    async with checked(system, hang, limits=replace(DEFAULT_LIMITS, http_answer_ms=2_000)) as ann:
        try:
            for _ in range(2):
                assert {one.status for one in await asyncio.gather(*(ann("POST", "stream/room", 1) for _ in range(10)))} == {
                    503
                }
            assert len(hung) == 8
            assert (await holder(ann.args[0], "bob", write=["*"])("POST", "stream/room", 2)).status == 204
        finally:
            released.set()
        assert (await ann("POST", "stream/room", 3)).status == 204
        assert await system.bodies("room") == [b"2", b"3"]


@pytest.mark.part("web")
@in_system
async def test_each_checked_message_of_a_batch_counts_towards_the_rate_limit(system):
    async with checked(system, moderate) as ann:
        bob = holder(ann.args[0], "bob", write=["*"], requests_per_s=1)
        assert (await bob("POST", "batch/room", [1] * 100)).status == 200
        waiting = bob("POST", "stream/room", 2)
        assert (await ann("POST", "stream/room", 3)).status == 204
        await waiting
        assert (await system.bodies("room"))[100:] == [b"3", b"2"]


@in_system
async def test_a_rewrite_that_is_too_large_is_refused(system):
    async with checked(system, lambda draft: b'"%b"' % (b"x" * DEFAULT_LIMITS.body_bytes_max)) as ann:
        assert [(await ann("POST", f"{route}/room", [1])).status for route in ("stream", "batch", "signal")] == [413] * 3


@pytest.mark.parametrize("check", ["module:check", lambda member, session, body: body])
def test_a_check_that_cannot_take_a_draft_is_refused_at_once(check):
    with pytest.raises(UsageError, match="takes one Draft"):
        Gateway(before_write=check)


def test_a_check_may_have_hints_that_only_type_checkers_know():
    def check(draft: Unknown) -> bytes: ...  # noqa: F821

    def unfit(draft: Unknown, other: Unknown) -> bytes: ...  # noqa: F821

    Gateway(before_write=check)
    with pytest.raises(UsageError, match="takes one Draft"):
        Gateway(before_write=unfit)


@in_system
async def test_without_a_check_another_body_under_the_key_of_a_trimmed_message_is_refused(system):
    async with keyed_gateway(system.new_client) as gateway:
        bob = holder(gateway, "bob", write=["room"])
        await bob("PUT", "stream/room")
        await bob("POST", "stream/room", "one", idempotency_key="k")
        await system.client.trim("room", before=2)
        repeats = [await bob("POST", "stream/room", body, idempotency_key="k") for body in ("other", "one")]
    assert [one.status for one in repeats] == [409, 204]


def forbid_rudeness(draft):
    if "crétin" in str(draft.values):
        raise TerminalError("be polite")
    return draft.body


@pytest.mark.parametrize(
    ("session_type", "declared", "body"),
    [
        ("text/plain; charset=iso-8859-1", "text/plain; charset=iso-8859-1", "crétin".encode("latin-1")),
        ("text/plain; charset=iso-8859-1", "text/plain", "crétin".encode("latin-1")),
        ("text/plain; charset=utf-16", "text/plain", "crétin".encode("utf-16")),
        ("text/plain; charset=utf-7", "text/plain", "crétin".encode("utf-7")),
        ("text/plain", "text/plain", '{"a":"crétin","a":1}'.encode()),
        ("application/json", "application/json", '{"a":"crétin","a":1}'.encode()),
        (None, "text/plain; charset=utf-16", "crétin".encode()),
        (None, "text/plain", rb'{"a":"cr\u00e9tin"}'),
    ],
)
@in_system
async def test_the_check_sees_the_text_that_readers_would_get(system, session_type, declared, body):
    async with checked(system, forbid_rudeness) as ann:
        if session_type is None:
            await system.client.send("talk", b"hello")
        else:
            assert (await ann("PUT", "stream/talk", body, content_type=session_type)).status == 422
            assert (await ann("PUT", "stream/talk", content_type=session_type)).status == 201
        seq = int((await ann("POST", "stream/talk", b"12", content_type=declared)).headers["stream-next-offset"])
        for method, path in (("POST", "stream/talk"), ("PUT", f"message/talk/{seq}")):
            assert (await ann(method, path, body, content_type=declared)).status == 422
        assert (await system.bodies("talk"))[-1] == b"12"


@pytest.mark.parametrize("kind", ["text/plain", "application/json"])
@in_system
async def test_only_the_right_to_trim_sets_the_type_of_a_session_with_messages(system, kind):
    async with keyed_gateway(system.new_client) as gateway:
        ann, admin = holder(gateway, "ann", read=["*"], write=["*"]), holder(gateway, "admin", write=["*"], trim=["*"])
        await system.client.send("room", b'{"text": "welcome"}')
        refused = await ann("PUT", "stream/room", content_type=kind)
        assert (refused.status, "right to trim" in refused.json["detail"]) == (409, True)
        assert (await ann("GET", "stream/room")).headers["content-type"] == "application/octet-stream"
        assert (await ann("POST", "stream/room", "still JSON")).status == 204
        assert (await admin("PUT", "stream/room", content_type=kind)).status == 201
        assert (await ann("PUT", "stream/room", content_type=kind)).status == 200
