"""`sessions` and `since=` in the clients and over HTTP, on a whole system in one event loop."""

import asyncio
import contextlib
import tempfile
import time
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from urllib.parse import quote

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.session.open_partition import LogTime
from trilogue.actors.store import reader
from trilogue.client import Client, Forbidden, HistoryTrimmed, InvalidRange, InvalidSession, Rights
from trilogue.cluster.gateway import Gateway
from virtual_time import monotonic_ns

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def log_time_follows_the_virtual_clock(clock, monkeypatch):
    ahead_ns = time.time_ns() - monotonic_ns()
    monkeypatch.setattr(LogTime, "now_us", lambda _: (monotonic_ns() + ahead_ns) // 1000)


def time_of(message, later_us=0):
    return EPOCH + timedelta(microseconds=message.stored_at_us + later_us)


def seqs(messages):
    return [message.seq for message in messages]


def names(page):
    return [one.session for one in page]


def client_of(system, token=TOKEN, **options):
    return Client("ann", address=",".join(system.known.addresses), token=token, **options)


async def fill(system, sessions):
    await asyncio.gather(*(system.client.post(session, b"1") for session in sessions))


async def spaced(system):
    """Store the seqs 1 to 6 in pairs that share a time, two seconds apart. Return the messages."""
    for pair in range(3):
        await asyncio.sleep(2 * bool(pair))
        await fill(system, "ss")
    return await system.client.history("s")


@contextlib.asynccontextmanager
async def http(system, **rights):
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    yield partial(AsgiRequest, gateway, authorization=f"Bearer {token_of('ann', 7200, **rights)}")
    await gateway.close()


@in_system
async def test_a_listing_without_a_limit_is_whole_or_raises(system):
    rooms = [f"room-{k:03}" for k in range(250)]
    await fill(system, rooms)
    assert names(await system.client.sessions()) == rooms
    async with system.new_client(tuned(returned_items_max=200)) as client:
        assert names(await client.sessions(after=rooms[49])) == rooms[50:]
        with pytest.raises(InvalidRange, match=r"more than 200 sessions.*limit="):
            await client.sessions(after=rooms[48])


@pytest.mark.guarantee("G15")
@in_system
async def test_paging_returns_each_session_once_in_order_while_sessions_are_added(system: System):
    client, first = system.client, [f"chat-{k}" for k in range(60)]
    await fill(system, [*first, "chat", "other"])
    found = []
    while page := await client.sessions("chat-*", after=found[-1] if found else "", limit=7):
        found += names(page)
        await fill(system, [f"chat-!{len(found)}", *["chat-z"] * (len(found) == 7)])
    assert found == [*sorted(first), "chat-z"]


@in_system
async def test_a_listing_shows_trimmed_sessions_and_omits_deleted_and_internal_ones(system: System):
    client = system.client
    await fill(system, ["a", "a", "a", "all trimmed", "deleted", "reused", "x*[y]?", "x-y-"])
    await client.trim("a", before=3)
    await client.trim("all trimmed", before=2)
    await client.read("a", 1)
    for session in ("deleted", "reused"):
        await client.forget(session)
    await client.send("reused", b"again")
    times = {session: (await client.history(session, last=1))[0].stored_at_us for session in ("a", "reused")}
    assert await client.sessions("[!x]*") == [
        ("a", 3, 3, times["a"]),
        ("all trimmed", 2, 1, None),
        ("reused", 2, 2, times["reused"]),
    ]
    assert names(await client.sessions(prefix="x*[")) == names(await client.sessions("x[*]*")) == ["x*[y]?"]
    assert await client.sessions("~read/*") == []


@pytest.mark.guarantee("G15")
@in_system
async def test_no_response_to_a_restricted_token_names_a_session_that_it_may_not_read(system: System):
    await fill(system, [*(f"{k}-secret" for k in range(40)), "15-ann", "9-ann"])
    responses, request = [], Connection.request

    async def recording(self, asked, *rest, **options):
        response = await request(self, asked, *rest, **options)
        responses.extend([response] * isinstance(asked, wire.List))
        return response

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "request", recording)
        patch.setattr(reader, "_size_and_time_limit", lambda _: lambda examined: examined < 4)
        async with client_of(system, token_with_patterns(TOKEN, Rights("ann", read=["*-ann"]))) as client:
            assert names(await client.sessions()) == ["15-ann", "9-ann"]
            assert await client.sessions("*-secret") == []
            with pytest.raises(Forbidden):
                await client.history("1-secret", since=EPOCH)
            assert seqs(await client.history("9-ann", since=EPOCH)) == [1]
    assert len(responses) > 20
    assert "secret" not in repr(responses)


