"""The Redis recipe that trilogue replaces, implemented carefully with redis-py: SET NX EX, INCR, XADD (and WAIT).

1. A message is claimed (`SET dedupe:… NX EX 86400`), numbered (`INCR seq:…`) and then appended (`XADD stream:…`). A sender that
   finds a message already claimed assumes that it is stored; the recipe has no other duplicate detection.
2. A message is stored once XADD returns and, with replicas, `WAIT` has counted all of them. With `appendfsync always`, Redis
   responds after its own fsync. `WAIT` counts the replicas that have received the message, synced or not.
3. A batch runs each step for all its messages in one pipeline. All messages of a session use the same connection.

A second run repeatedly kills the sender, whose successor resends the messages that got no response. Half of the kills are
targeted, right after SET NX or INCR. The others happen at random times.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import numpy as np
from redis.asyncio import Redis
from redis.exceptions import RedisError

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.checker import Acks, Ledger, MessageColumns, ReadChecker
from trilogue.bench.load.driver import Report, hold_garbage
from trilogue.bench.load.machine import CpuMeter
from trilogue.bench.load.subprocesses import BenchSubprocess, Parent
from trilogue.bench.load.workload import SENDER, Ints, Noise, Workload
from trilogue.client import Ack

DEDUPE_S: Final = 86_400
PAGE_ENTRIES: Final = 1_000
CLAIMED, NUMBERED, AT_RANDOM = "claimed", "numbered", ""
CRASHES: Final = "crashes"  # the session of the second run


class RecipeMessage(NamedTuple):
    """A message to send. `n` is its sender's number for it within the session."""

    session: str
    n: int
    body: bytes


class RecipeAck(NamedTuple):
    """The result of storing a message. `seq` is 0 for a duplicate, because the recipe cannot find the original's seq."""

    seq: int
    copies: int
    duplicate: bool


class StreamEntry(NamedTuple):
    """One entry of a Redis stream."""

    seq: int
    n: int
    body: bytes


