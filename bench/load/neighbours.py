"""The light user and the heavy users of `bench chat --workloads neighbours`, and the check of what they stored.

Each user returns a `Footprint`. These are checked after the last load, so that the check does not disturb a measurement.
"""

import asyncio
import itertools
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.bench import limits
from trilogue.bench.load.calls import Tally
from trilogue.bench.load.checker import Anomalies, Verdicts
from trilogue.bench.load.driver import CLIENT_CALLS, LoadTarget, Parent, Report, jobs_of
from trilogue.bench.load.sending import pages_of, post_many_when_room
from trilogue.client import Client, Message

OPERATIONS: Final = ("send", "read", "call")
LIGHT_PER_S: Final = 50  # of each operation
LIGHT_SESSIONS: Final = 16
LIGHT_BODY: Final = b"hello"
LIGHT_LAST: Final = 20
LIGHT_NOTICE_S: Final = 0.5
LIGHT_TIMEOUT_S: Final = 30
PIPELINED_SESSIONS: Final = 64
LARGE_SENDERS: Final = 16
READERS: Final = 8
READ_MESSAGES: Final = 5_000
ONE_WAY_CALLERS: Final = 512
CALL_BYTES: Final = 256  # about what a call and its commit store
SAMPLE_SESSIONS: Final = 500
HEAVY_CALLS: Final = {**CLIENT_CALLS, "new-sessions": "post", "large": "send", "reads": "history"}
"""The call of `Client` that each heavy user makes, unless it calls actors."""


@dataclass(slots=True)
class Footprint:
    """What one user has stored: acked messages by session, and acked calls by actor id.

    `unsure` counts the sends and calls that timed out, by session. `verdict` has the wrong responses that the user has seen.
    """

    sender: str
    body: bytes = b""
    messages: Counter[str] = field(default_factory=Counter)
    calls: Counter[str] = field(default_factory=Counter)
    unsure: Counter[str] = field(default_factory=Counter)
    verdict: Anomalies = field(default_factory=Anomalies)


class Timing(NamedTuple):
    """One operation of the light user. The times are from the monotonic clock, which all processes share."""

    due_s: float
    latency_s: float
    has_timed_out: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class LightReport(Report):
    timings: Mapping[str, Sequence[Timing]]
    footprint: Footprint


class HeavyReport(NamedTuple):
    """A heavy user's completed operations per second until `ended_s`."""

    per_s: float
    ended_s: float
    footprint: Footprint


class LightUser:
    """Sends, reads and calls on a schedule, without waiting for earlier responses."""

    def __init__(self, client: Client, sender: str) -> None:
        self._client = client
        self._footprint = Footprint(sender, LIGHT_BODY)
        self._timings: dict[str, list[Timing]] = {operation: [] for operation in OPERATIONS}
        self._newest = Counter[str]()  # The highest acked seq of each session.
        self._returned: set[tuple[str, str, int]] = set()

    async def run(self, seconds: float) -> LightReport:
        start_s, sender = time.monotonic() + LIGHT_NOTICE_S, self._footprint.sender
        requests = [
            self._timed(operation, f"{sender}-{turn % LIGHT_SESSIONS}", start_s + (turn + k / len(OPERATIONS)) / LIGHT_PER_S)
            for turn in range(round(seconds * LIGHT_PER_S))
            for k, operation in enumerate(OPERATIONS)
        ]
        await asyncio.gather(*requests)
        return LightReport(timings=self._timings, footprint=self._footprint)

    async def _timed(self, operation: str, name: str, due_s: float) -> None:
        await asyncio.sleep(due_s - time.monotonic())
        newest = self._newest[name]
        try:
            response = await asyncio.wait_for(self._request(operation, name), LIGHT_TIMEOUT_S)
        except TimeoutError:
            response = None
        self._timings[operation].append(Timing(due_s, time.monotonic() - due_s, response is None))
        if operation == "read":
            if response is not None:
                self._check_read(name, response, newest)
        elif response is None:
            self._footprint.unsure[name if operation == "send" else _session_of(name)] += 1
        elif operation == "send":
            self._note_number(operation, name, response.seq, self._footprint.messages)
            self._newest[name] = max(self._newest[name], response.seq)
        else:
            self._note_number(operation, name, response, self._footprint.calls)

    def _request(self, operation: str, name: str) -> Awaitable[Any]:
        if operation == "send":
            return self._client.send(name, LIGHT_BODY)
        if operation == "read":
            return self._client.history(name, last=LIGHT_LAST)
        return self._client.actor(Tally, name).add()

    def _note_number(self, operation: str, name: str, number: int, counts: Counter[str]) -> None:
        counts[name] += 1
        if (operation, name, number) in self._returned:
            self._footprint.verdict.found("duplicated", f"{name}: two {operation}s have returned {number}")
        self._returned.add((operation, name, number))

    def _check_read(self, session: str, messages: Sequence[Message], newest: int) -> None:
        last = messages[-1].seq if messages else 0
        if last < newest or len(messages) != min(last, LIGHT_LAST):
            self._footprint.verdict.found("lost", f"{session}: a read has {len(messages)} up to seq {last}, of {newest} acked")
        _check_page(self._footprint, messages, last - len(messages), self._footprint.verdict)


