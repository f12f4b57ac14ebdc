"""Members, presence, counts and lists agree with a model, in Python, over HTTP and in open streams, through every fault."""

import asyncio
import contextlib
import copy
import json
import random
import shutil
from dataclasses import dataclass, field

import pytest

from in_process_system import System, in_system
from local_system.gateway import KEY_FILE
from members import begun, holder, member
from sync_events import SyncView
from trilogue.actors.protocol.limits import tuned
from trilogue.cluster.gateway import Gateway

NAMES = "ann", "bob", "cy", "dee", "eve"
ROOMS = "attic", "barn", "cellar"
BOUNDS = {"journal_file_bytes": 8 << 20, "positions_messages_max": 6}
CHANGES = {"say": 9, "read": 5, "grant": 4, "revoke": 1, "leave": 1, "mute": 2, "hide": 2, "erase": 1, "toggle": 5, "forget": 1}
GONE_S = 7


@dataclass
class Said:
    sender: str
    order: int
    is_quiet: bool
    is_erased: bool = False


@dataclass
class Model:
    said: dict = field(default_factory=lambda: {room: [] for room in ROOMS})
    grants: dict = field(default_factory=dict)  # All these are by (name, room).
    positions: dict = field(default_factory=dict)
    joined: set = field(default_factory=set)
    muted: set = field(default_factory=set)
    hidden_at: dict = field(default_factory=dict)
    seen: set = field(default_factory=set)

    def after(self, name, room):
        return self.grants.get((name, room), (None, 0))[1]

    def unread(self, name, room):
        later = self.said[room][max(self.positions.get((name, room), 0), self.after(name, room)) :]
        return sum(one.sender != name and not one.is_quiet and not one.is_erased for one in later)

    def last(self, name, room):
        seqs = [seq for seq, one in enumerate(self.said[room], 1) if not one.is_quiet and seq > self.after(name, room)]
        return max(seqs, default=0)

    def is_hidden(self, name, room):
        at = self.hidden_at.get((name, room))
        return at is not None and ((name, room) in self.muted or self.last(name, room) <= at)

    def member(self, name, room, is_connected):
        key = name, room
        read = self.positions.get(key, 0), self.unread(*key), False
        return (
            name,
            self.grants.get(key, [None])[0],
            *read,
            key in self.muted,
            is_connected,
            name in self.seen and not is_connected,
        )

    def rooms(self, name, hidden):
        own = [room for room in ROOMS if (name, room) in self.grants and self.is_hidden(name, room) == hidden]
        own.sort(key=lambda room: -self.said[room][seq - 1].order if (seq := self.last(name, room)) else 0)
        return [(room, self.last(name, room), self.unread(name, room), (name, room) in self.muted) for room in own]


