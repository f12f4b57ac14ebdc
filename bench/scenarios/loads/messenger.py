"""The loads of `bench gateway --messenger`: members with granted rooms, each on one `/v1/sync` stream."""

import asyncio
import contextlib
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import psutil

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, disable_gc
from trilogue.bench.load.inbox import MemberInbox, MissedRange
from trilogue.bench.load.machine import CpuMeter
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.scenarios.loads.gateway import Http, RunningGateway, allow_many_connections, issue_token

CROWD: Final = "crowd"
type Pids = Mapping[str, Sequence[int]]


@dataclass(slots=True)
class RoomTable:
    """Each room's members, by number, and how many messages it has been sent."""

    members: dict[str, list[int]]
    heads: dict[str, int]

    @classmethod
    def at_random(cls, members: int, seed: int) -> RoomTable:
        """Put each member into `ROOMS_EACH` rooms. The first tenth of the members share rooms only with each other."""
        generator, few, size = random.Random(seed), members // limits.MEMBERS_RATIO, limits.ROOM_MEMBERS
        rooms: dict[str, list[int]] = {}
        for group in (range(few), range(few, members)):
            for _ in range(limits.ROOMS_EACH):
                order = generator.sample(group, len(group))
                for first in range(0, len(order), size):
                    rooms[f"room-{len(rooms)}"] = order[first : first + size]
        return cls(rooms, dict.fromkeys(rooms, 0))

    def of_each(self, members: int) -> list[list[str]]:
        """Return the rooms of each of the first `members` members."""
        found: list[list[str]] = [[] for _ in range(members)]
        for room, numbers in self.members.items():
            for number in numbers:
                if number < members:
                    found[number].append(room)
        return found

    def next_body(self, room: str) -> bytes:
        """Count one more message in the room, and return its body."""
        self.heads[room] += 1
        return json.dumps({"room": room, "number": self.heads[room], "text": "x" * limits.TEXT_BYTES}).encode()


@dataclass(frozen=True, slots=True)
class Storm:
    """All members reconnecting at once: the time until all had caught up, and the messages sent and gaps fetched meanwhile."""

    seconds: float
    messages: int
    gaps: int


@dataclass(frozen=True, slots=True)
class MessengerRun:
    """One run with `members` connected. `report` covers the messages in small rooms, and `crowd` those in the large one."""

    members: int
    rooms: RoomTable = field(repr=False)
    report: Report
    connect_s: float
    resident_bytes: dict[str, int]  # after the messages in small rooms
    retries: int
    deliveries: int
    storm: Storm | None
    crowd: Report | None


def server_pids(system: Pids, gateway: RunningGateway) -> Pids:
    """Return the PIDs of the system's processes, the gateway and the gateway's children, by role."""
    return {**system, "gateway": [gateway.pid, *(child.pid for child in psutil.Process(gateway.pid).children())]}


def resident_bytes(pids: Pids) -> dict[str, int]:
    """Return the resident memory of each role's processes."""
    return {role: sum(psutil.Process(pid).memory_info().rss for pid in group) for role, group in pids.items()}


def _name(number: int) -> str:
    return f"member-{number}"


async def _for_each[Item](
    parent: Parent, gateway: RunningGateway, items: Iterable[Item], request: Callable[[Http, Item], Awaitable[object]]
) -> None:
    remaining = iter(items)

    async def work() -> None:
        with contextlib.closing(await Http().open(gateway)) as http:
            for item in remaining:
                await request(http, item)
                parent.done += 1

    await asyncio.gather(*(work() for _ in range(limits.REQUESTS_AT_ONCE)))


async def _grant(parent: Parent, gateway: RunningGateway, rooms_of_each: Sequence[Sequence[str]]) -> None:
    async def grant(http: Http, number: int) -> None:
        await http.request(
            "POST", f"grants/{_name(number)}", json.dumps(dict.fromkeys(rooms_of_each[number], "write")).encode()
        )

    parent.enter("granting rooms", len(rooms_of_each))
    await _for_each(parent, gateway, range(len(rooms_of_each)), grant)


async def set_up(parent: Parent, gateway: RunningGateway, members: int, seed: int) -> RoomTable:
    """Create the rooms, each with one message, and grant them."""
    rooms = RoomTable.at_random(members, seed)
    parent.enter("creating rooms", len(rooms.members))
    await _for_each(
        parent, gateway, rooms.members, lambda http, room: http.request("PUT", f"stream/{room}", rooms.next_body(room))
    )
    await _grant(parent, gateway, rooms.of_each(members))
    return rooms