class HeavyUser:
    """Runs one load until `stop` is called, or until it has submitted `bytes_max`."""

    def __init__(self, client: Client, sender: str, load: str, bytes_max: int) -> None:
        self._client = client
        self._sender = sender
        self._load = load
        self._bytes_left = bytes_max
        self._footprint = Footprint(sender, b"x" * {"large": MIB, "reads": KIB}.get(load, limits.BODY_BYTES))
        self._done = 0
        self._began_s = 0.0
        self._report: HeavyReport | None = None

    async def prepare(self) -> None:
        """Store the histories that the load `reads` needs."""
        if self._load == "reads":
            for k in range(READERS * READ_MESSAGES):
                self._client.post(session := f"{self._sender}-{k % READERS}", self._footprint.body)
                self._footprint.messages[session] += 1
                if k % limits.BURST_MESSAGES == 0:
                    await self._client.drain()
            await self._client.flush()

    async def run(self) -> HeavyReport:
        """Run the load. The operations in flight at its end are completed for the check, but do not count for the rate."""
        self._began_s = time.monotonic()
        loads: dict[str, tuple[Callable[[int], Awaitable[None]], int]] = {
            "pipelined": (lambda _: self._flood(PIPELINED_SESSIONS), 1),
            "bulk": (lambda _: self._flood(PIPELINED_SESSIONS), 1),
            "new-sessions": (lambda _: self._flood(10**9), 1),
            "large": (self._send_large, LARGE_SENDERS),
            "reads": (self._read, READERS),
            "one-way-calls": (self._call_one_way, ONE_WAY_CALLERS),
        }
        loop, count = loads[self._load]
        await asyncio.gather(*map(loop, range(count)))
        assert self._report is not None
        return self._report

    def stop(self) -> None:
        if self._report is None:
            now_s = time.monotonic()
            self._report = HeavyReport(self._done / (now_s - self._began_s), now_s, self._footprint)

    def _may_submit(self, size_bytes: int) -> bool:
        self._bytes_left -= size_bytes
        if self._bytes_left < 0:
            self.stop()
        return self._report is None

    async def _flood(self, sessions: int) -> None:
        client, body, posted = self._client, self._footprint.body, 0

        def names() -> Iterator[str]:
            while True:
                yield from (f"{self._sender}-{k}" for k in range(sessions))

        def count_burst(_: object) -> None:
            self._done += limits.BURST_MESSAGES

        targets = names()
        ack: asyncio.Future[Any]
        while self._may_submit(limits.BURST_MESSAGES * len(body)):
            if self._load == "bulk":
                burst = [(name, body) for name in itertools.islice(targets, limits.BURST_MESSAGES)]
                ack = await post_many_when_room(client, burst)
            else:
                for _ in range(limits.BURST_MESSAGES):
                    await client.drain()
                    ack = client.post(next(targets), body)
            ack.add_done_callback(count_burst)
            posted += limits.BURST_MESSAGES
            await asyncio.sleep(0)
        await client.flush()
        self._footprint.messages.update(itertools.islice(names(), posted))

    async def _send_large(self, number: int) -> None:
        session, footprint = f"{self._sender}-{number}", self._footprint
        while self._may_submit(len(footprint.body)):
            ack = await self._client.send(session, footprint.body)
            self._done += 1
            footprint.messages[session] += 1
            if ack.seq != footprint.messages[session]:
                footprint.verdict.found("reordered", f"{session}: message {footprint.messages[session]} got seq {ack.seq}")

    async def _read(self, number: int) -> None:
        session = f"{self._sender}-{number}"
        while self._may_submit(0):
            page = await self._client.history(session, limit=READ_MESSAGES)
            self._done += 1
            # Comparing each message would slow this user down. The final check does that.
            if len(page) != READ_MESSAGES or (page[0].seq, page[-1].seq) != (1, READ_MESSAGES):
                self._footprint.verdict.found("lost", f"{session}: a read has not returned seqs 1 to {READ_MESSAGES}")

    async def _call_one_way(self, number: int) -> None:
        made = 0
        while self._may_submit(CALL_BYTES):
            await self._client.actor(Tally, name := f"{self._sender}-{number}-{made}").add.send()
            self._done += 1
            self._footprint.calls[name] = 1
            made += 1


