"""`GET /v1/sync`, tested on a whole system in one event loop."""

import asyncio
import base64
import contextlib
import hashlib
import json
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from sizes import sizes
from sync_events import SyncView
from trilogue import wire
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import CATALOGUE
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation
from trilogue.client import DEFAULT_LIMITS, Prefix
from trilogue.client.client import parts_of
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running import locate
from trilogue.commits.commit import pack
from unread import numbers_of


def bearer(member: str, **rights: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {token_of(member, **rights)}"}


class Stream(SyncView):
    def __init__(self, request: AsgiRequest) -> None:
        super().__init__()
        self.request = request

    async def until(self, is_done: Callable[[], object]) -> Stream:
        for _ in range(3_000):
            data, self.request.body = self.request.body, b""
            self.feed(data)
            if is_done():
                return self
            await asyncio.sleep(0.01)
        raise AssertionError(self.events[-5:])

    async def shows(self, field: str, **values: Any) -> None:
        await self.until(lambda: self.field(field) == values)


class Chat:
    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway

    def request(self, member: str, method: str, path: str, value: Any = b"", **rights: Any) -> AsgiRequest:
        return AsgiRequest(self.gateway, method, path, value, **bearer(member, **rights))

    async def do(self, member: str, method: str, path: str, value: Any = b"") -> AsgiRequest:
        response = await self.request(member, method, path, value, trim=["*"], requests_per_s=10**6)
        assert response.status < 300, response.body
        return response

    async def say(self, member: str, room: str, text: str = "hi") -> None:
        await self.do(member, "PUT", f"stream/{room}")
        await self.do(member, "POST", f"stream/{room}", {"text": text})

    async def read(self, member: str, **positions: int | None) -> None:
        await self.do(member, "POST", "read", positions)

    async def open(self, member: str, **rights: Any) -> Stream:
        stream = Stream(self.request(member, "GET", "sync", **rights))
        return await stream.until(lambda: stream.is_ready)


@contextlib.asynccontextmanager
async def chatting(system: System, **options: Any) -> AsyncIterator[Chat]:
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE], **options)
    await gateway.open()
    yield Chat(gateway)
    await gateway.close()


async def total(system: System, name: str) -> int:
    return sum([(await locate.ask(address, TOKEN, wire.Status()))[name] for address in system.known.addresses])


@in_system
async def test_the_stream_opens_with_the_readable_rooms_newest_first(system: System) -> None:
    async with chatting(system) as chat:
        for member, room in ("bob", "r1"), ("bob", "r2"), ("ann", "r2"), ("bob", "r3"), ("bob", "r1"), ("bob", "secret"):
            await chat.say(member, room, f"in {room}")
            await asyncio.sleep(0.01)
        await chat.read("ann", r1=1, r2=0, r4=0, secret=0)
        stream = await chat.open("ann", read=["r*"], write=["r2"])
        assert [name for name, _ in stream.events] == ["hello", "rooms", "ready"]
        assert stream.request.headers["x-accel-buffering"] == "no"
        assert stream.of("hello")[0]["member"] == "ann"
        [last] = (await chat.do("ann", "GET", "stream/r1?view=messages&offset=0000000000000001")).json
        numbers = {"first_seq": 1, "last_seq": 2, "revision": 1, "life": 0, "position": 1, "unread": 1}
        assert stream.rows["r1"] == {"session": "r1", **numbers, "write": False, "last": last}
        assert [*stream.field("unread").items()] == [("r1", 1), ("r2", 1), ("r4", 0)]
        assert (stream.rows["r2"]["write"], stream.rows["r4"]["last"]) == (True, None)
        assert numbers_of((await chat.do("ann", "GET", "unread-counts")).json)["r2"] == 1
        assert (await chat.request("ann", "GET", "sync?offset=-1")).status == 400


@in_system
async def test_own_messages_never_count_on_any_device_or_gateway(system: System) -> None:
    async with chatting(system) as one, chatting(system) as other:
        await one.read("alice", r=0)
        phone, laptop = await one.open("alice"), await other.open("alice")
        await one.say("bob", "r")
        await other.say("alice", "r")
        await system.client.send("r", b'{"text":\n"from Python, as alice"}')
        await one.say("bob", "r")
        for stream in phone, laptop, await one.open("alice"):
            await stream.shows("last_seq", r=4)
            assert stream.field("unread") == {"r": 2}
        await one.read("alice", r=2)
        await laptop.shows("position", r=2)
        assert laptop.of("read") == [{"session": "r", "position": 2, "unread": 1}]
    async with chatting(system) as restarted:
        assert (await restarted.open("alice")).field("unread") == {"r": 1}


