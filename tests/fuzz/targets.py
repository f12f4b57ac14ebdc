"""Fuzz targets for all code that parses external input. Each may reject its input only with the errors that it lists."""

import asyncio
import base64
import copy
import json
import re
import struct
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack
import msgspec

from asgi import AsgiRequest
from in_process_system import TOKEN, System
from local_system.gateway import SECRET as KEY
from local_system.gateway import token_of
from streamed_log import StreamedLog
from trilogue import wire
from trilogue.actors.journal.control_records import FenceRecord, FrameFound, decode_control
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.byte_stream import TLS_PREAMBLE, FrameWriter
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.framing import pack
from trilogue.actors.net.tokens import Trust, rights_in
from trilogue.actors.protocol.errors import DataError, NotAuthorized, ProtocolError, Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import decode_frame, encode_frame
from trilogue.actors.protocol.format.records import Run, pack_records, unpack_items, unpack_record, unpack_records
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, tuned
from trilogue.actors.protocol.replication.partition_record import decode_record
from trilogue.actors.protocol.sequencing.submissions import check_submit
from trilogue.actors.runtime.event_log import line_of, read_logs
from trilogue.cli.operations.certs import issue
from trilogue.client import Prefix, Rights, new_token
from trilogue.client.connection.discovery import split_addresses
from trilogue.cluster.config.settings import settings_of
from trilogue.cluster.files import ClusterRecord, Places, actor_names, fields_of, read_record, read_run_file
from trilogue.cluster.gateway import Gateway
from trilogue.testing.memory_medium import MemoryDisk, MemoryMedium

LOOP = asyncio.new_event_loop()
ROOT = Path(tempfile.mkdtemp())  # This is inside the directory that `fuzz` removes.
TLS = str(issue(ROOT))
SECRET = b"\x07nobody may read this\xf3"
EVE = f"eve/{'0' * 32}"


def frames_of(data: bytes) -> list[bytes]:
    """Wrap each msgpack item of `data`, and the remainder, in a wire frame with a valid CRC, which a fuzzer cannot guess."""
    unpacker, ends = msgpack.Unpacker(), [0]
    unpacker.feed(data)
    with suppress(ValueError, msgpack.UnpackException):
        while len(ends) < 8:
            unpacker.skip()
            ends.append(unpacker.tell())
    payloads = filter(None, (data[start:end] for start, end in zip(ends, [*ends[1:], len(data)], strict=True)))
    return [struct.pack("<HBBII", 0x4C54, 2, 0, len(one), crc32(one)) + one for one in payloads]


def nothing(*_: Any, **__: Any) -> Any:
    return None


class Nowhere(asyncio.Transport):
    write = close = is_closing = is_reading = resume_reading = set_write_buffer_limits = nothing


def hello(data: bytes) -> None:
    """Send data as an unauthenticated peer to either end of a connection, with and without TLS. None may be delivered."""

    async def talk(how: int, said: bytes) -> None:
        heard: list[Any] = []
        trust = Trust(TOKEN, tls=TLS if how & 1 else "")
        connection = Connection(trust, lambda _, one: heard.append(one), nothing, DEFAULT_LIMITS, {} if how & 2 else None)
        connection.connection_made(Nowhere())
        for piece in frames_of(said) if how & 4 else (said[: how >> 3], said[how >> 3 :]):
            connection.data_received(piece)
        connection.close()
        assert (heard, connection.version) == ([], 0)

    LOOP.run_until_complete(talk(sum(data[:1]), data[1:]))


@cache
def _system() -> System:
    async def start() -> None:
        await system.start(ROOT / "store")
        system.client = await system.new_client().open()
        await system.client.send("closed", SECRET)

    system = System()
    LOOP.run_until_complete(start())
    return system