async def check_stored(client: Client, footprint: Footprint, advance: Callable[[], object] = lambda: None) -> Anomalies:
    """Check the length of each of the user's sessions. For a sample, also check each message, or the actor's count."""
    verdict = Anomalies.total([footprint.verdict])
    acked = {**footprint.messages, **{_session_of(name): count for name, count in footprint.calls.items()}}
    heads: dict[str, int] = {}
    for batch in itertools.batched(acked, limits.HEADS_SESSIONS, strict=False):
        heads |= await client.heads(batch)
        advance()
    for session, count in acked.items():
        verdict.check_count(f"{session}: messages", heads[session], count, footprint.unsure[session])
    page_messages = max(1, min(limits.PAGE_MESSAGES, limits.BURST_BYTES_MAX // max(1, len(footprint.body))))
    for session in _sample([*footprint.messages]):
        after = 0
        async for page in pages_of(client, session, page_messages):
            _check_page(footprint, page, after, verdict)
            after = page[-1].seq
            advance()
        verdict.check_count(f"{session}: messages read", after, heads[session])

    async def check_actor(name: str) -> None:
        stored = heads[_session_of(name)]
        add = client.actor(Tally, name).add.options(timeout_s=None)  # The worker may have a long backlog.
        verdict.check_count(f"{_session_of(name)}: calls run", await add() - 1, stored)
        advance()

    await asyncio.gather(*map(check_actor, _sample([*footprint.calls])))
    return verdict


def _check_page(footprint: Footprint, page: Sequence[Message], after: int, verdict: Anomalies) -> None:
    for seq, message in enumerate(page, after + 1):
        if message.seq != seq:
            verdict.found("reordered", f"{message.session}: seq {message.seq} is in the place of seq {seq}")
        elif (message.body, message.sender) != (footprint.body, footprint.sender):
            verdict.found("lost", f"{message.session} seq {seq} has another body or sender")
    for before, message in itertools.pairwise(page):
        if message.sender_id == before.sender_id and message.n <= before.n:
            verdict.found("reordered", f"{message.session} seq {message.seq} has n {message.n}, after {before.n}")


def _sample(names: list[str]) -> list[str]:
    return names[:: max(1, -(-len(names) // SAMPLE_SESSIONS))]


def _session_of(actor_id: str) -> str:
    return f"{Tally.__name__}/{actor_id}"


# ---------------------------------------------------------------------- the subprocesses


async def run_light(parent: Parent, *, target: LoadTarget, seed: int) -> Verdicts:
    """Run each job as another sender, from a new client. The verification is left to `run_check`."""
    names = random.Random(seed)
    async for job in jobs_of(parent):
        async with target.client(sender=(sender := names.randbytes(4).hex())) as client:
            report = await LightUser(client, sender).run(job.seconds)
        parent.send(report)
    return {}


async def run_heavy(parent: Parent, target: LoadTarget, sender: str, load: str, bytes_max: int) -> HeavyReport:
    """Report the PID once it is ready, and run the load until the parent requests a stop."""
    async with target.client(sender=sender) as client:
        if load == "busy-core":
            parent.send(os.getpid())
            while not parent.stop_requested:
                for _ in range(100_000):
                    pass
            return HeavyReport(0.0, time.monotonic(), Footprint(sender))
        user = HeavyUser(client, sender, load, bytes_max)
        await user.prepare()
        parent.send(os.getpid())
        running = asyncio.ensure_future(user.run())
        await parent.receive()
        user.stop()
        return await running


async def run_check(parent: Parent, target: LoadTarget, footprints: Sequence[Footprint]) -> list[Anomalies]:
    def advance() -> None:
        parent.done += 1

    parent.enter("reading back")
    async with target.client() as client:
        return [await check_stored(client, footprint, advance) for footprint in footprints]