@in_system
async def test_edits_trims_and_deletions_change_the_preview_and_the_count(system: System) -> None:
    async with chatting(system) as chat:
        for _ in range(4):
            await chat.say("bob", "r")
        await chat.read("ann", r=0)
        stream = await chat.open("ann")
        await chat.do("bob", "PUT", "message/r/2", {"text": "better"})
        await stream.shows("revision", r=2)
        edit = {"seq": 2, "edit": "replaced", "values": [{"text": "better"}]}
        assert stream.events[-1] == ("edits", {"session": "r", "since": 1, "revision": 2, "edits": [edit]})
        await chat.do("bob", "DELETE", "message/r/3")
        await stream.shows("unread", r=3)
        await chat.do("bob", "DELETE", "message/r/4")
        await stream.shows("unread", r=2)
        assert stream.rows["r"]["last"]["values"] == []
        await system.client.trim("r", before=2)
        assert (await chat.open("ann")).field("first_seq") == {"r": 2}
        await system.client.trim("r", before=5)
        await stream.shows("last", r=None)
        await chat.say("bob", "r")
        await chat.do("bob", "DELETE", "stream/r")
        await stream.shows("deleted", r=True)
        await system.client.send("r", b'"again"')
        await stream.shows("deleted", r=None)
        assert [stream.rows["r"][name] for name in ("life", "first_seq", "last_seq", "unread")] == [1, 6, 6, 1]
        await AsgiRequest(chat.gateway, "POST", "stream/r", stream_closed="true", **bearer("bob", trim=["*"]))
        await stream.shows("closed", r=True)


@in_system
async def test_joins_and_removals_follow_grants_and_positions(system: System) -> None:
    async with chatting(system) as chat:
        await system.client.grant("ann", "*", write=False)
        await chat.say("bob", "team")
        stream = await chat.open("ann", read=["open"], write=[], grants=True)
        await system.client.grant("ann", "team", write=False)
        await chat.read("ann", open=0, team=1)
        await stream.shows("position", **{"*": 0}, team=1, open=0)
        await system.client.grant("ann", "team")
        await stream.shows("write", **{"*": False}, team=True, open=False)
        await chat.do("bob", "POST", "signal/team", {"typing": True})
        await stream.until(lambda: stream.of("signal") == [{"session": "team", "sender": "bob", "value": {"typing": True}}])
        await system.client.revoke("ann", "team")
        await chat.read("ann", open=None)
        await stream.shows("write", **{"*": False})
        await chat.say("bob", "team", "after her removal")
        await chat.do("bob", "POST", "signal/team", {"typing": False})
        await chat.say("bob", "*")
        await stream.shows("last_seq", **{"*": 1})
        assert stream.seqs("team") == []


@in_system
async def test_a_count_far_behind_is_marked_as_a_lower_bound(system: System) -> None:
    async with chatting(system) as chat:
        await asyncio.gather(*(system.client.send("long", b"1") for _ in range(1_200)))
        await asyncio.gather(*(system.client.send("large", b"x" * 300_000) for _ in range(30)))
        await chat.read("ann", long=0, large=0)
        stream = await chat.open("ann")
        assert stream.field("unread_capped") == {"long": True, "large": None}
        assert stream.field("unread") == {"long": 1_000, "large": 30}
        await chat.read("ann", long=200, large=25)
        await stream.shows("unread_capped", long=None, large=None)
        assert stream.field("unread") == {"long": 1_000, "large": 5}