def principal(data: bytes) -> None:
    """Send arbitrary messages to each port with a token for sessions o*. No actor may exit, nor another session be accessed."""
    system = _system()
    token = new_token(
        TOKEN, Rights(f"eve-{crc32(data)}", read=[Prefix("o")], write=[Prefix("o")], trim=[Prefix("o")], senders=["eve"])
    )

    async def talk(address: str) -> None:
        connection = await connect(address, token, on_message=nothing, on_closed=nothing)
        for frame in frames_of(data):
            connection.send_packed(frame)
        with suppress(Unavailable, Refused, NotAuthorized):  # The fuzzed request ids may collide with the client's.
            await connection.request(wire.Ping())
        assert await system.client.heads(["closed"]) == {"closed": 1}
        connection.close()

    async def on_each_port() -> None:
        await asyncio.gather(*map(talk, [*system.known.addresses, system.store_address]))
        assert await system.bodies("closed") == [SECRET]

    def watched(writer: FrameWriter, packed: bytes) -> None:
        if writer.charge is not None and SECRET in packed and SECRET not in data:
            leaks.append(packed)
        write(writer, packed)

    leaks: list[Any] = []
    write, FrameWriter.write = FrameWriter.write, watched
    LOOP.set_exception_handler(lambda _, context: leaks.append(context))
    try:
        LOOP.run_until_complete(on_each_port())
    finally:
        FrameWriter.write = write
    assert leaks == []


@cache
def _gateway() -> Gateway:
    (ROOT / "key").write_text(KEY)
    gateway = Gateway(keys=[ROOT / "key"], client=_system().new_client)
    LOOP.run_until_complete(gateway.open())
    return gateway


_BEARER = "Bearer " + token_of("eve", 10**6, read=["o*"], write=["o*"], trim=["o*"], requests_per_s=10**9, bytes_per_s=10**12)


def http(data: bytes) -> None:
    """Send arbitrary requests to a gateway as a user of sessions o*. Each gets a response, and no other session is accessed."""
    gateway, (head, _, body) = _gateway(), data.partition(b"\n\n")
    first, *lines = head.decode(errors="replace").split("\n")
    method, _, path = first.partition(" ")
    said = dict(line.partition(":")[::2] for line in lines)
    headers = {"authorization": _BEARER} | {name: text for name, text in said.items() if "-" in name or name == "authorization"}

    async def ask() -> None:
        answer = await AsgiRequest(gateway, method, path, body, **headers).leave()
        assert answer.status < 500 or answer.status == 501
        assert SECRET[1:-1] not in answer.body or path.startswith("stream/o") or answer.status >= 400
        assert await _system().bodies("closed") == [SECRET]

    LOOP.run_until_complete(ask())


def _frame(payload: bytes, index: int = 1, prev_crc: int = 0, flags: int = 0) -> tuple[bytes, int]:
    return encode_frame(
        log_id=7, partition=0, epoch=1, index=index, prev_crc=prev_crc, count=1, committed_upto=0, payload=payload, flags=flags
    )


def payloads(data: bytes) -> None:
    """Decode frames, their records, journal control records and register values."""
    for read in (unpack_records, decode_record, lambda one: header_of(one, MIB)):
        with suppress(ProtocolError):
            read(data)
    for bit in range(8):
        frame, _ = _frame(data, flags=1 << bit)
        with suppress(ProtocolError):
            header_of(frame, MIB)
        with suppress(ProtocolError):
            decode_control(decode_frame(frame, MIB), data, segment=1, offset=1)


def batches(data: bytes) -> None:
    """Decode a frame's batches, which must keep their runs when stored again, and submit one twice, which stores it once."""
    with suppress(ProtocolError):
        runs = [item for item in unpack_items(b"\x91" + data) if isinstance(unpack_record(item), Run) and item[0] in (1, 6)]
        if data[1:2] in (bytes([wire.BATCH]), bytes([wire.BLOCK])) and all(
            0 < number < 1 << 62 for run in runs for number in run[3:5]
        ):
            assert unpack_items(pack_records(as_stored(runs))) == runs
    try:
        submit = msgspec.msgpack.decode(b"\x96\x15\x01" + data + b"\xa1s\0\x90", type=wire.Submit)
        check_submit(submit)
    except ProtocolError, ValueError:
        return
    log, sizes = StreamedLog(tuned(body_bytes_max=8, session_keys_hot_max=2)), []
    for _ in range(2):
        log.effects += log.sequencer.submit("client", submit, 5)
        sizes.append(len(log.settle().log))
        log.take_over()
    first, again = log.heard
    assert (first.seqs, len(first.seqs), sizes[0]) == (again.seqs, len(submit.batch), sizes[1])


def _open(disk: MemoryDisk, replay: Callable[[Any], None]) -> Journal:
    medium = MemoryMedium(disk, ROOT, 1024)
    return Journal.open(medium, open_identity(medium, cluster="c", log_id=7, fresh_store="5" * 32), replay)


@cache
def _disk() -> MemoryDisk:
    disk, crc = MemoryDisk(), 0
    log = _open(disk, nothing)
    log.append([FenceRecord(0, 1, "w", "a")])
    for index in range(1, 17):
        frame, crc = _frame(bytes([index]) * 64, index, crc)
        log.append([frame])
    return disk


