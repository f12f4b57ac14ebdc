"""The wire protocol: malformed input closes only its own connection, and every peer must prove the token."""

import asyncio
import gc
import random
import re
import socket
import struct
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any
from zlib import crc32

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raw_messages import raw
from trilogue import wire
from trilogue.actors.net.addresses import join_address, split_address
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.framing import FRAMING, MAGIC, pack, pack_append
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, respond_later
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, Limits, tuned

TOKEN = "the token"
DEADLINE_S = 600
SMALL = tuned(
    body_bytes_max=100, submit_bytes_max=200, frame_bytes_target=100, frame_bytes_max=80 * KIB, wire_bytes_max=160 * KIB,
    states_names_max=8, records_sessions_max=8,
    journal_file_bytes=160 * KIB, history_bytes_max=8 * KIB, page_bytes_max=4 * KIB,
    credit_bytes_max=8 * KIB,
)  # fmt: skip
IMPATIENT = Limits(handshake_timeout_ms=30, request_timeout_ms=30)


def raw_frame(payload: bytes, magic: int = MAGIC, framing: int = FRAMING, zero: int = 0, crc: int | None = None) -> bytes:
    return struct.pack("<HBBII", magic, framing, zero, len(payload), crc32(payload) if crc is None else crc) + payload


def carrying(body: bytes, number: int = 0) -> wire.Query:
    return wire.Query("", "", body, "", False, id=number)


def run(work: Coroutine[Any, Any, None]) -> None:
    """Run a test's coroutine with a deadline, so that a hanging test fails."""

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await work

    asyncio.run(bounded())


async def until(condition: Callable[[], Any]) -> None:
    while not condition():  # noqa: ASYNC110  # the test's deadline bounds it
        await asyncio.sleep(0)


# ---------------------------------------------------------------------- two ends without a socket