@pytest.mark.part("web")
@in_system
async def test_long_messages_are_shortened_in_rows_and_very_long_ones_come_only_as_rows(system: System) -> None:
    async with chatting(system) as chat:
        await chat.say("bob", "r", "é" * 5_000)
        await chat.read("ann", r=0)
        stream = await chat.open("ann")
        assert stream.rows["r"]["last"]["values"] == [{"text": "é" * 200}]
        await chat.say("bob", "r", "x" * 1_000_000)
        await stream.shows("unread", r=2)
        assert (stream.seqs("r"), stream.rows["r"]["last"]["shortened"]) == ([], True)
        for body in b"[" * 5_000, b"1e999," * 500 + b"1", b"\xff\n\nevent: ready" * 200, b"[" * 600 + b"]" * 600:
            await system.client.send("r", body)
            assert b"Infinity" not in json.dumps((await chat.open("ann")).rows).encode()


@pytest.mark.part("web")
@in_system
async def test_a_slow_reader_holds_little_and_gets_a_row_for_each_room(system: System) -> None:
    async with chatting(system) as chat:
        await chat.read("ann", busy=0, quiet=0)
        slow, fast = await chat.open("ann"), await chat.open("ann")
        slow.request.has_room.clear()
        for _ in range(100):
            await system.client.send("busy", b"x" * 20_000)
        await system.client.send("quiet", b"1")
        await fast.shows("unread", busy=100, quiet=1)
        assert fast.seqs("busy") == [*range(1, 101)]
        slow.request.has_room.set()
        await slow.shows("unread", busy=100, quiet=1)
        assert len(slow.seqs("busy")) < 20


@pytest.mark.part("web")
@in_system
async def test_keep_alives_continue_while_idle_or_rate_limited_until_the_token_expires(system: System) -> None:
    async with chatting(system) as chat:
        await chat.read("ann", r=0)
        stream = await chat.open("ann", bytes_per_s=1_000, valid_s=60)
        for text in "", "x" * 30_000, "", "", "":
            await chat.say("bob", "r", text) if text else None
            for _ in range(2):
                await stream.until(lambda: True)
                await asyncio.sleep(5)
                assert stream.request.body
        await stream.request
        assert (await chat.request("ann", "GET", "/healthz")).json["readers"] == 0


@pytest.mark.part("web")
@in_system
async def test_many_rooms_open_in_order_beyond_the_limit_of_one_connection(system: System) -> None:
    names = [f"r{k}" for k in range(330)]
    limits = replace(DEFAULT_LIMITS, subscriptions_per_connection_max=80, subscribe_sessions_max=40)
    async with chatting(system, limits=limits) as chat:
        for name in names:
            await asyncio.gather(*(system.client.send(name, b"1") for _ in range(3)))
            await asyncio.sleep(0.002)
        await chat.read("ann", **dict.fromkeys(names, 0))
        stream = await chat.open("ann")
        assert [*stream.field("unread").items()] == [(name, 3) for name in reversed(names)]
        assert len(stream.of("rooms")) == 4
        for name in names:
            await chat.do("bob", "POST", f"signal/{name}", 1) if name.endswith("00") else None
            await system.client.send(name, b"2")
        await stream.shows("unread", **dict.fromkeys(names, 4))
        assert len(stream.of("signal")) == 3
        await chat.read("ann", **dict.fromkeys(names[10:]))
        await asyncio.sleep(40)
        assert await total(system, "subscriptions") <= 22
        await system.client.send("r0", b"3")
        await stream.until(lambda: stream.seqs("r0") == [4, 5])
        await stream.request.leave()
        await asyncio.sleep(40)
        assert await total(system, "subscriptions") == 0


@pytest.mark.bounds(member_rooms_max=3)
@in_system
async def test_a_member_with_too_many_rooms_is_told_so(system: System) -> None:
    async with chatting(system) as chat:
        await chat.read("ann", a=0, b=0)
        first, second = await chat.open("ann"), Stream(await chat.request("ann", "GET", "sync"))
        await second.until(lambda: second.of("problem"))
        assert (second.of("problem")[0]["status"], second.is_ready) == (429, False)
        await first.request.leave()
        assert len((await chat.open("ann")).rows) == 2


async def expected_rows(system: System, member: str, positions: dict[str, int]) -> dict[str, Any]:
    rows = {}
    for room, position in positions.items():
        messages = await system.client.history(room, last=10_000)
        unread = sum(one.seq > position and one.sender != member and one.edit != "erased" for one in messages)
        last = json.loads(b"[%b]" % messages[-1].body) if messages else None
        rows[room] = (await system.client.heads([room]))[room], len(messages), position, unread, last
    return rows