class Run:
    def __init__(self, system, seed):
        self.system, self.client, self.random = system, system.client, random.Random(seed)
        self.model, self.gateways, self.streams, self.order = Model(), [], {}, 0
        self.watch = None

    async def open_gateway(self):
        self.gateways.append(Gateway(client=self.system.new_client, keys=[KEY_FILE]))
        await self.gateways[-1].open()

    async def kill_gateway(self):
        """A gateway that closes says no more to the system than one that is killed."""
        await (gateway := self.gateways.pop(0)).close()
        self.streams = {name: one for name, one in self.streams.items() if one[0] is not gateway}

    async def change(self, kind):
        model, client, rng = self.model, self.client, self.random
        key = name, room = rng.choice(NAMES), rng.choice(ROOMS)
        said, flag = model.said[room], rng.random() < 0.6
        seq = rng.randint(0, len(said))
        if kind == "say":
            self.order += 1
            said.append(Said(name, self.order, rng.random() < 0.3))
            await client.send(room, b"1", sender=name, headers={"trilogue-quiet": "true"} if said[-1].is_quiet else None)
        elif kind == "read":
            await client.read(room, seq, member=name)
            model.positions[key] = max(seq, model.positions.get(key, 0))
            model.joined.add(key)
        elif kind == "leave":
            await client.read(room, None, member=name)
            model.joined.discard(key)
        elif kind == "grant":
            level, after = rng.choice(["read", "write", "moderate"]), rng.choice([None, None, seq])
            await client.grant(name, room, write=level != "read", moderate=level == "moderate", after=after)
            model.grants[key] = level, model.after(*key) if after is None else after
        elif kind == "revoke":
            await client.revoke(name, room)
            model.grants.pop(key, None)
        elif kind == "mute":
            await client.set_room(room, muted=flag, member=name)
            newest = max((seq for seq, one in enumerate(said, 1) if not one.is_quiet), default=0)
            if flag and key not in model.muted and newest > model.hidden_at.get(key, newest):
                del model.hidden_at[key]
            (model.muted.add if flag else model.muted.discard)(key)
        elif kind == "hide":
            await client.set_room(room, hidden=flag, member=name)
            model.hidden_at.pop(key, None)
            model.hidden_at |= {key: len(said)} if flag else {}
        elif kind == "erase" and seq:
            await client.erase(room, seq)
            said[seq - 1].is_erased, said[seq - 1].is_quiet = True, False
        elif kind == "toggle" and name in self.streams:
            await self.streams.pop(name)[1].leave()
        elif kind == "toggle":
            gateway = rng.choice(self.gateways)
            self.streams[name] = gateway, await begun(member(gateway, name)("GET", "sync"))
            model.seen.add(name)
            await asyncio.sleep(0.2)
        elif kind == "forget" and name not in self.streams:
            await client.forget(f"~read/{name}")
            for table in model.positions, model.hidden_at:
                for room in ROOMS:
                    table.pop((name, room), None)
            model.joined, model.muted = ({one for one in keys if one[0] != name} for keys in (model.joined, model.muted))
            model.seen.discard(name)

    async def compare(self):
        model, gateway = self.model, self.gateways[-1]
        backend = holder(gateway, "backend", read=["*"], grant=["*"])
        if self.watch is None or self.watch.task.done():
            self.watch = await begun(backend("GET", "presence?live=sse&" + "&".join(f"session={room}" for room in ROOMS)))
        await asyncio.sleep(GONE_S)
        connected = {}
        for block in self.watch.body.split(b"\n\n"):
            if (event := json.loads(block.partition(b"data:")[2] or b"null")) is not None:
                before = set(event["connected"]) if "connected" in event else connected[event["session"]]
                connected[event["session"]] = (before | {*event.get("came", ())}) - {*event.get("gone", ())}
        assert connected == {room: {name for name in self.streams if (name, room) in model.grants} for room in ROOMS}
        for room in ROOMS:
            expected = [
                model.member(*key, name in self.streams)
                for name in NAMES
                if (key := (name, room)) in model.grants or key in model.joined
            ]
            first = await self.client.members(room, joined=True, limit=2)
            found = first + await self.client.members(room, joined=True, after=first[-1].name if first else "")
            assert [(*one[:-1], bool(one.last_seen_us)) for one in found] == expected
            listed = [[*one.values()] for one in (await backend("GET", f"members/{room}")).json]
            assert [(*one[:-1], bool(one[-1])) for one in listed] == [one for one in expected if one[1]]
        for name in NAMES:
            await self.compare_rooms(name, member(gateway, name))

    async def compare_rooms(self, name, http):
        model = self.model
        for hidden in False, True:
            page = await self.client.rooms(name, read=[], limit=1, hidden=hidden)
            page += await self.client.rooms(name, read=[], after=page[-1].cursor, hidden=hidden) if page else []
            assert [(one.session, one.last.seq if one.last else 0, one.unread, one.muted) for one in page] == model.rooms(
                name, hidden
            )
            rows = (await http("GET", f"rooms?hidden={json.dumps(hidden)}")).json
            assert [*map(shown, rows)] == model.rooms(name, hidden)
        if name in self.streams:
            (view := SyncView()).feed(self.streams[name][1].body)
            for hidden in False, True:
                rows = [one for one in view.rows.values() if one.get("hidden", False) == hidden]
                assert sorted(map(shown, rows)) == sorted(model.rooms(name, hidden))

    async def steps(self, count):
        for kind in self.random.choices([*CHANGES], CHANGES.values(), k=count):
            await self.change(kind)
        await self.compare()


def shown(row):
    return row["session"], row["last"]["seq"] if row["last"] else 0, row["unread"], row.get("muted", False)


@pytest.mark.parametrize(
    ("seed", "bounds"),
    [
        pytest.param(0, tuned(**BOUNDS), marks=pytest.mark.part("core")),
        pytest.param(1, tuned(grants_kept_max=9, **BOUNDS), marks=pytest.mark.long),
        *(pytest.param(seed, tuned(**BOUNDS), marks=pytest.mark.long) for seed in range(2, 10)),
    ],
    ids=lambda value: str(value) if isinstance(value, int) else "",
)
@in_system
async def test_members_presence_counts_and_lists_agree_with_the_model(system, seed, tmp_path_factory):
    run = Run(system, seed)
    await run.open_gateway()
    await run.open_gateway()
    await run.steps(40)
    await run.kill_gateway()
    await run.open_gateway()
    await run.steps(20)
    backup, model = shutil.copytree(system.root, tmp_path_factory.mktemp("rooms") / "backup"), copy.deepcopy(run.model)
    await run.steps(10)
    while run.gateways:
        await run.kill_gateway()
    await system.close()
    restored = System(system.limits)
    await restored.start(backup)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(restored.close_files)
        run.system, run.model, run.client = restored, model, await stack.enter_async_context(restored.new_client())
        await run.open_gateway()
        await run.steps(20)
        await restored.divide(4)
        await run.steps(20)
        await restored.take_over()
        await run.steps(20)
        await run.kill_gateway()
