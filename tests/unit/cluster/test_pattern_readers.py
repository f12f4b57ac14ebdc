"""Following a pattern over HTTP, with `trilogue tail`, and as the input of a Ray dataset."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from typer.testing import CliRunner

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import SECRET, token_of
from trilogue.cli.commands import sessions as commands
from trilogue.client import DEFAULT_LIMITS, TrilogueError
from trilogue.client.client import parts_of
from trilogue.client.reading.cursors import parse_cursor
from trilogue.client.reading.listing import select
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export import datasets, read_tasks
from trilogue.testing import TestSystem

pytestmark = pytest.mark.guarantee("G17")


@contextlib.asynccontextmanager
async def member(system: System, key: Path, *read: str, **rights: Any) -> AsyncIterator[Callable[..., AsgiRequest]]:
    """Yield a function that sends a GET with a token that may read these names. A final `*` marks a prefix."""
    key.write_text(SECRET)
    gateway = Gateway(client=system.new_client, keys=[key])
    await gateway.open()
    yield partial(AsgiRequest, gateway, "GET", authorization=f"Bearer {token_of('ann', 7200, read=[*read], **rights)}")
    await gateway.close()


def events_of(request: AsgiRequest) -> list[dict[str, str]]:
    blocks = [block for block in request.body.decode().split("\n\n") if block.startswith("event")]
    return [dict(line.split(":", 1) for line in block.split("\n")) for block in blocks]


def texts_of(request: AsgiRequest) -> list[str]:
    return [row["text"] for event in events_of(request) if event["event"] == " data" for row in json.loads(event["data"])]


@in_system
async def test_http_pages_continue_at_their_cursor_and_report_trims(system: System, tmp_path_factory: Any) -> None:
    for session, body in (("chat-1", b"a"), ("chat-1", b"b"), ("chat-1", b"\xff"), ("chat-secret", b"x"), ("other", b"y")):
        await system.client.send(session, body)
    async with member(system, tmp_path_factory.mktemp("keys") / "key", "chat-1", "other") as get:
        first = (await get("follow?pattern=chat-*&limit=1")).json
        assert ([(one["session"], one["seq"], one["text"]) for one in first["messages"]], first["upToDate"]) == (
            [("chat-1", 1, "a")], False,
        )  # fmt: skip
        await system.client.trim("chat-1", before=3)
        rest = (await get(f"follow?pattern=chat-*&cursor={first['cursor']}")).json
        assert ([one["base64"] for one in rest["messages"]], rest["trimmed"], rest["upToDate"]) == (
            ["/w=="],
            {"chat-1": 3},
            True,
        )
        for query in ("", "pattern=", "pattern=*&cursor=x", "pattern=*&limit=0", "pattern=*&live=1", "pattern=%ff"):
            assert (await get(f"follow?{query}")).status == 400
        assert "no parameter 'curser'" in (await get(f"follow?pattern=chat-*&curser={first['cursor']}")).json["detail"]
    async with member(system, tmp_path_factory.mktemp("keys") / "key") as get:
        assert (await get("follow?pattern=*")).status == 403


@in_system
async def test_pages_and_streams_have_the_changes_of_the_members_sessions(system: System, tmp_path_factory: Any) -> None:
    client, sessions = system.client, ["chat-1", "chat-2", "chat-secret"]
    for session in sessions:
        await client.send(session, b"old")
    async with member(system, tmp_path_factory.mktemp("keys") / "key", "chat-1", "chat-2") as get:
        cursor = (await get("follow?pattern=*&changes=true")).json["cursor"]
        stream = get(f"follow?pattern=*&changes=true&live=sse&cursor={cursor}")
        await asyncio.sleep(1)
        await client.replace("chat-secret", 1, b"hidden")
        await client.replace("chat-1", 1, b"new")
        for session in sessions[1:]:
            await client.delete(session)
        await asyncio.sleep(1)
        await stream.leave()
        assert texts_of(stream) == ["new"]
        assert b'event: trimmed\ndata:{"chat-2":2}' in stream.body
        assert b"secret" not in stream.body
        await client.erase("chat-1", 1)
        page = (await get(f"follow?pattern=*&changes=true&cursor={cursor}")).json
        assert [(one["session"], one["seq"], one["text"], one["edit"]) for one in page["messages"]] == [
            ("chat-1", 1, "", "erased")
        ]
        assert page["trimmed"] == {"chat-2": 2}
        plain = (await get(f"follow?pattern=*&cursor={cursor}")).json
        assert (plain["messages"], plain["trimmed"]) == ([], {})
        assert (await get("follow?pattern=*&changes=yes")).status == 400


@pytest.mark.parametrize("form", ["room-{}", "room-{}[x]", "room-{}/*", "room-{}/?"])
@in_system
async def test_a_token_with_thousands_of_rooms_follows_exactly_those(system: System, tmp_path_factory: Any, form: str) -> None:
    rooms = [form.format(k) for k in (7, 1999, 2000)]
    async with member(system, tmp_path_factory.mktemp("keys") / "key", *map(form.format, range(2000))) as get:
        stream = get("follow?pattern=*&cursor=now&live=sse")
        await asyncio.sleep(1)
        for room in rooms:
            await system.client.send(room, room.encode())
        await asyncio.sleep(1)
        assert sorted(texts_of(await stream.leave())) == sorted(rooms[:2])
        for pattern, wanted in ("room-*", rooms[:2]), ("room-7*", rooms[:1]), ("room-2000*", []):
            assert sorted(one["text"] for one in (await get(f"follow?pattern={pattern}")).json["messages"]) == sorted(wanted)


@pytest.mark.part("core")
@in_system
async def test_a_stream_follows_the_granted_rooms_as_they_change(system: System, tmp_path_factory: Any) -> None:
    client, rooms = system.client, ["room-1", "room-2", "room-*", "room-new"]
    async with member(system, tmp_path_factory.mktemp("keys") / "key", grants=True) as get:
        assert (await get("follow?pattern=*")).json["messages"] == []
        await asyncio.gather(*(client.grant("ann", room) for room in ["room-*", *(f"room-{k}" for k in range(700))]))
        stream = get("follow?pattern=room-*&cursor=now&live=sse")
        await asyncio.sleep(1)
        for room in rooms:
            await client.send(room, f"before {room}".encode())
        await asyncio.sleep(1)
        assert sorted(texts_of(stream)) == ["before room-*", "before room-1", "before room-2"]
        await client.revoke("ann", "room-1")
        await client.grant("ann", "room-new")
        await asyncio.sleep(1)
        for room in rooms:
            await client.send(room, f"after {room}".encode())
        await asyncio.sleep(1)
        later = [text for text in texts_of(await stream.leave())[3:] if text != "before room-new"]
        assert sorted(later) == ["after room-*", "after room-2", "after room-new"]
        assert {one["session"] for one in (await get("follow?pattern=*")).json["messages"]} == {*rooms[1:]}


@pytest.mark.part("core")
@in_system
async def test_an_event_stream_resumes_with_last_event_id(system: System, tmp_path_factory: Any) -> None:
    path = "follow?pattern=chat-*&cursor=now&live=sse"
    await system.client.send("chat-1", b"old")
    async with member(system, tmp_path_factory.mktemp("keys") / "key", "chat-1", "chat-2", "chat-3") as get:
        stream = get(path)
        await asyncio.sleep(1)
        await system.client.send("chat-2", b"one\n\nid:forged")
        await system.client.send("chat-secret", b"hidden")
        await asyncio.sleep(2.5 * DEFAULT_LIMITS.sse_comment_ms / 1000)
        await stream.leave()
        assert (texts_of(stream), stream.headers["content-type"]) == (["one\n\nid:forged"], "text/event-stream")
        assert b"\n\n:\n\n" in stream.body
        await system.client.send("chat-3", b"missed")
        resumed = get(path, last_event_id=events_of(stream)[-1]["id"])
        await asyncio.sleep(1)
        assert texts_of(await resumed.leave()) == ["missed"]


@pytest.mark.part("core")
@pytest.mark.real_clock
def test_tail_command_treats_its_argument_as_a_pattern_unless_a_session_has_that_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def tail(*arguments: str) -> list[dict[str, Any]]:
        result = CliRunner().invoke(commands.app, ["tail", "--json", *arguments], catch_exceptions=False)
        return [json.loads(line) for line in result.stdout.splitlines()]

    with TestSystem(partitions=2) as system:
        monkeypatch.setattr(commands, "locate", lambda *_: LocatedSystem(system.address.split(","), system.token, None))
        for k in range(30):
            system.client.send(f"chat-{k % 5}" if k < 12 else "other", b"%d" % k)
            system.advance(seconds=1)
        assert [one["text"] for one in tail("chat-*")] == [str(k) for k in range(2, 12)]
        since = (system.now - timedelta(seconds=21.5)).isoformat()
        assert sorted(int(one["text"]) for one in tail("chat-*", "--since", since)) == [9, 10, 11]
        first = tail("chat-*", "--cursor", "start", "--limit", "5")
        rest = tail("chat-*", "--cursor", first[-1]["cursor"], "--follow", "--limit", "7")
        assert sorted(int(one["text"]) for one in first + rest) == [*range(12)]
        system.client.send("chat-*", b"literal")
        assert [one["text"] for one in tail("chat-*")] == ["literal"]
        assert [one["text"] for one in tail("chat-*", "--pattern", "--limit", "2")] == ["11", "literal"]
        assert tail("chat-?", "--literal") == tail("chat-?", "--after", "0") == []


async def rows_after(system: System, cursor: str | None, sessions: list[str] | None = None, **options: Any) -> tuple[Any, str]:
    """Plan and run the read tasks of a dataset. Return its sorted (session, seq) rows and its cursor."""
    start, address = cursor and parse_cursor(cursor), ",".join(system.known.addresses)
    selection = sessions and await select(parts_of(system.client).history, sessions)
    parts, _, next_cursor = await datasets.plan_after(selection, start, address, TOKEN, **options)
    await system.client.send("a", b"after the plan")
    blocks = [block for part in parts async for block in read_tasks._blocks(part, False, DEFAULT_LIMITS)]
    return sorted((row["session"], row["seq"]) for block in blocks for row in block.to_pylist()), next_cursor


@pytest.mark.part("core")
@in_system
async def test_datasets_that_each_start_at_the_cursor_of_the_previous_one_contain_each_message_once(system: System) -> None:
    plan = datasets.plan

    async def plan_during_sends(*arguments: Any) -> Any:
        await asyncio.gather(system.client.send("a", b""), system.client.send("new", b""))
        return await plan(*arguments)

    await asyncio.gather(*(system.client.send(name, b"") for name in "abc"))
    with mock.patch.object(datasets, "plan", plan_during_sends):
        rows, first = await rows_after(system, None)
    assert rows == [("a", 1), ("b", 1), ("c", 1)]
    rows, second = await rows_after(system, first)
    assert rows == [("a", 2), ("a", 3), ("new", 1)]
    assert (await rows_after(system, first, ["new", "b"]))[0] == [("new", 1)]
    await system.client.trim("a", before=5)
    with pytest.raises(TrilogueError, match=r"'a' were removed since the cursor, from seq 4 .* skip_trimmed"):
        await rows_after(system, second)
    assert (await rows_after(system, second, skips_trimmed=True))[0] == [("a", 5), ("a", 6)]


@pytest.mark.part("core")
@in_system
async def test_datasets_have_internal_sessions_only_if_they_are_named(system: System) -> None:
    """This is the same with and without a cursor."""
    client, named = system.client, ["b", "~read/alice"]
    _, start = await rows_after(system, None)
    await client.read("b", (await client.send("b", b"")).seq)
    for cursor in (None, start):
        assert {name for name, _ in (await rows_after(system, cursor))[0]} == {"a", "b"}
        rows, middle = await rows_after(system, cursor, named)
        assert rows == [("b", 1), ("~read/alice", 1)]
    await client.read("b", (await client.send("b", b"")).seq)
    plan = datasets.plan

    async def plan_during_a_read(*arguments: Any) -> Any:
        await client.read("a", 1)
        return await plan(*arguments)

    assert (await rows_after(system, middle, named))[0] == [("b", 2), ("~read/alice", 2)]
    with mock.patch.object(datasets, "plan", plan_during_a_read):
        rows, end = await rows_after(system, None, ["~read/alice"])
    assert (rows[-1], (await rows_after(system, end, ["~read/alice"]))[0]) == (("~read/alice", 2), [("~read/alice", 3)])


@in_system
async def test_a_dataset_of_a_pattern_has_its_later_sessions_after_its_cursor(system: System) -> None:
    await system.client.post_many([(name, b"") for name in ("order-1", "order-2", "order-1", "user-1", "user-2")])
    rows, cursor = await rows_after(system, None, ["order-*", "order-1", "user-1"])
    assert rows == [("order-1", 1), ("order-1", 2), ("order-2", 1), ("user-1", 1)]
    await system.client.post_many([(name, b"") for name in ("order-2", "order-9", "user-1", "user-2")])
    rows, _ = await rows_after(system, cursor, ["order-*", "order-1", "user-1"])
    assert rows == [("order-2", 2), ("order-9", 1), ("user-1", 2)]