def shown_rows(stream: Stream) -> dict[str, Any]:
    return {
        room: (
            row["last_seq"],
            row["last_seq"] + 1 - row["first_seq"],
            row["position"],
            row["unread"],
            row["last"] and row["last"]["values"],
        )
        for room, row in stream.rows.items()
    }


async def act(system: System, chat: Chat, chance: random.Random, member: str, positions: dict, read: dict) -> None:
    """`positions` has the joined rooms, and `read` also the left ones, because a leave makes nothing unread."""
    room = chance.choice("abc")
    head = (await system.client.heads([room]))[room]
    seq, kind = chance.randint(max(head - 6, 0), head), chance.random()
    if kind < 0.5:
        await system.client.send(room, b"%d" % head) if member == "alice" else None
        await chat.request(member, "PUT", f"stream/{room}")
        await chat.request(member, "POST", f"stream/{room}", head)
    elif kind < 0.7:
        await chat.read(member, **{room: seq})
        positions[room] = read[room] = max(seq, read.get(room, 0))
    elif kind < 0.73:
        await chat.read(member, **{room: None})
        positions.pop(room, None)
    elif kind < 0.93:
        await chat.request(member, chance.choice(["PUT", "DELETE"]), f"message/{room}/{seq}", -1, trim=["*"])
    elif kind < 0.95:
        await system.client.trim(room, before=max(seq - 5, 1))
    elif kind < 0.96:
        await chat.request(member, "DELETE", f"stream/{room}", trim=["*"])
    else:  # As in a takeover.
        links = parts_of(chat.gateway._client).links
        links.link_of(room).leave(links.link_of(room).connection, "a test")