def journal(data: bytes) -> None:
    """Overwrite, cross-copy, truncate and delete a log's files. The log must open and replay only genuine frames."""
    disk = copy.deepcopy(_disk())
    for how, number, at, other, size in islice(struct.iter_unpack("<BBHHB", data[: len(data) // 7 * 7]), 8):
        number, source = 1 + number % len(_disk().segments), _disk().segments[1 + (how >> 2) % len(_disk().segments)]
        segment, at = disk.segments.get(number, bytearray()), at % 1024
        if how % 4 < 2:
            patch = source[other % 1024 :][:size] if how % 4 else bytes([other % 256]) * size
            segment[at : at + len(patch)] = patch
        elif how % 4 == 2:
            del segment[at:]
        else:
            disk.segments.pop(number, None)

    def replay(entry: Any) -> None:
        assert not isinstance(entry, FrameFound) or entry.payload == bytes([entry.header.index]) * 64

    _open(disk, replay)


def files(data: bytes) -> None:
    """Parse cluster.json, run.json, store.json and an event log."""
    for name in ("cluster.json", "events.jsonl"):
        (ROOT / name).write_bytes(data)
    with suppress(DataError):
        assert len(actor_names(read_record(ROOT))) < 3_000
    with suppress(DataError, Unavailable):
        read_run_file(ROOT / "cluster.json")
    disk = MemoryDisk()
    disk.identity = data
    with suppress(DataError):
        _open(disk, nothing)
    assert not any(re.search("[\x00-\x1f\x7f-\x9f\u2028-\u202e]", line_of(event)) for event in read_logs(ROOT, "", 0, 10))


def options(data: bytes) -> None:
    """Parse command-line URLs, addresses, times, sizes, names and tokens."""
    text = data.decode(errors="surrogateescape")
    for name in ("stores", "listen", "keep_for", "keep_bytes", "memory", "name", "on", "tls"):
        with suppress(UsageError):
            settings_of(data=ROOT, **{name: [text] if name == "stores" else text})
    with suppress(UsageError, Unavailable):
        split_address(split_addresses(text, "--address")[0])
    with suppress(NotAuthorized):
        Trust(text).need_all_rights("do it")
    with suppress(NotAuthorized):
        if (rights := rights_in(base64.urlsafe_b64encode(data).decode())) is not None:
            rights.write_refusal("room", "eve")


def _packed(*items: Any) -> bytes:
    return b"".join(map(msgpack.packb, items))


_HELLO, _RUN = [b"TRLG", 4, bytes(32)], [1, "room", EVE, 1, 1, 5, [5], [b"x"]]
_RELAYED = f"eve/e90c{'0' * 28}"
_RECORD = ClusterRecord("c", 7, 1, 3, 4, "now", 4, 3, 1, places=Places({"store-1": "h"}, {"store-1": 1}))
SEEDS: dict[Callable[[bytes], None], list[bytes]] = {
    hello: [
        b"\6" + _packed([*_HELLO, bytes(32), "e30"]), b"\4" + _packed(_HELLO, [0, bytes(32), {}]), b"\2" + pack([5, "bye"]),
        b"\1" + TLS_PREAMBLE + b"\x15\3\3\0\2\2\x30", b"\3\x16\3\1\0\4\1\0\0\0", b"\4" + _packed(_HELLO, [1, "no"]),
    ],
    principal: [
        _packed(*messages) for session in ("open", "closed") for messages in (
            [[21, 1, [19, session, "eve", "", 1, 0, 0, 5, [b"x", b"y"], [None, "key"], None], "secret", 0, [0]]],
            [[23, session, 0, 5], [24, session, 1], [25, [session]], [29, session, 2], [30, 0]],
            [[26, 1, [[session, 0]], 5, 500], [27, 1, 1, 1], [28, 1]], [[91, [[session, EVE, 4, [5], [b"z"]]]]],
            [[61, [[session, 0, 5, True]], 9, 0, 9], [61, [[session, 0, 5, True]], 9, 1, 9], [62, "", 9, 0, 1], [3]],
            [[51, 1, 5, 9, 0], [51, 1, 5, 9, 1], [33, 0, 99, "w", "a"]], [[23, session, (1 << 64) - 1, 1], _HELLO],
            [[94, [session, k, _RELAYED, (k << 32) + 1, 5, b"x", "a/b", False, -1, -1, 1, True, b"", [], 0]] for k in range(5)],
            [[64, session, 0, None, 9, 0, 1], [64, session, 0, 0, 9, 1, 1], [23, session, 0, 5, 9]],
            [[21, 1, [19, [session], "eve", _RELAYED[3:], [7], 0, 0, 5, [b"x"], None, None], "", 0, []]],
            [[94, [session, 1, _RELAYED, 1, 5, None, "", False, -1, -1, 0, False, b"", [[b"x", b""]] * k, 0]] for k in (2, 3)],
        )
    ],
    http: [
        request.replace("@", session).encode() for session in ("open", "closed") for request in (
            "PUT stream/@\ncontent-type:text/plain\n\nx", "PUT stream/@2\n\n[1,{}]", "DELETE stream/@3",
            "PUT message/@2/1\n\n2",
            "POST stream/@2\nproducer-id:p\nproducer-epoch:1\nproducer-seq:0\nstream-closed:tru\ncontent-length:1\n\n1",
            'POST stream/@2\nif-match:"0000000000000001"\ntrilogue-sender:eve\n\n1', "DELETE message/@/1", "HEAD stream/@",
            "GET stream/@?offset=-1&live=sse&view=messages&limit=3&cursor=5\nlast-event-id:0000000000000000", "GET unread",
            "GET stream/@2?offset=now&live=long-poll", "GET stream/@?view=edits&revision=0", 'POST read\n\n{"@":0,"o":null}',
            "GET me\nauthorization:Bearer eyJhbGciOiJIUzI1NiJ9.e30.AA",
        )
    ],
    payloads: [
        _packed([_RUN, [6, *_RUN[1:], ["k"]], [2, "s", EVE, 1, 5], [5, "s", 1, 5], [4, 1, 5], [8, [[1, 2]], 5]]), _packed(_RUN),
        _packed([[7, "s", EVE, 1, 1, 5, 1, [[0, "k", b"d"]]], [3, "s", EVE, 1, 1, 5, b"d"]]), _frame(b"\x90")[0],
        _packed([1, "w", "a", [[1, [["store-1", "u", 1]]]]]), _packed(["w", "a", 1, 1, 0, [[1, 2]]]),
        _packed([1, "s", 1, 0, 0, bytes(8), bytes(8)]), _packed([[9, "s", ["", True, 0, 0, 1], 5], [10, "s", 1, 1, 5, None]]),
    ],
    batches: [
        _packed([19, "s", "eve", EVE[3:], 1, 1, 5, 5, [b"x", b"y"], None, None]),
        _packed([19, [*"sts"], [*"aab"], EVE[3:], [1, 2, 9], [1, 1, 2], 5, [5, 6, 7], [b"x"] * 3, ["k", None, "k"], None]),
        _packed([19, "s", "eve", EVE[3:], 1, 1, 5, 5, [b"x", bytes(9)], ["k", "k"], [_packed({"a": "b"}), b""]]),
        _packed([21, "s", "eve", EVE[3:], 1, 1, 5, 5, [1, 1], b"xy", None, None, b""]),
        _packed([21, "s\0t\0s", "a\0a\0b", EVE[3:], [1, 2, 9], [1, 1, 2], 5, [5, 6, 7], [1, 0, 2], b"xyz", ["k", None, "k"]]),
        _packed([21, ["s\0"], "eve", EVE[3:], 1, 1, 5, 5, [1, 1], b"xy", None, [5, 0], _packed({"a": "b"})]),
    ],
    journal: [bytes([how, 1, 128, 0, 0, 1, 128]) for how in range(4)],
    files: [
        _disk().identity, json.dumps({"format": 6, **fields_of(_RECORD)}).encode(),
        b'{"format":1,"cluster":"c","data":"d","token_file":"t","started_by":"up","logs":"","ray":{"address":"a"},'
        b'"actors":{"a":"h:1"},"processes":{"a":1}}', b'{"time":"2026","level":"INFO","actor":"a","epoch":1,"text":"t"}',
    ],
    options: [
        b"rediss://host:6379/0?replicas=1&ca_file=/a", b"file://~/a", b"[::1]:80,a:1", b"30d", b"1.5GiB", b"disk=ssd",
        b"trl1.e30.00", b'{"name":"eve","write":["r[a-z]*"],"senders":["e?e"],"watch":true,"expires_s":5}', "a:²".encode(),
    ],
}  # fmt: skip