@pytest.mark.guarantee("G15")
@in_system
async def test_history_combines_the_since_argument_with_its_other_arguments(system: System):
    """`since` also works on a trimmed session."""
    history, messages = partial(system.client.history, "s"), await spaced(system)
    second = time_of(messages[3])
    assert messages[2].stored_at_us == messages[3].stored_at_us
    assert await history(since=second) == await history(since=second.astimezone(timezone(timedelta(hours=9)))) == messages[2:]
    assert seqs(await history(since=time_of(messages[3], 1))) == seqs(await history(since=timedelta(seconds=1))) == [5, 6]
    assert await history(since=datetime.min.replace(tzinfo=UTC)) == await history(since=timedelta.max) == messages
    assert await history(since=datetime.max.replace(tzinfo=UTC)) == await system.client.history("none", since=EPOCH) == []
    assert [seqs(await history(since=second, after=after, limit=2)) for after in (1, 3, 9)] == [[3, 4], [4, 5], []]
    assert [seqs(await history(since=second, last=last)) for last in (1, 9)] == [[6], [3, 4, 5, 6]]
    await system.client.trim("s", before=4)
    assert seqs(await history(since=EPOCH, last=9)) == seqs(await history(since=EPOCH, after=3)) == [4, 5, 6]
    assert seqs(await history(since=time_of(messages[4]), after=1)) == [5, 6]
    with pytest.raises(HistoryTrimmed):
        await history(since=EPOCH, after=1)


@in_system
async def test_a_subscription_can_start_at_a_past_or_future_time(system: System):
    client, messages = system.client, await spaced(system)
    async with (
        client.subscribe({"s": 0, "t": 0}, since=time_of(messages[4])) as past,
        client.subscribe("s", since=time_of(messages[5], 2_000_000)) as future,
    ):
        assert [(await anext(past)).seq for _ in range(2)] == [5, 6]
        await client.send("t", b"new")
        assert (await anext(past)).body == b"new"
        for _ in range(6):  # These exceed the subscription's credit.
            await client.send("s", bytes(1 << 20))
        await asyncio.sleep(3)
        await client.send("s", b"late")
        assert (await anext(future)).body == b"late"


@in_system
async def test_a_subscription_from_a_future_time_counts_the_headers_of_its_first_messages(system: System):
    client, messages = system.client, await spaced(system)
    async with client.subscribe("s", since=time_of(messages[5], 2_000_000)) as future:
        await asyncio.sleep(3)
        await client.send("s", b"late", headers={"note": "x" * 5000})
        assert (await anext(future)).body == b"late"
        assert future._buffer._size_bytes == 0, "an empty buffer takes no room, and adds none"


@in_system
async def test_a_reopened_cursor_keeps_its_start_position_even_if_since_was_given_as_a_duration(system: System):
    await spaced(system)
    with tempfile.TemporaryDirectory() as directory:
        for _ in range(2):
            async with client_of(system, outbox=f"{directory}/outbox.db") as client:
                assert (await anext(client.subscribe("s", cursor="c", since=timedelta(seconds=1)))).seq == 5
            await asyncio.sleep(2)


@in_system
async def test_errors_for_invalid_arguments_name_the_cause(system: System):
    client = system.client
    for since, cause in (
        (datetime(2030, 1, 1), "time zone"),
        (timedelta(-1), "negative"),
        (600, "not int"),
        ("10m", "not str"),
    ):
        with pytest.raises(InvalidRange, match=cause):
            await client.history("s", since=since)
        with pytest.raises(InvalidRange, match=cause):
            client.subscribe("s", since=since)
    with pytest.raises(InvalidRange, match="after=None"):
        client.subscribe("s", after=None, since=EPOCH)
    for wrong in ({"pattern": ""}, {"pattern": "*" * 2000}, {"prefix": "\ud800"}, {"after": 0}):
        with pytest.raises(InvalidSession, match=next(iter(wrong))):
            await client.sessions(**wrong)


@in_system
async def test_the_http_listing_is_paged_and_has_only_sessions_that_the_member_may_read(system: System):
    await fill(system, ["room-1", "room-ü &", "secret"])
    async with http(system, read=["room-*"], write=["room-*"]) as ask:
        await ask("PUT", "stream/room-0")
        at = (await system.client.history("room-1"))[0].stored_at_us // 1000
        rows = [
            {"session": "room-0", "first_seq": 1, "last_seq": 0, "at": None},
            {"session": "room-1", "first_seq": 1, "last_seq": 1, "at": at},
        ]
        assert (await ask("GET", "sessions?limit=2")).json == {"sessions": rows, "next": "room-1"}
        for query in ("after=room-1", f"prefix={quote('room-ü &')}", "pattern=*%26"):
            page = (await ask("GET", f"sessions?{query}")).json
            assert ([one["session"] for one in page["sessions"]], page["next"]) == (["room-ü &"], None)
        assert (await ask("GET", "sessions?pattern=secret")).json == {"sessions": [], "next": None}
        for query in ("limit=0", "limit=x", "patern=a", "pattern=", "prefix=%ff", "after=a&after=b"):
            assert (await ask("GET", f"sessions?{query}")).status == 400


@in_system
async def test_an_http_read_uses_the_since_parameter_only_if_it_has_no_offset(system: System):
    second = time_of((await spaced(system))[2]).isoformat()
    async with http(system, read=["s"]) as ask:
        for query, first in ((second, 3), (quote(second), 3), ("1s", 5), ("1s&live=long-poll", 5), (f"1s&offset={1:016}", 2)):
            assert [one["seq"] for one in (await ask("GET", f"stream/s?view=messages&since={query}")).json] == [
                *range(first, 7)
            ]
        assert (await ask("GET", "stream/s?since=2999-01-01T00:00Z")).headers["stream-next-offset"] == f"{6:016}"
        for query in ("", "600", "-1m", "2030-01-31", "2030-13-01T00:00Z", "1m&offset=now"):
            assert (await ask("GET", f"stream/s?since={query}")).status == 400
        assert (await ask("GET", "stream/t?since=1m")).status == 403