@pytest.mark.part("web")
@sizes("seeds", ci=2, long=30)
def test_random_changes_lost_connections_and_a_division_leave_each_stream_equal_to_the_log(
    seeds: int, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in range(seeds):
        in_system(check_random_run)(tmp_path_factory.mktemp("sync"), monkeypatch, seed=seed)


async def check_random_run(system: System, seed: int) -> None:
    streams: list[tuple[str, Stream]] = []
    positions: dict[str, dict[str, int]] = {"alice": {}, "bob": {}, "cy": {}}
    read = {member: {} for member in positions}

    async def live(member: str, one: Chat, other: Chat) -> None:
        chance = random.Random(f"{seed} {member}")
        for step in range(60):
            if step % 20 == 0:
                streams.append((member, Stream(one.request(member, "GET", "sync"))))
            await act(system, chance.choice([one, other]), chance, member, positions[member], read[member])

    async with chatting(system) as one, chatting(system) as other:
        for partitions in 0, 4, 0:
            if partitions:
                await system.divide(partitions)
                continue
            await asyncio.gather(live("alice", one, other), live("bob", one, other), live("cy", other, one))
            await asyncio.sleep(10)
            for member, stream in streams:
                await stream.until(lambda: True)
                assert shown_rows(stream) == await expected_rows(system, member, positions[member]), seed


@in_system
async def test_a_poll_lists_the_newest_room_first(system: System) -> None:
    names = [f"r{k}" for k in (3, 1, 4, 5, 9, 2, 6, 8, 7)]
    async with chatting(system) as chat:
        for name in names:
            await chat.say("bob", name)
            await asyncio.sleep(1)
        await chat.read("ann", **dict.fromkeys(names, 0))
        [_, rooms, *_] = (await chat.do("ann", "GET", "sync?cursor=")).body.split(b"\n\n")
    assert [row["session"] for row in json.loads(rooms.partition(b"data:")[2])] == names[::-1]


@pytest.mark.part("web")
@in_system
async def test_a_poll_returns_changed_rows_at_once_and_otherwise_the_next_events(system: System) -> None:
    async def poll(chat, cursor):
        blocks = [
            block.splitlines() for block in (await chat.do("ann", "GET", f"sync?cursor={cursor}")).body.split(b"\n\n")[:-1]
        ]
        return [name[7:].decode() for name, _ in blocks[1:-1]], json.loads(blocks[-1][1][5:])["cursor"]

    async with chatting(system) as chat, chatting(system) as other:
        await chat.say("bob", "r1")
        await chat.read("ann", r1=0)
        names, cursor = await poll(chat, "")
        assert names == ["rooms", "ready"]
        began_s = asyncio.get_running_loop().time()
        assert await poll(other, cursor) == ([], cursor)
        assert 9 < asyncio.get_running_loop().time() - began_s < 12
        waiting = asyncio.create_task(poll(chat, cursor))
        await asyncio.sleep(1)
        await chat.say("bob", "r1")
        names, newer = await asyncio.wait_for(waiting, 1)
        assert names == ["messages"]
        assert await poll(other, cursor) == (["rooms", "ready"], newer)


@pytest.mark.part("web")
@in_system
async def test_a_revoked_member_gets_no_queued_event_or_signal(system: System) -> None:
    async with chatting(system) as chat:
        await chat.say("bob", "board")
        await system.client.grant("ann", "board")
        stream = await chat.open("ann", read=[], write=[], grants=True, bytes_per_s=4_000)
        await chat.say("bob", "board", "x" * 90_000)
        await stream.until(lambda: stream.seqs("board"))
        await chat.say("bob", "board", "secret")
        await chat.do("bob", "POST", "signal/board", 1)
        await system.client.revoke("ann", "board")
        await stream.until(lambda: stream.of("removed"))
        assert (stream.seqs("board"), stream.of("signal")) == ([2], [])


@in_system
async def test_what_a_device_has_queued_counts_by_its_time_also_after_a_compaction(system: System) -> None:
    async with chatting(system, limits=replace(DEFAULT_LIMITS, positions_messages_max=4)) as chat:

        async def queued(**fields):
            return (await chat.do("ann", "POST", "read", {"r1": fields})).json["r1"]

        for _ in range(3):
            await chat.say("bob", "r1")
        before = int((await chat.do("ann", "GET", "me")).headers["trilogue-time"]) - 1
        assert await queued(seq=1, read_at=before, joined_at=before) == 1
        after = int((await chat.do("ann", "POST", "read", {"r1": None})).headers["trilogue-time"])
        for k in range(10):
            await chat.read("ann", **{f"other{k}": 0})
        assert await queued(seq=3, read_at=before, joined_at=before) is None
        assert await queued(seq=2, read_at=after) is None
        assert "r1" not in numbers_of(await system.client.unread_counts("ann", read=[Prefix("")]))
        assert await queued(seq=0, joined_at=after) == 2
        assert (numbers_of(await system.client.unread_counts("ann", read=[Prefix("")])))["r1"] == 1


@pytest.mark.parametrize("body", [b"\x00\xff\xfe\x80A", b"\x00\x01\x02", b" \n"])
@in_system
async def test_bytes_in_a_session_without_a_type_arrive_intact(system: System, body: bytes) -> None:
    async with chatting(system) as chat:
        await system.client.send("voice", body)
        await chat.read("ann", voice=0)
        assert base64.b64decode((await chat.open("ann")).rows["voice"]["last"]["base64"]) == body


def summary_of(system: str, rows: list[dict[str, Any]], count: int) -> str:
    """Follow the reference."""

    def hash_of(text: str) -> int:
        return int(hashlib.sha256(text.encode()).hexdigest()[:8], 16)

    fields = "first_seq last_seq revision life position unread unread_capped closed deleted actor write"
    buckets = [0] * count
    for row in rows:
        number = hash_of("".join(f"{int(row.get(field, 0))} " for field in fields.split()) + row["session"])
        buckets[hash_of(row["session"]) * count // 2**32] ^= number * 2**32 + hash_of(str(number))
    return f"{system}.{base64.b64encode(b''.join(bucket.to_bytes(8) for bucket in buckets)).decode()}"


@in_system
async def test_a_summary_spares_the_unchanged_rows_on_any_gateway(system: System) -> None:
    async def resume(summary: str, query: str = "") -> Stream:
        stream = Stream(AsgiRequest(other.gateway, "GET", f"sync{query}", trilogue_rooms=summary, **bearer("ann")))
        return await stream.until(lambda: stream.is_ready or stream.of("polled"))

    async with chatting(system) as chat, chatting(system) as other:
        await chat.say("bob", "a")
        await chat.read("ann", a=0, b=0, c=0)
        first = await chat.open("ann")
        name = first.of("hello")[0]["system"]
        stored = summary_of(name, [*first.rows.values()], 1)
        assert (await resume(stored)).events[1:] == [("ready", {"resumed": True})]
        restored = await resume(summary_of("another", [*first.rows.values()], 1))
        assert (restored.rows, restored.of("ready")) == (first.rows, [{}])
        assert (await resume("none", "?cursor=outdated")).events[1:] == [("polled", {"cursor": ""})]
        await system.client.trim("a", before=2)
        assert (await resume(stored)).field("first_seq") == {"a": 2}
        await chat.read("ann", b=None)
        both = await resume(stored, "?cursor=")
        assert ({*both.rows}, both.of("outdated")) == ({"a", "c"}, [[{"bucket": 0}]])
        for bad in "", "none.", f"{name}.AAAA", f"{name}.\u00fc", summary_of(name, [], 513):
            assert (await AsgiRequest(chat.gateway, "GET", "sync", trilogue_rooms=bad, **bearer("ann"))).status == 400


@pytest.mark.part("web")
@in_system
async def test_a_back_end_gets_the_counts_that_a_device_shows(system: System) -> None:
    client, rights = system.client, {"read": ["open*"], "grants": True}
    async with chatting(system) as chat:
        for room in "granted", "open", "open-trimmed", "open-deleted", "revoked", "Tea/1":
            for member in "bob", "ann", "bob", "bob":
                await chat.say(member, room)
        for _ in range(1_010):
            client.post("long", b"{}", sender="bob")
        await client.flush()
        await parts_of(client).mutations.once(Mutation(CATALOGUE, APPEND, body=pack({"Tea": ["app", b""]})), "worker")
        await parts_of(client).grants.change("ann", dict.fromkeys(["granted", "long", "empty", "Tea/1"], "read"))
        await chat.read("ann", **{"open": 1, "open-trimmed": 0, "open-deleted": 0, "revoked": 0})
        await chat.do("bob", "DELETE", "message/granted/3")
        await chat.do("bob", "DELETE", "stream/open-deleted")
        await client.trim("open-trimmed", before=4)
        counts = {"granted": 2, "long": 1_000, "empty": 0, "open": 2, "open-trimmed": 1, "open-deleted": 0}
        assert (await chat.open("ann", **rights)).field("unread") == counts | {"Tea/1": 0}
        flagged = {room: (count, room == "long") for room, count in counts.items()}
        assert await client.unread_counts("ann", read=[Prefix("open")]) == flagged
        over_http = (await chat.request("ann", "GET", "unread-counts", **rights)).json
        assert {room: (one["unread"], one["unread_capped"]) for room, one in over_http.items()} == flagged
        for room, one in ("granted", {"granted": 2}), ("Tea/1", {"Tea/1": 3}), ("revoked", {}):
            assert numbers_of(await client.unread_counts("ann", read=[], session=room)) == one
            shown = numbers_of((await chat.request("ann", "GET", f"unread-counts?session={room}", **rights)).json)
            assert shown == ({} if room == "Tea/1" else one)  # A grant does not show an actor's calls.
        for query in "session=", "session=a&session=b", "member=bob":
            assert (await chat.request("ann", "GET", f"unread-counts?{query}")).status == 400
        with pytest.raises(UsageError, match="Prefix"):
            await client.unread_counts("ann", read="open*")


@pytest.mark.part("web")
@in_system
async def test_leaving_makes_nothing_unread_also_after_a_compaction(system: System) -> None:
    client, names = system.client, ["granted", "python", "plain", "queued"]
    async with chatting(system, limits=replace(DEFAULT_LIMITS, positions_messages_max=4)) as chat:
        await client.grant("ann", "granted")
        for room in names * 3:
            await chat.say("bob", room)
        await chat.read("ann", **dict.fromkeys(names, 2))
        stream = await chat.open("ann", grants=True)
        await client.read("python", None, member="ann")
        await chat.read("ann", granted=None, plain=None, queued=None)
        await stream.shows("unread", granted=1)
        for _ in range(10):
            await chat.read("ann", other=None)
        assert await client.unread_counts("ann", read=[Prefix("")]) == {"granted": (1, False)}
        await client.read("python", 0, member="ann")
        await chat.do("ann", "POST", "read", {"plain": 0, "queued": {"seq": 0, "joined_at": 2**50}})
        await stream.shows("unread", **dict.fromkeys(names, 1))
        assert numbers_of(await client.unread_counts("ann", read=[Prefix("")])) == dict.fromkeys(names, 1)
        assert stream.of("read") == []
        await client.forget("~read/ann")
        await stream.shows("unread", granted=3)


async def counts_of(chat: Chat, system: System, member: str) -> dict[str, tuple[int, bool]]:
    """Return (count, whether it is a lower bound) for each room, after checking that all ways to ask agree."""
    found = await system.client.unread_counts(member, read=[Prefix("")])
    over_http = (await chat.do(member, "GET", "unread-counts")).json
    assert over_http == {room: {"unread": one.unread, "unread_capped": one.unread_capped} for room, one in found.items()}
    assert [*map(bool, found.values())] == [one != (0, False) for one in found.values()]
    return {room: tuple(one) for room, one in found.items()}


@pytest.mark.part("web")
@pytest.mark.parametrize("seed", range(3))
@in_system
async def test_back_ends_and_devices_count_as_a_model_does_with_any_sizes_and_receipts(system: System, seed: int) -> None:
    rng, client = random.Random(seed), system.client
    unread: dict[str, dict[int, tuple[str, bool]]] = {"tea": {}, "tea/seen": {}}  # seq -> (sender, is a receipt)
    heads = dict.fromkeys(unread, 0)

    def body_for(room: str, size: int) -> tuple[bytes, bool]:
        if rng.random() < 0.4:
            return rng.choice([b'{"seen":7}', b'{"seen": 12}']), room == "tea/seen"
        return rng.choice([b'{"seen":7,"text":"%b"}', b'"%b"']) % (b"x" * size), False

    async def act(room: str, left: dict[int, tuple[str, bool]]) -> None:
        action = rng.choice(["picture", "burst", "erase", "replace"] * 4 + ["read", "trim"]) if left else "burst"
        sender, seq = rng.choice(["ann", "bob", "bob"]), rng.choice([*left] or [0])
        if action in ("picture", "burst"):
            for size in [rng.choice([100_000, 300_000])] if action == "picture" else rng.choices([1, 5_000], k=40):
                body, is_receipt = body_for(room, size)
                client.post(room, body, sender=sender)
                heads[room] += 1
                left[heads[room]] = sender, is_receipt
            await client.flush()
        elif action == "replace":
            body, is_receipt = body_for(room, rng.choice([1, 200_000]))
            await client.replace(room, seq, body)
            left[seq] = left[seq][0], is_receipt
        elif action == "erase":
            await client.erase(room, seq)
            del left[seq]
        else:
            await (client.read(room, seq, member="ann") if action == "read" else client.trim(room, before=seq + 1))
            unread[room] = {later: one for later, one in left.items() if later > seq}

    async with chatting(system) as chat:
        await chat.read("ann", **dict.fromkeys(unread, 0))
        phone = await chat.open("ann", bytes_per_s=10**9)
        for _ in range(3):
            for room in [*unread] * 8:
                await act(room, unread[room])
            counts = {room: [*left.values()].count(("bob", False)) for room, left in unread.items()}
            assert await counts_of(chat, system, "ann") == {room: (count, False) for room, count in counts.items()}
            async with chatting(system) as other:
                assert (await other.open("ann")).field("unread") == counts
            await chat.open("ann")  # A new stream makes the gateway look for trims.
            await phone.shows("unread", **counts)


@pytest.mark.part("web")
@in_system
async def test_a_count_that_stops_early_says_that_it_is_a_lower_bound(system: System) -> None:
    client, picture = system.client, bytes(300_000)
    rooms = {"mixed": [picture, *[b"hi"] * 60] * 13, "pictures": [picture] * 20, "long": [b"hi"] * 1_001}
    for room, bodies in rooms.items():
        for body in bodies:
            sent = client.post(room, body, sender="bob")
            if body is picture:
                await sent
        await client.flush()
        await client.read(room, 0, member="ann")
    async with chatting(system) as chat:
        found = await counts_of(chat, system, "ann")
        rows = (await chat.open("ann")).rows
    assert (found["mixed"], found["long"]) == ((13 * 61, False), (1_000, True))
    assert found["pictures"] == (20, False)
    assert {room: row.get("unread_capped", False) for room, row in rows.items()} == {room: found[room][1] for room in rooms}