class _Members:
    """The connected members. `delivered` counts the messages that they have received, and `expected` those that are due."""

    def __init__(self, parent: Parent, gateway: RunningGateway, rooms: RoomTable, count: int) -> None:
        self._parent = parent
        self._gateway = gateway
        self._rooms = rooms
        self._tokens = [issue_token(gateway.secret, _name(number), {"grants": True}) for number in range(count)]
        self.inboxes = [
            MemberInbox(_name(number), {room: rooms.heads[room] for room in hers})
            for number, hers in enumerate(rooms.of_each(count))
        ]
        self._tasks: list[asyncio.Task[None]] = []
        self._fetching = asyncio.Semaphore(limits.REQUESTS_AT_ONCE)
        self._changed = asyncio.Event()
        self.ready: set[int] = set()
        self.expected = self.delivered = self.gaps = self.retries = 0

    def connect(self) -> None:
        """Open all streams at once."""
        self._tasks = [asyncio.create_task(self._stay_connected(number)) for number in range(len(self.inboxes))]

    async def disconnect(self) -> None:
        """Close all streams at once. Raises `Unavailable` if one has failed."""
        for task in self._tasks:
            task.cancel()
        ends = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []
        self.ready.clear()
        for end in ends:
            if isinstance(end, Exception):
                raise end

    async def until(self, condition: Callable[[], bool]) -> bool:
        """Wait for the condition. Return False if the members stop receiving first: verification then finds what they lack."""
        while not condition():
            self._changed.clear()
            try:
                async with asyncio.timeout(limits.MEMBERS_STALL_TIMEOUT_S):
                    await self._changed.wait()
            except TimeoutError:
                return False
        return True

    def are_ready(self) -> bool:
        """Whether every stream has sent its opening rows."""
        return len(self.ready) == len(self.inboxes)

    def have_caught_up(self) -> bool:
        """Whether all are ready, and as many messages have arrived as were due."""
        return self.are_ready() and self.delivered >= self.expected

    async def send(self, http: Http, room: str, generator: random.Random) -> None:
        """Send a message as one of the room's members."""
        members = self._rooms.members[room]
        self.expected += len(members)
        await http.request("POST", f"stream/{room}", self._rooms.next_body(room), token=self._tokens[generator.choice(members)])

    async def _stay_connected(self, number: int) -> None:
        for retries_left in reversed(range(limits.STREAM_RETRIES_MAX + 1)):
            try:
                with contextlib.closing(await Http().open(self._gateway)) as http:
                    await self._follow(number, http)
            except (Unavailable, OSError, EOFError) as error:
                self.ready.discard(number)
                if not retries_left:
                    raise Unavailable(f"the stream of {_name(number)} keeps failing: {error}") from None
            self.retries += 1
            await asyncio.sleep(limits.STREAM_RETRY_S)

    async def _follow(self, number: int, http: Http) -> None:
        inbox = self.inboxes[number]
        inbox.listed.clear()
        await http.request("GET", "sync", token=self._tokens[number])
        async for event, data in _events(http):
            if event == "rooms":
                self._parent.done += len(data)
                for gap in filter(None, map(inbox.take_row, data)):
                    await self._fetch(number, gap)
            elif event == "messages":
                self._take(number, data["session"], data["messages"])
            elif event == "removed":
                inbox.listed.discard(data["session"])
            elif event == "ready":
                self.ready.add(number)
            self._changed.set()

    async def _fetch(self, number: int, gap: MissedRange) -> None:
        path = f"stream/{gap.room}?view=messages&offset={gap.after:016}&limit={gap.messages}"
        async with self._fetching:
            with contextlib.closing(await Http().open(self._gateway)) as http:
                self._take(number, gap.room, json.loads(await http.request("GET", path, token=self._tokens[number])))
        self.gaps += 1

    def _take(self, number: int, room: str, messages: Sequence[Mapping[str, Any]]) -> None:
        self.inboxes[number].take_messages(room, messages)
        self.delivered += len(messages)
        self._changed.set()


async def _events(http: Http) -> AsyncIterator[tuple[str, Any]]:
    rest, event = b"", ""
    while True:
        *lines, rest = (rest + await http.chunk()).split(b"\n")
        for line in lines:
            if line.startswith(b"event:"):
                event = line[6:].strip().decode()
            elif line.startswith(b"data:"):
                yield event, json.loads(line[5:])


