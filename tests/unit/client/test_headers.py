"""Headers from the sender to every kind of reader, through a real store and real SessionActors."""

import asyncio
import json
import socket
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import msgpack
import pyarrow.parquet as pq
import pytest

from in_process_system import TOKEN, System, in_system
from trilogue.actors.protocol.format.compacted_frame import compact_frame
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.messages import MessageWithHeaders
from trilogue.cli.commands.sessions import _headers_of, print_json, print_line
from trilogue.client import DEFAULT_LIMITS, Client, InvalidHeaders, MessageTooLarge, UsageError
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.exporting import ExportSelection, export

pytestmark = [pytest.mark.guarantee("G20"), pytest.mark.quick]

SENT = [{"a": "1"}, {}, {"ü\n": "", "b": "'\"\r\n\x00é"}, {}, {}, {"a": "2"}]


def headers_in(messages: list[Any]) -> list[dict[str, str]]:
    return [message.headers for message in messages]


async def post_all(client: Client, session: str, *, keyed: bool = False) -> None:
    keys = [f"key-{k}" if keyed and k % 2 else None for k in range(len(SENT))]
    await asyncio.gather(*(client.post(session, b"%d" % k, key=keys[k], headers=one) for k, one in enumerate(SENT)))


@pytest.mark.parametrize("keyed", [False, True])
@in_system
async def test_every_read_returns_the_headers(system: System, keyed: bool) -> None:
    client = system.client
    async with client.subscribe("s") as live:
        await client.history("s")  # The session is now cached.
        await post_all(client, "s", keyed=keyed)
        assert headers_in([await anext(live) for _ in SENT]) == SENT
    await post_all(client, "cold", keyed=keyed)
    for session in ("s", "cold"):
        for after, limit in ((2, 3), (0, 100), (3, 2), (5, 1)):
            assert headers_in(await client.history(session, after, limit)) == SENT[after : after + limit]
        assert headers_in(await client.history(session, last=4)) == SENT[2:]
        assert headers_in([message async for message in client.sync({session: 1})]) == SENT[1:]
        async with client.subscribe(session, after=2) as late:
            assert headers_in([await anext(late) for _ in SENT[2:]]) == SENT[2:]


@pytest.mark.parametrize(
    ("headers", "cause"),
    [
        ([("a", "b")], "mapping"),
        ({"a": 1}, "header 'a' must be a str, not int"),
        ({b"a": "b"}, "name must be a str, not bytes"),
        ({"": "b"}, "has 0 bytes"),
        ({"é" * 128: ""}, "has 256 bytes"),
        ({"a": "\ud800"}, "lone surrogate"),
        ({"a": "é" * 4096}, "8193 bytes"),
        ({str(k): "" for k in range(65)}, "65 headers"),
    ],
)
@in_system
async def test_invalid_headers_are_refused_with_the_cause(system: System, headers: Any, cause: str) -> None:
    with pytest.raises(InvalidHeaders, match=cause):
        system.client.post("s", b"x", headers=headers)
    assert system.client.waiting == 0


@in_system
async def test_headers_of_the_maximum_size_are_accepted(system: System) -> None:
    """Headers also count towards the size limit of a message."""
    full = {f"{k:064}": "v" * 64 for k in range(64)}
    assert (await system.client.send("s", b"", headers=full)).seq == 1
    with pytest.raises(MessageTooLarge):
        await system.client.send("s", bytes(DEFAULT_LIMITS.body_bytes_max), headers={"a": "b"})
    assert headers_in(await system.client.history("s")) == [full]


@in_system
async def test_replacing_a_body_keeps_the_headers_and_erasing_it_removes_them(system: System) -> None:
    await post_all(system.client, "s", keyed=True)
    await system.client.replace("s", 1, b"new")
    await system.client.erase("s", 3)
    messages = await system.client.history("s")
    assert (messages[0].body, headers_in(messages)) == (b"new", [*SENT[:2], {}, *SENT[3:]])


@in_system
async def test_large_headers_count_against_the_byte_credit_without_stalling_the_reader(system: System) -> None:
    headers = {"a": "x" * 8000}
    await asyncio.gather(*(system.client.post("s", b"", headers=headers) for _ in range(200)))
    limits = replace(DEFAULT_LIMITS, credit_bytes_max=65_536)
    async with system.new_client(limits) as client, client.subscribe("s") as messages:
        received = 0
        while received < 200:
            batch = await messages.batch()
            assert len(batch) <= 9
            assert headers_in(batch) == [headers] * len(batch)
            received += len(batch)


@in_system
async def test_headers_survive_a_restart_in_the_outbox_file(system: System, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("client") / "outbox.db"

    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        async with Client(
            "alice", outbox=path, address=address, token=TOKEN, close_timeout_s=0, connect_timeout_s=0
        ) as offline:
            futures = [offline.post("s", b"x", key="k" if k == 2 else None, headers=one) for k, one in enumerate(SENT)]
            await offline.saved()
    await asyncio.gather(*futures, return_exceptions=True)
    async with Client("alice", outbox=path, address=system.known.addresses[0], token=TOKEN) as client:
        await client.flush()
    assert headers_in(await system.client.history("s")) == SENT


@in_system
async def test_tables_and_exports_have_the_headers_until_they_are_erased(
    system: System, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("export")
    await post_all(system.client, "s", keyed=True)
    for expected in (SENT, [*SENT[:2], {}, *SENT[3:]]):
        await export(system.known, str(directory), ExportSelection([], None), lambda _: None)
        for table in (await system.client.table("s"), pq.read_table(directory)):
            assert [*map(dict, table["headers"].to_pylist())] == expected
        assert (await compare(system.known, str(directory), Mock()))["ok"]
        await system.client.replace("s", 1, b"new")
        await system.client.erase("s", 3)


@pytest.mark.parametrize(("kind", "keys"), [(1, []), (6, [["k", None]])])
def test_compaction_removes_headers_with_their_bodies(kind: int, keys: list[Any]) -> None:
    headers = [msgpack.packb({"a": "secret"}), msgpack.packb({"a": "public"})]
    payload = msgpack.packb([[kind, "s", "ann/" + "0" * 32, 1, 1, 5, [5, 5], [b"x" * 200, b"y"], *keys, headers]])
    frame, _ = encode_frame(log_id=1, partition=0, epoch=1, index=1, prev_crc=0, count=1, committed_upto=0, payload=payload)
    erased, trimmed = compact_frame(frame, lambda _: False, 0, lambda _: [1]), compact_frame(frame, lambda _: True, 0)
    assert [(b"secret" in one, b"public" in one) for one in (erased, trimmed)] == [(False, True), (False, False)]


def test_the_command_line_parses_headers_and_prints_them_on_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    headers = _headers_of(["a=b=c", "line=\n\x1b"])
    message = MessageWithHeaders.of(("s", 1, "ann", "ann/0", 1, b"hi", 0, 0, ""), msgpack.packb(headers))
    print_line(message)
    print_json(message)
    line, as_json = capsys.readouterr().out.splitlines()
    assert ("'a': 'b=c'" in line, "\x1b" in line, json.loads(as_json)["headers"]) == (
        True,
        False,
        {"a": "b=c", "line": "\n\x1b"},
    )
    for bad in (["a"], ["a=1", "a=2"], ["=1"]):
        with pytest.raises(UsageError, match="header"):
            _headers_of(bad)