class Recipe:
    """Runs the recipe over one Redis connection."""

    def __init__(self, client: Redis, replicas: int) -> None:
        # redis-py types most commands as "a result or an awaitable". Here they are always awaitable.
        self._client: Any = client
        self._replicas = replicas

    async def store(self, parcels: Sequence[RecipeMessage], reached: Callable[[str], None] = lambda _: None) -> list[RecipeAck]:
        """Store a batch, calling `reached` after SET NX and after INCR. Raises `Unavailable` if WAIT times out."""
        claims = await self._ask([("SET", _dedupe(one.session, one.n), 1, "NX", "EX", DEDUPE_S) for one in parcels])
        new = [parcel for parcel, claimed in zip(parcels, claims, strict=True) if claimed]
        if not new:
            return [RecipeAck(0, 0, duplicate=True)] * len(parcels)
        reached(CLAIMED)
        seqs = await self._ask([("INCR", f"seq:{one.session}") for one in new])
        reached(NUMBERED)
        added = [
            ("XADD", f"stream:{one.session}", "*", "seq", seq, "n", one.n, "body", one.body)
            for one, seq in zip(new, seqs, strict=True)
        ]
        wait = [("WAIT", self._replicas, limits.WAIT_TIMEOUT_MS)] if self._replicas else []
        answers = await self._ask([*added, *wait])
        if wait and answers[-1] < self._replicas:
            after = f"after {limits.WAIT_TIMEOUT_MS / 1000:g} s"
            raise Unavailable(f"WAIT: {answers[-1]} of {self._replicas} replicas acknowledged the write {after}")
        numbered = iter(seqs)
        return [
            RecipeAck(next(numbered), 1 + self._replicas, duplicate=False) if claimed else RecipeAck(0, 0, duplicate=True)
            for claimed in claims
        ]

    async def read_all(self, session: str) -> list[StreamEntry]:
        """Return all entries of a session's stream, reading page by page."""
        entries: list[StreamEntry] = []
        after = "-"
        while page := await self._client.xrange(f"stream:{session}", after, "+", PAGE_ENTRIES):
            entries += [StreamEntry(int(fields[b"seq"]), int(fields[b"n"]), fields[b"body"]) for _, fields in page]
            after = f"({page[-1][0].decode()}"
        return entries

    async def numbered_upto(self, session: str) -> int:
        """Return the last seq assigned in a session."""
        return int(await self._client.get(f"seq:{session}") or 0)

    async def claimed(self, session: str, numbers: Sequence[int]) -> set[int]:
        """Return the message numbers that have a dedupe key, whose retries would be treated as duplicates."""
        answers = await self._ask([("EXISTS", _dedupe(session, n)) for n in numbers])
        return {n for n, there in zip(numbers, answers, strict=True) if there}

    async def _ask(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Execute the commands, in one pipeline if there are several, and return their responses."""
        if len(commands) == 1:
            return [await self._client.execute_command(*commands[0])]
        pipeline = self._client.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        answers: list[Any] = await pipeline.execute()
        return answers


def _dedupe(session: str, n: int) -> str:
    return f"dedupe:{session}:{n}"


@asynccontextmanager
async def connected(url: str, replicas: int = 0) -> AsyncIterator[Recipe]:
    """Yield a `Recipe` on a new connection. Redis errors are raised as `Unavailable`."""
    client = Redis.from_url(url)
    try:
        yield Recipe(client, replicas)
    except RedisError as error:
        raise Unavailable(f"the benchmark's Redis failed: {' '.join(str(error).split())}") from None
    finally:
        await client.aclose()


# ------------------------------------------------------------------ the first run: maximum throughput


@dataclass(frozen=True, slots=True, kw_only=True)
class RecipeReport(Report):
    """Each message's latency is that of its whole batch. `lonely_ns` are the latencies of messages sent one at a time."""

    lonely_ns: Ints


async def send_by_recipe(
    parent: Parent, url: str, replicas: int, pids: Sequence[int], workload: Workload, warm_up: int, lonely: int
) -> RecipeReport:
    """Send the workload in batches, except its last `lonely` messages, which go one at a time. Then verify all of them."""
    parcels = recipe_messages_of(workload)
    answers: dict[int, RecipeAck] = {}
    last = workload.messages - lonely

    async def share(recipe: Recipe, numbers: Sequence[int]) -> list[Ints]:
        """Store these messages in batches, and return each batch's latency, repeated once per message."""
        waits = []
        for first in range(0, len(numbers), limits.BURST_MESSAGES):
            batch = numbers[first : first + limits.BURST_MESSAGES]
            began_ns = time.monotonic_ns()
            stored = await recipe.store([parcels[number] for number in batch])
            waits.append(np.full(len(batch), time.monotonic_ns() - began_ns))
            answers.update(zip(batch, stored, strict=True))
            parent.done += len(batch)
        return waits

    async def pour(recipes: Sequence[Recipe], first: int, upto: int) -> list[Ints]:
        shares: list[list[int]] = [[] for _ in recipes]
        for number in range(first, upto):
            shares[int(workload.order[number]) % len(recipes)].append(number)
        return [ns for waits in await asyncio.gather(*map(share, recipes, shares)) for ns in waits]

    async with AsyncExitStack() as stack:
        recipes = [await stack.enter_async_context(connected(url, replicas)) for _ in range(limits.CONNECTIONS)]
        parent.enter("warming up", warm_up)
        await pour(recipes, 0, warm_up)
        parent.enter("sending", last - warm_up)
        hold_garbage()
        meter, began_ns = CpuMeter({"store": pids}), time.monotonic_ns()
        batches_ns = np.concatenate(await pour(recipes, warm_up, last))
        seconds = (time.monotonic_ns() - began_ns) / 1e9
        cpu_s = meter.stop()
        parent.enter("sending one at a time", lonely)
        alone = [ns for number in range(last, workload.messages) for ns in await share(recipes[0], [number])]
        acks = acks_of(workload, parcels, answers, 1 + replicas)
        ledger, verdict = Ledger(workload, workload.messages, acks), acks.judge()
        parent.enter("reading back", len(workload.names))
        for index, name in enumerate(workload.names):
            reading = ReadChecker(ledger.session(index), verdict)
            reading.take(rows_in(await recipes[0].read_all(name)))
            reading.end()
            parent.done += 1
    return RecipeReport(
        messages=last - warm_up, seconds=seconds, cpu_s=cpu_s | {"session": 0.0}, verdict=verdict,
        handed_ns=np.zeros_like(batches_ns), acked_ns=batches_ns,
        lonely_ns=np.concatenate(alone[lonely // 10 :]),  # the first 10 % are warm-up
    )  # fmt: skip


def recipe_messages_of(workload: Workload) -> list[RecipeMessage]:
    """Return the workload's messages in order, numbered within each session."""
    last: Counter[str] = Counter()
    parcels = []
    for session, body, _ in workload.items(0, workload.messages):
        last[session] += 1
        parcels.append(RecipeMessage(session, last[session], body))
    return parcels


def acks_of(workload: Workload, parcels: Sequence[RecipeMessage], answers: dict[int, RecipeAck], copies: int) -> Acks:
    """Convert the recipe's responses to acks for the checker."""
    acks = Acks(workload, copies)
    acks.add([
        Ack(one.session, answers[number].seq, SENDER, SENDER, one.n, answers[number].copies, 0, answers[number].duplicate)
        for number, one in enumerate(parcels)
    ])  # fmt: skip
    return acks


def rows_in(entries: Sequence[StreamEntry]) -> MessageColumns:
    """Convert stream entries to rows for the checker."""
    return MessageColumns(
        [one.seq for one in entries], [SENDER] * len(entries), [one.n for one in entries], [one.body for one in entries]
    )


# ------------------------------------------------------------------ the second run: its sender is killed


class SenderJob(NamedTuple):
    """A request to send messages `first` to `last`, and to halt at `halt_step` of message `halt_at` (0 to never halt)."""

    url: str
    replicas: int
    body_bytes: int
    seed: int
    first: int
    last: int
    halt_at: int = 0
    halt_step: str = AT_RANDOM


async def send_until_killed(parent: Parent, job: SenderJob) -> None:
    """Send messages one at a time, notifying the parent before each message's first command and after its response."""
    bodies = Noise(job.body_bytes, job.seed)
    async with connected(job.url, job.replicas) as recipe:
        for n in range(job.first, job.last + 1):

            def reached(step: str, n: int = n) -> None:
                if n == job.halt_at and step == job.halt_step:
                    parent.send(("halted", n))
                    while not parent.is_enough:
                        time.sleep(limits.TICK_S)

            parent.send(("handed", n))
            (stored,) = await recipe.store([RecipeMessage(CRASHES, n, bodies([n])[0])], reached)
            parent.send(("duplicate" if stored.duplicate else "stored", n))


@dataclass(slots=True)
class SenderReports:
    """The combined reports of all senders: the last submitted message number, and the message numbers by report kind.

    `killed_at` has one entry per kill: the message left without a response (0 if none), and the step if the kill was targeted.
    """

    handed_upto: int = 0
    answers: dict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    killed_at: list[tuple[int, str]] = field(default_factory=list)

    @property
    def answered_upto(self) -> int:
        """The last message with a response. All earlier ones have one too, since only one is in flight at a time."""
        return max((0, *self.answers["stored"], *self.answers["duplicate"]))

    def hear(self, word: tuple[str, int]) -> str:
        """Record a sender's report and return its kind."""
        kind, n = word
        if kind == "handed":
            self.handed_upto = max(self.handed_upto, n)
        self.answers[kind].add(n)
        return kind


def crash(url: str, replicas: int, kills: int, body_bytes: int, seed: int, killed: Callable[[int], object]) -> SenderReports:
    """Start and kill `kills` senders in turn, then let a final one finish. `killed` is called with the count so far."""
    told, choose = SenderReports(), random.Random(seed)
    for number in range(kills):
        killed(number)
        step = (CLAIMED, AT_RANDOM, NUMBERED, AT_RANDOM)[number % 4]
        answers, delay_s = choose.randint(1, limits.CRASH_ANSWERS_MAX), choose.uniform(0, limits.CRASH_DELAY_S_MAX)
        first = told.answered_upto + 1
        job = SenderJob(url, replicas, body_bytes, seed, first, limits.MESSAGES_MAX, first + answers if step else 0, step)
        with BenchSubprocess(send_until_killed, job) as sender:
            for word in sender.words():
                answers -= told.hear(word) in ("stored", "duplicate")
                if word[0] == "halted" or (not step and answers <= 0):
                    break
            if not step:
                time.sleep(delay_s)
            for word in sender.kill():
                told.hear(word)
        told.killed_at.append((told.handed_upto if told.handed_upto > told.answered_upto else 0, step))
    with BenchSubprocess(
        send_until_killed, SenderJob(url, replicas, body_bytes, seed, told.answered_upto + 1, told.handed_upto)
    ) as sender:
        for word in sender.words():
            told.hear(word)
    return told


async def count_losses(url: str, told: SenderReports, body_bytes: int, seed: int) -> tuple[dict[str, int], list[str]]:
    """Return the losses caused by the kills, and any anomalies that a crash cannot explain."""
    async with connected(url) as reader:
        entries, numbered_upto = await reader.read_all(CRASHES), await reader.numbered_upto(CRASHES)
        claimed = await reader.claimed(CRASHES, range(1, told.handed_upto + 1))
    return losses(told, entries, numbered_upto, claimed), unexplained(told, entries, claimed, Noise(body_bytes, seed))


def losses(told: SenderReports, entries: Sequence[StreamEntry], numbered_upto: int, claimed: Collection[int]) -> dict[str, int]:
    """Count the losses caused by the kills, for the `crash` key of `--json`.

    A submitted message is permanently lost if it has a dedupe key but is not in the stream, because every retry is then treated
    as a duplicate (counted in `told_duplicate`). `lost_between` counts the losses from the targeted kills (`kills_between`). A
    hole is an assigned seq without a message.
    """
    lost = {n for n in range(1, told.handed_upto + 1) if n in claimed} - {entry.n for entry in entries}
    exact = {n for n, step in told.killed_at if step}
    return {
        "kills": len(told.killed_at),
        "kills_between": sum(bool(step) for _, step in told.killed_at),
        "messages": told.handed_upto,
        "told_duplicate": len(told.answers["duplicate"]),
        "lost_for_good": len(lost),
        "lost_between": len(lost & exact),
        "holes": numbered_upto - len({entry.seq for entry in entries}),
    }


def unexplained(
    told: SenderReports,
    entries: Sequence[StreamEntry],
    claimed: Collection[int],
    bodies: Callable[[Sequence[int]], list[bytes]],
) -> list[str]:
    """Describe the anomalies that a crash cannot explain. Any such anomaly invalidates the loss counts."""
    times = Counter(entry.n for entry in entries)
    handed, stored = set(range(1, told.handed_upto + 1)), told.answers["stored"]
    return [
        *(f"message {n} is not in the stream, and has no dedupe key" for n in handed - set(times) - set(claimed)),
        *(f"message {n} was never answered" for n in handed - stored - told.answers["duplicate"]),
        *(f"message {n} is in the stream {count} times" for n, count in times.items() if count > 1),
        *(f"message {one.n} has another body" for one in entries if one.body != bodies([one.n])[0]),
        *(f"message {n} was reported as stored, but is missing" for n in stored - set(times)),
    ]