class _Run:
    """The phases of one run."""

    def __init__(self, parent: Parent, system: Pids, gateway: RunningGateway, rooms: RoomTable, count: int, seed: int) -> None:
        self._parent = parent
        self._system = system
        self._gateway = gateway
        self._rooms = rooms
        self._generator = random.Random(seed)
        self._names = [room for room, numbers in rooms.members.items() if max(numbers) < count]
        self.members = _Members(parent, gateway, rooms, count)
        self.verdict = Anomalies()

    async def connect(self) -> float:
        """Connect all members, and return the seconds until all were ready."""
        self._parent.enter("opening rooms", len(self.members.inboxes) * limits.ROOMS_EACH)
        began = time.monotonic()
        self.members.connect()
        await self.members.until(self.members.are_ready)
        return time.monotonic() - began

    async def chat(self, messages: int) -> Report:
        """Send to random rooms of the connected members."""
        return await self._one_at_a_time("messages", self._generator.choices(self._names, k=messages))

    async def storm(self) -> Storm:
        """Close all streams at once, and open them again, while messages are sent."""
        members, began, gaps, sent = self.members, time.monotonic(), self.members.gaps, 0
        with contextlib.closing(await Http().open(self._gateway)) as http:

            async def send() -> None:
                nonlocal sent
                await members.send(http, self._generator.choice(self._names), self._generator)
                sent += 1

            await members.disconnect()
            await send()  # so that even the quickest reconnection has something to catch up on
            connecting = asyncio.create_task(self.connect())
            while not connecting.done():
                await asyncio.gather(send(), asyncio.sleep(limits.STORM_GAP_S))
        await members.until(members.have_caught_up)
        return Storm(round(time.monotonic() - began, 2), sent, members.gaps - gaps)

    async def crowd(self, size: int) -> Report:
        """Let `size` connected members join one more room, and send to it."""
        inboxes = self.members.inboxes[:size]
        self._rooms.members[CROWD], self._rooms.heads[CROWD] = [*range(size)], 0
        for inbox in inboxes:
            inbox.expect(CROWD, 0)
        with contextlib.closing(await Http().open(self._gateway)) as http:
            await http.request("PUT", f"stream/{CROWD}")
        await _grant(self._parent, self._gateway, [[CROWD]] * size)
        if not await self.members.until(lambda: all(CROWD in inbox.listed for inbox in inboxes)):
            raise Unavailable(f"a granted room has not reached its members within {limits.MEMBERS_STALL_TIMEOUT_S:.0f} s")
        return await self._one_at_a_time(f"one room of {size:,}", [CROWD] * limits.CROWD_MESSAGES)

    async def _one_at_a_time(self, phase: str, rooms: Sequence[str]) -> Report:
        """Send one message to each of `rooms`, each after the one before has reached all its members."""
        self._parent.enter(phase, len(rooms))
        sent_ns, arrived_ns = list[int](), list[int]()
        with contextlib.closing(await Http().open(self._gateway)) as http:
            meter = CpuMeter(server_pids(self._system, self._gateway))
            for self._parent.done, room in enumerate(rooms):
                sent_ns.append(time.monotonic_ns())
                await self.members.send(http, room, self._generator)
                has_arrived = await self.members.until(self.members.have_caught_up)
                arrived_ns.append(time.monotonic_ns())
                if not has_arrived:
                    self.verdict.found("lost", f"a message has not reached all of {room} in time")
                    break
            cpu_s = meter.stop()
        return Report(
            messages=len(sent_ns),
            seconds=(arrived_ns[-1] - sent_ns[0]) / 1e9,
            cpu_s=cpu_s,
            verdict=self.verdict,
            submitted_ns=np.array(sent_ns),
            acked_ns=np.array(arrived_ns),
        )


async def run(
    parent: Parent,
    system: Pids,
    gateway: RunningGateway,
    rooms: RoomTable,
    *,
    members: int,
    messages: int,
    crowd: int,
    seed: int,
) -> MessengerRun:
    """Connect the first `members` members, send `messages` messages, and verify every inbox.

    Unless `crowd` is 0, all members then reconnect, and that many share one more room.
    """
    allow_many_connections()
    phases = _Run(parent, system, gateway, rooms, members, seed)
    disable_gc()
    connect_s = await phases.connect()
    await phases.chat(messages // 10)  # warms up
    report = await phases.chat(messages)
    resident = resident_bytes(server_pids(system, gateway))
    storm = await phases.storm() if crowd else None
    in_crowd = await phases.crowd(crowd) if crowd else None
    await asyncio.sleep(limits.LATE_DUPLICATES_S)
    await phases.members.disconnect()
    parent.enter("verifying")
    for inbox in phases.members.inboxes:
        inbox.verify(rooms.heads, phases.verdict)
    return MessengerRun(
        members=members,
        rooms=rooms,
        report=report,
        connect_s=round(connect_s, 2),
        resident_bytes=resident,
        retries=phases.members.retries,
        deliveries=phases.members.delivered,
        storm=storm,
        crowd=in_crowd,
    )