class Pipe(asyncio.Transport):
    """A transport that buffers written bytes until `flow` delivers them to the other end."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.writes = 0
        self.closing = False
        self.reading = True

    def write(self, data: Any) -> None:
        assert not self.closing, "written after the close"
        self.written += data
        self.writes += 1

    def close(self) -> None:
        self.closing = True

    def is_closing(self) -> bool:
        return self.closing

    def is_reading(self) -> bool:
        return self.reading

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.high = high


class End:
    """One end of a connection. Records the received messages and the reason for the close."""

    def __init__(
        self,
        info: dict[str, Any] | None,
        token: str = TOKEN,
        limits: Limits = SMALL,
        on_message: Callable[[Connection], None] = lambda _: None,
    ) -> None:
        def hear(connection: Connection, message: wire.Message) -> None:
            self.heard.append(message)
            on_message(connection)

        self.heard: list[Any] = []
        self.reason: str | None = None
        self.pipe = Pipe()
        self.connection = Connection(token, hear, self._closed, limits, info)
        self.connection.connection_made(self.pipe)

    def _closed(self, _: Connection, reason: str) -> None:
        assert self.reason is None, "on_closed was called twice"
        self.reason = reason

    def feed(self, data: bytes, piece: int = 1 << 30) -> None:
        for at in range(0, len(data), piece):
            if not self.pipe.closing:
                self.connection.data_received(bytes(data[at : at + piece]))

    @property
    def error(self) -> BaseException | None:
        return self.connection.authenticated.exception() if self.connection.authenticated.done() else None


def flow(one: End, other: End, piece: int = 1 << 30) -> None:
    """Deliver bytes between two ends, in chunks of `piece`, until neither has anything to send."""
    while one.pipe.written or other.pipe.written:
        for source, target in ((one, other), (other, one)):
            data, source.pipe.written = bytes(source.pipe.written), bytearray()
            target.feed(data, piece)


def pair(piece: int = 1 << 30, token: str = TOKEN) -> tuple[End, End]:
    """Return (acceptor, connector) after their handshake."""
    acceptor, connector = End({"name": "store-1"}), End(None, token)
    flow(acceptor, connector, piece)
    return acceptor, connector


def in_loop(function: Callable[..., None]) -> Callable[..., None]:
    """Run `function` in an event loop, which connections need for their timers."""

    async def work(*args: Any, **kwargs: Any) -> None:
        function(*args, **kwargs)

    return lambda *args, **kwargs: run(work(*args, **kwargs))


@pytest.mark.parametrize("piece", [1, 2, 3, 5, 11, 12, 13, 64, 1 << 20])
def test_handshake_and_messages_survive_any_split_of_the_bytes(piece: int) -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair(piece)
        assert connector.connection.peer_info == {"name": "store-1"}
        assert connector.connection.version == acceptor.connection.version == VERSION
        connector.connection.send(wire.Ping(id=1))
        connector.connection.send(wire.Write([["s", b"x" * 300]]))
        acceptor.connection.send(wire.Open(0, 1, 3, 5))
        flow(acceptor, connector, piece)
        assert acceptor.heard == [wire.Ping(id=1), wire.Write([["s", b"x" * 300]])]
        assert connector.heard == [wire.Open(0, 1, 3, 5)]
        assert acceptor.reason is None

    check()


def test_wire_frames_split_at_any_byte_arrive_intact() -> None:
    @in_loop
    def check() -> None:
        data = pack(wire.Ping(id=1)) + pack(wire.Waiting(0, "why", False)) + pack(wire.Ping(id=2))
        for at in range(len(data) + 1):
            acceptor, _ = pair()
            acceptor.feed(data[:at])
            acceptor.feed(data[at:])
            assert acceptor.heard == [wire.Ping(id=1), wire.Waiting(0, "why", False), wire.Ping(id=2)]

    check()


@pytest.mark.parametrize("size", [10, 60_000])
def test_buffered_wire_frames_are_handled_in_bounded_batches(
    size: int,
) -> None:
    """Reading is paused until all of them are handled."""

    async def check() -> None:
        acceptor, _ = pair()
        heard, pipe = acceptor.heard, acceptor.pipe
        sent = [carrying(b"x" * size, number) for number in range(300)]
        acceptor.feed(b"".join(map(pack, sent)) + pack(wire.Ping(id=300))[:-1])
        turns = [len(heard)]
        while len(heard) < len(sent):
            assert not pipe.reading
            await asyncio.sleep(0)
            turns.append(len(heard) - sum(turns))
        most = min(SMALL.turn_frames_max, SMALL.turn_bytes // size + 1)
        assert turns == [most] * (len(sent) // most) + ([len(sent) % most] if len(sent) % most else [])
        assert heard == sent
        await asyncio.sleep(0)
        assert pipe.reading
        acceptor.feed(pack(wire.Ping(id=300))[-1:])
        assert heard[-1] == wire.Ping(id=300)

    run(check())


@pytest.mark.parametrize("seed", range(12))
def test_long_and_short_wire_frames_arrive_in_order_however_they_are_split(seed: int) -> None:
    async def check() -> None:
        rng = random.Random(seed)
        acceptor = End({}, on_message=lambda connection: connection.yield_to_loop() if rng.random() < 0.3 else None)
        connector = End(None)
        flow(acceptor, connector)
        sent = [carrying(rng.randbytes(rng.choice([0, 50, 32_760, 33_000, 70_000, 150_000])), n) for n in range(40)]
        for message in sent:
            connector.connection.send(message)
        data, at = bytes(connector.pipe.written), 0
        while at < len(data):
            size = rng.choice([1, 11, 5_000, 60_000, 400_000])
            acceptor.feed(data[at : at + size])
            at += size
            if rng.random() < 0.5:
                await asyncio.sleep(0)
        await until(lambda: len(acceptor.heard) == len(sent) and acceptor.pipe.reading)
        assert acceptor.heard == sent

    run(check())


def test_a_damaged_long_wire_frame_ends_the_connection() -> None:
    @in_loop
    def check() -> None:
        acceptor, _ = pair()
        acceptor.feed(pack(carrying(bytes(100_000), 1))[:-1] + b"x" + pack(wire.Ping(id=2)), piece=30_000)
        assert acceptor.heard == []
        assert "fails its CRC" in acceptor.reason

    check()


@pytest.mark.parametrize("size", [0, 65_464, 65_465, 1_000_003])
def test_an_append_has_the_same_bytes_as_any_message(size: int) -> None:
    payload = random.Random(size).randbytes(size)
    frame, _ = encode_frame(log_id=1, partition=3, epoch=7, index=1, prev_crc=0, count=1, committed_upto=0, payload=payload)
    assert pack_append(3, 7, "writer", frame) == pack(wire.Append(3, 7, "writer", [frame]))


def test_yielding_to_the_event_loop_pauses_reading_even_if_a_wire_frame_is_incomplete() -> None:
    async def check() -> None:
        acceptor, connector = End({"name": "session-0"}, on_message=Connection.yield_to_loop), End(None)
        flow(acceptor, connector)
        acceptor.feed(pack(wire.Ping(id=1)) + pack(wire.Ping(id=2))[:-1])
        assert not acceptor.pipe.reading
        await asyncio.sleep(0)
        assert acceptor.pipe.reading
        acceptor.feed(pack(wire.Ping(id=2))[-1:])
        assert (acceptor.heard, acceptor.pipe.reading) == ([wire.Ping(id=1), wire.Ping(id=2)], True)

    run(check())


def test_paused_connection_stays_paused_after_its_buffered_wire_frames_are_handled() -> None:
    async def check() -> None:
        acceptor, _ = pair()
        acceptor.connection.pause_reading()
        acceptor.feed(b"".join(pack(wire.Ping(id=number)) for number in range(300)))
        await until(lambda: len(acceptor.heard) == 300)
        await asyncio.sleep(0)
        assert not acceptor.pipe.reading
        acceptor.connection.resume_reading()
        assert acceptor.pipe.reading

    run(check())


@pytest.mark.parametrize("piece", [1, 7, 1 << 20])
def test_wrong_token_is_refused_without_either_token_being_transmitted(piece: int) -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = End({}), End(None, "another token")
        sent = bytearray()
        while acceptor.pipe.written or connector.pipe.written:
            sent += acceptor.pipe.written + connector.pipe.written
            flow(acceptor, connector, piece)
        assert isinstance(connector.error, NotAuthorized)
        assert "token file" in str(connector.error)
        assert acceptor.connection.closed
        assert isinstance(acceptor.error, ProtocolError)
        assert acceptor.heard == connector.heard == []
        assert TOKEN.encode() not in sent
        assert b"another token" not in sent

    check()


def test_server_that_does_not_know_the_token_is_detected() -> None:
    @in_loop
    def check() -> None:
        connector = End(None)
        connector.feed(pack([b"TRLG", VERSION, bytes(32)]))
        connector.feed(pack([0, bytes(32), {}]))
        assert isinstance(connector.error, ProtocolError)
        assert "does not know the token" in str(connector.error)

    check()


def test_handshake_proof_replayed_from_another_connection_is_rejected() -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = End({}), End(None)
        connector.feed(bytes(acceptor.pipe.written))
        recorded = bytes(connector.pipe.written)
        replayed = End({})
        replayed.feed(recorded)
        assert isinstance(replayed.error, ProtocolError)
        assert replayed.connection.closed

    check()


BAD_FRAMES = {
    "magic": (raw_frame(b"\x91\x02", magic=0x4142), "wrong magic 0x4142"),
    "http": (b"GET / HTTP/1.1\r\n\r\n", "wrong magic"),
    "zero": (raw_frame(b"\x91\x02", zero=1), "wrong magic"),
    "framing": (raw_frame(b"\x91\x02", framing=9), "framing 9.*upgrade"),
    "crc": (raw_frame(b"\x91\x02", crc=1), "fails its CRC"),
    "length": (struct.pack("<HBBII", MAGIC, FRAMING, 0, 0xFFFFFFFF, 0), "4294967295 bytes"),
    "cut msgpack": (raw_frame(b"\x93\x02"), "not msgpack"),
    "more msgpack": (raw_frame(b"\x91\x02\x00"), "not msgpack"),
    "bad utf-8": (raw_frame(b"\x92\x05\xa1\xff"), "not msgpack"),
    "a list as a key": (raw_frame(b"\x92\x05\x81\x90\x01"), "not msgpack"),
    "no array": (raw_frame(b"\x02"), "not an array"),
    "a map": (raw_frame(b"\x80"), "not an array"),
    "an empty array": (raw_frame(b"\x90"), "not an array"),
    "a string first": (raw_frame(b"\x91\xa1x"), "not an array"),
    "no payload": (raw_frame(b""), "not msgpack"),
    "a huge array": (raw_frame(b"\xdd\xff\xff\xff\xff"), "not msgpack"),
    "a huge body": (raw_frame(b"\x92\x05\xc6\xff\xff\xff\xff"), "not msgpack"),
    "a huge map": (raw_frame(b"\x92\x05\xdf\xff\xff\xff\xff"), "not msgpack"),
    "deep": (raw_frame(b"\x91" * 3000 + b"\x00"), "not msgpack"),
}


@pytest.mark.parametrize("name", BAD_FRAMES)
@pytest.mark.parametrize("authenticated", [True, False])
def test_malformed_wire_frame_closes_only_its_own_connection_with_a_reason(name: str, authenticated: bool) -> None:
    @in_loop
    def check() -> None:
        data, reason = BAD_FRAMES[name]
        acceptor, connector = pair() if authenticated else (End({}), End(None))
        other, other_side = pair()
        tracemalloc.start()
        acceptor.feed(data, piece=5)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < 1 << 20, "memory was allocated for an unverified length"
        assert acceptor.pipe.closing
        assert acceptor.connection.closed
        assert acceptor.reason is not None
        assert re.search("unknown type or shape" if authenticated and reason.startswith("not ") else reason, acceptor.reason)
        said = msgpack.unpackb(bytes(acceptor.pipe.written).rpartition(struct.pack("<HBB", MAGIC, FRAMING, 0))[2][8:])
        assert said == [5, acceptor.reason]
        other_side.connection.send(wire.Ping(id=3))
        flow(other, other_side)
        assert other.heard == [wire.Ping(id=3)]
        assert connector.heard == acceptor.heard == []

    check()


def test_close_reason_reaches_the_peer() -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair()
        acceptor.feed(BAD_FRAMES["crc"][0])
        flow(acceptor, connector)
        connector.connection.connection_lost(None)
        assert connector.reason is not None
        assert "a frame fails its CRC" in connector.reason

    check()


@pytest.mark.parametrize(
    "answer",
    [
        [b"TRLG", VERSION, bytes(31), bytes(32)],
        [b"TRLG", VERSION, bytes(32), bytes(32)],
        [b"TRLG", VERSION, bytes(32)],
        [b"TRLG", VERSION, bytes(32), "proof"],
        wire.Ping(id=1),
        wire.Reply(1, 0, None),
    ],
)
def test_no_message_is_delivered_from_an_unauthenticated_peer(answer: list[Any]) -> None:
    @in_loop
    def check() -> None:
        acceptor = End({})
        acceptor.feed(pack(answer))
        acceptor.feed(pack(wire.Ping(id=1)))
        assert acceptor.connection.closed
        assert acceptor.heard == []

    check()


def test_wire_frame_size_limit_is_raised_only_after_the_handshake() -> None:
    @in_loop
    def check() -> None:
        stranger = End({})
        stranger.feed(struct.pack("<HBBII", MAGIC, FRAMING, 0, SMALL.handshake_bytes_max + 1, 0))
        assert stranger.reason == "a frame of 4097 bytes: 4096 at most"
        acceptor, connector = pair()
        connector.connection.send(wire.Answer(0, b"x" * (SMALL.wire_bytes_max - 10)))
        flow(acceptor, connector)
        assert len(acceptor.heard) == 1
        connector.connection.send(wire.Answer(0, b"x" * SMALL.wire_bytes_max))
        flow(acceptor, connector)
        assert acceptor.reason is not None
        assert "at most" in acceptor.reason

    check()


@given(st.lists(st.binary(max_size=80), max_size=6))
def test_random_bytes_are_delivered_or_close_the_connection_but_never_raise(pieces: list[bytes]) -> None:
    @in_loop
    def check() -> None:
        acceptor, _ = pair()
        for data in pieces:
            acceptor.feed(raw_frame(data) if len(data) % 2 else data)
        assert acceptor.connection.closed == acceptor.pipe.closing

    check()


@pytest.mark.parametrize(
    "reply",
    [raw(wire.Reply), raw(wire.Reply, 1, 0), wire.Reply("1", 0, None), wire.Reply(1, None, None)],
)
def test_malformed_reply_closes_the_connection(reply: list[Any]) -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair()
        acceptor.connection.send(reply)
        flow(acceptor, connector)
        assert "unknown type or shape" in connector.reason

    check()


def test_a_refusal_with_an_unknown_code_fails_its_request() -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair()
        asked = connector.connection.start_request(wire.Status())
        acceptor.connection.send(wire.Reply(1, 9_999, "from a later release"))
        flow(acceptor, connector)
        assert connector.reason == "a refusal of unknown code 9999"
        assert type(asked.exception()).__name__ == "Unavailable"

    check()


@pytest.mark.parametrize(("code", "value"), [(0, ["1"]), (0, [True]), (0, None), (Code.UNAVAILABLE, 5)])
def test_a_reply_of_another_type_than_its_request_declares_fails_the_request(code: int, value: Any) -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair()
        asked = connector.connection.start_request(wire.Heads(["s"]))
        acceptor.connection.send(wire.Reply(1, code, value))
        flow(acceptor, connector)
        assert connector.reason.startswith("the response to HEADS has an unknown shape")
        assert isinstance(asked.exception(), Unavailable)

    check()


def test_nothing_is_sent_or_delivered_after_close() -> None:
    @in_loop
    def check() -> None:
        acceptor, connector = pair()
        acceptor.connection.close("enough")
        acceptor.connection.close("again")
        acceptor.connection.send(wire.Ping(id=1))
        acceptor.feed(pack(wire.Ping(id=1)))
        assert (acceptor.reason, acceptor.heard) == ("enough", [])
        flow(acceptor, connector)
        assert connector.heard == []

    check()


# ---------------------------------------------------------------------- back-pressure and requests


def test_all_senders_wait_until_the_full_send_buffer_has_room() -> None:
    async def check() -> None:
        acceptor, _ = pair()
        connection = acceptor.connection
        await connection.drained()
        connection.pause_writing()
        waiters = [asyncio.ensure_future(connection.drained()) for _ in range(3)]
        await asyncio.sleep(0)
        assert not connection.writable
        assert not any(waiter.done() for waiter in waiters)
        waiters[0].cancel()
        connection.resume_writing()
        await asyncio.gather(*waiters[1:])
        connection.pause_writing()
        last = asyncio.ensure_future(connection.drained())
        await asyncio.sleep(0)
        connection.connection_lost(None)
        await last

    run(check())


def test_reading_can_be_paused_and_resumed() -> None:
    @in_loop
    def check() -> None:
        acceptor, _ = pair()
        acceptor.connection.pause_reading()
        acceptor.connection.pause_reading()
        assert not acceptor.pipe.reading
        acceptor.connection.resume_reading()
        assert acceptor.pipe.reading

    check()


def test_refused_request_leaves_no_reference_cycle() -> None:
    class Question(list[str]):
        """A list that supports weak references."""

    async def check() -> None:
        (acceptor, connector), question = pair(), Question(["s"])
        asking = asyncio.ensure_future(connector.connection.request(wire.Heads(question)))
        await asyncio.sleep(0)
        acceptor.connection.refuse(1, Code.UNAVAILABLE, "ask again")
        flow(acceptor, connector)
        await asyncio.sleep(0)
        assert isinstance(asking.exception(), Refused)
        is_kept = weakref.ref(question)
        del asking, question
        assert is_kept() is None

    gc.disable()
    try:
        run(check())
    finally:
        gc.enable()


def test_first_request_is_written_at_once_and_concurrent_later_requests_are_batched() -> None:
    """Their responses are batched too."""

    async def check() -> None:
        acceptor = End({}, on_message=lambda one: one.reply(number := acceptor.heard[-1].id, [number]))
        connector = End(None)
        flow(acceptor, connector)
        acceptor.pipe.writes = connector.pipe.writes = 0
        asked = [asyncio.ensure_future(connector.connection.request(wire.Ping())) for _ in range(10)]
        await asyncio.sleep(0)
        assert connector.pipe.written == pack(wire.Ping(id=1))
        await asyncio.sleep(0)
        flow(acceptor, connector)
        assert await asyncio.gather(*asked) == [[number] for number in range(1, 11)]
        assert (connector.pipe.writes, acceptor.pipe.writes) == (2, 1)

    run(check())


@pytest.mark.parametrize("finished", [1, 9, 10])
def test_responses_that_one_event_completes_share_a_write_and_wait_for_no_other_response(finished: int) -> None:
    async def check() -> None:
        done, later = asyncio.Event(), asyncio.Event()

        def serve(connection):
            request = acceptor.heard[-1].id
            respond_later(connection, request, (done if request <= finished else later).wait)

        acceptor, connector = End({}, on_message=serve), End(None)
        flow(acceptor, connector)
        asked = [connector.connection.start_request(wire.Status()) for _ in range(10)]
        await asyncio.sleep(0)
        flow(acceptor, connector)
        await asyncio.sleep(0)
        acceptor.pipe.writes = 0
        for event, answered, writes in (done, finished, 1), (later, 10, 1 + (finished < 10)):
            event.set()
            await asyncio.sleep(0.001)
            flow(acceptor, connector)
            assert (sum(one.done() for one in asked), acceptor.pipe.writes) == (answered, writes)

    run(check())


@pytest.mark.parametrize("ending", ["send", "close", "many"])
def test_sending_closing_or_reaching_the_size_limit_flushes_batched_requests_in_order(ending: str) -> None:
    async def check() -> None:
        _, connector = pair()
        body = b"x" * (40 * KIB if ending == "many" else 1)
        asked = [asyncio.ensure_future(connector.connection.request(carrying(body))) for _ in range(3)]
        await asyncio.sleep(0)
        wanted = b"".join(pack(carrying(body, number)) for number in (1, 2, 3))
        if ending == "send":
            connector.connection.send(wire.Unsubscribe(1))
            wanted += pack(wire.Unsubscribe(1))
        elif ending == "close":
            connector.connection.close()
        assert connector.pipe.written == wanted
        connector.connection.close()
        await asyncio.gather(*asked, return_exceptions=True)

    run(check())


def test_responses_are_matched_to_requests_in_any_order() -> None:
    async def check() -> None:
        acceptor, connector = pair()
        first = asyncio.ensure_future(connector.connection.request(wire.Heads(["s"])))
        second = asyncio.ensure_future(connector.connection.request(wire.Ping()))
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # the second request is sent at the end of the loop iteration
        flow(acceptor, connector)
        assert acceptor.heard == [wire.Heads(["s"], id=1), wire.Ping(id=2)]
        acceptor.connection.reply(2, ["pong"])
        acceptor.connection.refuse(1, Code.NOT_HERE, "ask WHERE")
        acceptor.connection.reply(77, "nobody asked")
        flow(acceptor, connector)
        assert await second == ["pong"]
        with pytest.raises(Refused) as refused:
            await first
        assert (refused.value.code, refused.value.text) == (Code.NOT_HERE, "ask WHERE")
        assert connector.reason is None

    run(check())


@pytest.mark.guarantee("G8")
def test_lost_connection_fails_its_requests() -> None:
    async def check() -> None:
        _, connector = pair()
        waiting = asyncio.ensure_future(connector.connection.request(wire.Ping()))
        await asyncio.sleep(0)
        connector.connection.connection_lost(OSError("reset"))
        with pytest.raises(Unavailable, match="lost: reset"):
            await waiting
        with pytest.raises(Unavailable, match="is closed"):
            await connector.connection.request(wire.Ping())

    run(check())


@pytest.mark.guarantee("G8")
def test_request_without_a_response_times_out_and_a_late_response_is_ignored() -> None:
    async def check() -> None:
        acceptor, connector = End({}, limits=IMPATIENT), End(None, limits=IMPATIENT)
        flow(acceptor, connector)
        with pytest.raises(Unavailable, match="did not answer PING in time"):
            await connector.connection.request(wire.Ping())
        flow(acceptor, connector)
        acceptor.connection.reply(1, "late")
        flow(acceptor, connector)
        assert connector.reason is None

    run(check())


# ---------------------------------------------------------------------- over sockets


@asynccontextmanager
async def server(limits: Limits = DEFAULT_LIMITS) -> AsyncIterator[tuple[Server, list[Any], list[str]]]:
    """Yield a listening server, its received messages, and the close reasons of its connections."""
    heard: list[Any] = []
    ended: list[str] = []
    one = Server(
        TOKEN, {"name": "x"}, lambda c, m: heard.append((c, m)), lambda _: None, lambda _, reason: ended.append(reason), limits
    )
    await one.listen("127.0.0.1:0")
    try:
        yield one, heard, ended
    finally:
        await one.close()


async def dial(address: str, token: str = TOKEN, limits: Limits = DEFAULT_LIMITS, ended: list[str] | None = None) -> Connection:
    lost = ended if ended is not None else []
    return await connect(
        address, token, on_message=lambda *_: None, on_closed=lambda _, reason: lost.append(reason), limits=limits
    )


def test_client_and_server_connect_over_a_socket() -> None:
    async def check() -> None:
        async with server() as (one, heard, ended):
            connection = await dial(one.address)
            assert connection.peer_info == {"name": "x"}
            assert connection.peer == one.address
            connection.send(wire.Ping(id=5))
            await until(lambda: heard)
            assert heard[0][1] == wire.Ping(id=5)
            assert heard[0][0] in one.connections
            connection.close("bye")
            await until(lambda: ended)
            assert "bye" in ended[0]
            assert not one.connections

    run(check())


def test_server_keeps_serving_after_refusing_a_wrong_token_over_a_socket() -> None:
    async def check() -> None:
        async with server() as (one, _, ended):
            with pytest.raises(NotAuthorized, match="token"):
                await dial(one.address, "wrong")
            connection = await dial(one.address)
            assert not connection.closed
            assert ended == []
            connection.close()

    run(check())


def test_connecting_to_an_address_without_a_listener_raises_unavailable() -> None:
    async def check() -> None:
        async with server() as (one, _, _ended):
            address = one.address
        with pytest.raises(Unavailable, match="cannot reach"):
            await dial(address)

    run(check())


def test_unfinished_handshake_times_out_on_both_sides() -> None:
    async def check() -> None:
        async with server(IMPATIENT) as (one, heard, _):
            reader, writer = await asyncio.open_connection(*split_address(one.address))
            received = await reader.read()
            assert b"the handshake took too long" in received
            writer.close()
            assert heard == []
        writers = []  # A stream closes when its writer is collected.
        silent = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0)
        with pytest.raises(Unavailable, match="did not finish the handshake"):
            await dial(join_address("127.0.0.1", silent.sockets[0].getsockname()[1]), limits=IMPATIENT)
        silent.close()

    run(check())


def test_connection_above_the_limit_is_rejected_with_a_reason() -> None:
    async def check() -> None:
        async with server(tuned(connections_max=1)) as (one, _, _ended):
            first = await dial(one.address)
            with pytest.raises(Unavailable, match="over 1 connections here"):
                await dial(one.address)
            assert not first.closed
            first.close()

    run(check())


def test_peer_that_stops_reading_applies_back_pressure_to_the_sending_side() -> None:
    async def check() -> None:
        async with server() as (one, heard, _):
            connection = await dial(one.address)
            connection.send(wire.Ping(id=0))
            await until(lambda: heard)
            peer = heard[0][0]
            peer.pause_reading()
            block = pack(wire.Answer(0, b"x" * (1 << 20)))
            sent = 0
            while connection.writable:
                connection.send_packed(block)
                sent += 1
                await asyncio.sleep(0)
            assert sent < 64
            peer.resume_reading()
            await connection.drained()
            await until(lambda: len(heard) == sent + 1)
            connection.close()

    run(check())


def test_malformed_wire_frame_over_a_socket_closes_only_that_connection() -> None:
    async def check() -> None:
        async with server() as (one, heard, ended):
            good, lost = await dial(one.address), []
            bad = await dial(one.address, ended=lost)
            bad.send_packed(raw_frame(b"\x91\x02", crc=1))
            await until(lambda: lost)
            assert "fails its CRC" in lost[0]
            assert ended == ["a frame fails its CRC"]
            good.send(wire.Ping(id=1))
            await until(lambda: heard)
            good.close()

    run(check())


@pytest.mark.parametrize("address", ["", "host", "host:", ":1", "host:port", "host:65536", "host:-1"])
def test_error_for_an_invalid_address_shows_the_expected_format(address: str) -> None:
    with pytest.raises(Unavailable, match="HOST:PORT"):
        split_address(address)


@pytest.mark.parametrize("address", ["127.0.0.1:80", "[::1]:65535", "name.example:1"])
def test_splitting_and_joining_an_address_are_inverse_operations(address: str) -> None:
    assert join_address(*split_address(address)) == address


def test_a_silent_address_does_not_hide_the_other_addresses_of_a_name() -> None:
    async def work() -> None:
        server = Server(TOKEN, {"name": "live"}, lambda *_: None, lambda _: None, lambda *_: None, DEFAULT_LIMITS)
        await server.listen("127.0.0.1:0")
        port = split_address(server.address)[1]

        async def resolve(*_: Any, **__: Any) -> list[Any]:
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{k}", port)) for k in (2, 3, 1)]

        asyncio.get_running_loop().getaddrinfo = resolve
        # A listener whose backlog is full ignores further connections, like a machine without power.
        with socket.create_server(("127.0.0.2", port), backlog=0), socket.create_connection(("127.0.0.2", port)):
            connection = await connect(f"pods:{port}", TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)
        assert (connection.peer_info["name"], connection.peer) == ("live", f"pods:{port}")
        connection.close()
        await server.close()
        with pytest.raises(Unavailable, match=f"cannot reach pods:{port}"):
            await connect(f"pods:{port}", TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)

    run(work())
