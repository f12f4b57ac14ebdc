"""The Redis recipe that trilogue replaces, implemented carefully with redis-py: SET NX EX, INCR, XADD.

- A message is claimed (`SET dedupe:… NX EX 86400`), numbered (`INCR seq:…`) and then appended (`XADD stream:…`). If a message
  is already claimed, the sender assumes that the message is stored. The recipe has no other duplicate detection.
- A message is stored once XADD returns. With `appendfsync always`, Redis responds after its fsync.
- A batch runs each step for all its messages in one pipeline. All messages of a session use the same connection.

A crash test repeatedly kills the sender. Each new sender resends the messages that got no response. Half of the kills are
targeted: they happen right after SET NX or INCR. The others happen at random times.
"""

import asyncio
import itertools
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from redis.asyncio import Redis
from redis.exceptions import RedisError

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.checker import LogChecker, Verdicts
from trilogue.bench.load.driver import BenchSubprocess, Parent, Report, disable_gc, jobs_of
from trilogue.bench.load.workload import Bodies, Noise, Workload

DEDUPE_S: Final = 86_400
PAGE_ENTRIES: Final = 1_000
CLAIMED = "claimed"
NUMBERED = "numbered"
AT_RANDOM = ""
CRASHES: Final = "crashes"  # the session that the crash test sends to


class RecipeMessage(NamedTuple):
    """A message to send. `n` is its number among its sender's messages in the session."""

    session: str
    n: int
    body: bytes


class StreamEntry(NamedTuple):
    seq: int
    n: int
    body: bytes


class Recipe:
    def __init__(self, client: Redis) -> None:
        # redis-py types most commands as "a result or an awaitable". Here they are always awaitable.
        self._client: Any = client

    async def store(self, batch: Sequence[RecipeMessage], reached: Callable[[str], None] = lambda _: None) -> list[int]:
        """Store a batch, and return its seqs. A duplicate gets 0, because the recipe cannot find the original's seq.

        `reached` is called after SET NX and after INCR.
        """
        claims = await self._execute([("SET", _dedupe(one.session, one.n), 1, "NX", "EX", DEDUPE_S) for one in batch])
        new = [message for message, claimed in zip(batch, claims, strict=True) if claimed]
        if not new:
            return [0] * len(batch)
        reached(CLAIMED)
        seqs = await self._execute([("INCR", f"seq:{one.session}") for one in new])
        reached(NUMBERED)
        added = [
            ("XADD", f"stream:{one.session}", "*", "seq", seq, "n", one.n, "body", one.body)
            for one, seq in zip(new, seqs, strict=True)
        ]
        await self._execute(added)
        numbered = iter(seqs)
        return [next(numbered) if claimed else 0 for claimed in claims]

    async def read_all(self, session: str) -> list[StreamEntry]:
        entries: list[StreamEntry] = []
        after = "-"
        while page := await self._client.xrange(f"stream:{session}", after, "+", PAGE_ENTRIES):
            entries += [StreamEntry(int(fields[b"seq"]), int(fields[b"n"]), fields[b"body"]) for _, fields in page]
            last_id, _ = page[-1]
            after = f"({last_id.decode()}"
        return entries

    async def numbered_upto(self, session: str) -> int:
        return int(await self._client.get(f"seq:{session}") or 0)

    async def claimed(self, session: str, numbers: Sequence[int]) -> set[int]:
        """Return the message numbers that have a dedupe key. A retry of such a message would be treated as a duplicate."""
        responses = await self._execute([("EXISTS", _dedupe(session, n)) for n in numbers])
        return {n for n, exists in zip(numbers, responses, strict=True) if exists}

    async def _execute(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        if len(commands) == 1:
            return [await self._client.execute_command(*commands[0])]
        pipeline = self._client.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        responses: list[Any] = await pipeline.execute()
        return responses


def _dedupe(session: str, n: int) -> str:
    return f"dedupe:{session}:{n}"


@asynccontextmanager
async def connected(url: str) -> AsyncIterator[Recipe]:
    """Yield a `Recipe` on a new connection. Redis errors are raised as `Unavailable`."""
    client = Redis.from_url(url)
    try:
        yield Recipe(client)
    except RedisError as error:
        raise Unavailable(f"the benchmark's Redis failed: {' '.join(str(error).split())}") from None
    finally:
        await client.aclose()


# ------------------------------------------------------------------ the first run: maximum throughput


async def send_by_recipe(parent: Parent, *, url: str, workload: Workload, warm_up: int) -> Verdicts:
    """Send the workload in batches, in one job, and verify it. A message has the latency of its whole batch."""
    messages = _numbered_messages(workload)
    seqs, waits_ns = dict[int, int](), list[int]()

    async def store(recipe: Recipe, numbers: Sequence[int]) -> None:
        for batch in itertools.batched(numbers, limits.BURST_MESSAGES, strict=False):
            began_ns = time.monotonic_ns()
            stored = await recipe.store([messages[number] for number in batch])
            waits_ns.extend([time.monotonic_ns() - began_ns] * len(batch))
            seqs.update(zip(batch, stored, strict=True))
            parent.done += len(batch)

    async def store_all(phase: str, first: int, upto: int) -> None:
        parent.enter(phase, upto - first)
        shares: list[list[int]] = [[] for _ in recipes]
        for number in range(first, upto):
            shares[int(workload.order[number]) % len(recipes)].append(number)
        await asyncio.gather(*map(store, recipes, shares))

    async with AsyncExitStack() as stack:
        recipes = [await stack.enter_async_context(connected(url)) for _ in range(limits.CONNECTIONS)]
        await store_all("warming up", 0, warm_up)
        disable_gc()
        async for job in jobs_of(parent):
            async with job.timed() as timing:
                await store_all("sending", warm_up, workload.messages)
            parent.send(Report.of_waits(waits_ns[warm_up:], messages=workload.messages - warm_up, **timing))
        checker = LogChecker(workload, [seqs[number] for number in range(workload.messages)], counts_from_one=True)
        parent.enter("reading back", len(workload.names))
        for name in workload.names:
            for entry in await recipes[0].read_all(name):
                checker.take(name, entry.seq, entry.body)
            parent.done += 1
    return {job.prefix: checker.end()}


def _numbered_messages(workload: Workload) -> list[RecipeMessage]:
    last: Counter[str] = Counter()
    messages = []
    for session, body in workload.items(0, workload.messages):
        last[session] += 1
        messages.append(RecipeMessage(session, last[session], body))
    return messages


# ------------------------------------------------------------------ the second run: its sender is killed


class SenderJob(NamedTuple):
    """A request to send the messages `first` to `last`.

    For a targeted kill, the sender halts after step `halt_step` of message `halt_at`. If `halt_at` is 0, it never halts.
    """

    url: str
    body_bytes: int
    seed: int
    first: int
    last: int
    halt_at: int = 0
    halt_step: str = AT_RANDOM


async def send_until_killed(parent: Parent, job: SenderJob) -> None:
    """Send messages one at a time, notifying the parent before each message's first command and after its response."""
    bodies = Noise(job.body_bytes, job.seed)
    async with connected(job.url) as recipe:
        for n in range(job.first, job.last + 1):

            def reached(step: str, n: int = n) -> None:
                if n == job.halt_at and step == job.halt_step:
                    parent.send(("halted", n))
                    while not parent.stop_requested:
                        time.sleep(limits.TICK_S)

            parent.send(("submitted", n))
            (seq,) = await recipe.store([RecipeMessage(CRASHES, n, bodies([n])[0])], reached)
            parent.send(("stored" if seq else "duplicate", n))


@dataclass(slots=True)
class SenderReports:
    """What the crash test's senders have reported. `responses` groups the message numbers by status, such as "stored".

    `killed_at` has one pair per kill: the number of the message that got no response (or 0), and the step of the recipe after
    which the sender was killed (or `AT_RANDOM`).
    """

    submitted_upto: int = 0
    responses: dict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    killed_at: list[tuple[int, str]] = field(default_factory=list)

    @property
    def responded_upto(self) -> int:
        """The last message with a response. All earlier ones have one too, since only one is in flight at a time."""
        return max((0, *self.responses["stored"], *self.responses["duplicate"]))

    def record(self, report: tuple[str, int]) -> str:
        """Record a sender's report and return its kind."""
        kind, n = report
        if kind == "submitted":
            self.submitted_upto = max(self.submitted_upto, n)
        self.responses[kind].add(n)
        return kind


def crash(url: str, kills: int, body_bytes: int, seed: int, show: Callable[..., None]) -> SenderReports:
    """Start and kill `kills` senders in turn, then let a final one finish. `show` updates the progress bar."""
    reports, choose = SenderReports(), random.Random(seed)
    for number in range(kills):
        show("killing senders", number, kills)
        step = (CLAIMED, AT_RANDOM, NUMBERED, AT_RANDOM)[number % 4]
        responses, delay_s = choose.randint(1, limits.CRASH_RESPONSES_MAX), choose.uniform(0, limits.CRASH_DELAY_S_MAX)
        first = reports.responded_upto + 1
        job = SenderJob(url, body_bytes, seed, first, limits.MESSAGES_MAX, first + responses if step else 0, step)
        with BenchSubprocess(send_until_killed, job) as sender:
            for report in sender.reports():
                kind = reports.record(report)
                if kind in ("stored", "duplicate"):
                    responses -= 1
                if kind == "halted" or (not step and responses <= 0):
                    break
            if not step:
                time.sleep(delay_s)
            for report in sender.kill():
                reports.record(report)
        reports.killed_at.append((reports.submitted_upto if reports.submitted_upto > reports.responded_upto else 0, step))
    job = SenderJob(url, body_bytes, seed, reports.responded_upto + 1, reports.submitted_upto)
    with BenchSubprocess(send_until_killed, job) as sender:
        for report in sender.reports():
            reports.record(report)
    return reports


async def count_losses(url: str, reports: SenderReports, body_bytes: int, seed: int) -> tuple[dict[str, int], list[str]]:
    """Return the losses caused by the kills, and any anomalies that a crash cannot explain."""
    async with connected(url) as reader:
        entries, numbered_upto = await reader.read_all(CRASHES), await reader.numbered_upto(CRASHES)
        claimed = await reader.claimed(CRASHES, range(1, reports.submitted_upto + 1))
    return losses(reports, entries, numbered_upto, claimed), unexplained(reports, entries, claimed, Noise(body_bytes, seed))


def losses(reports: SenderReports, entries: Sequence[StreamEntry], last_seq: int, claimed: Collection[int]) -> dict[str, int]:
    """Count the losses caused by the kills, for the `crash` key of `--json`.

    A submitted message is permanently lost if it has a dedupe key but is not in the stream. Every retry of such a message is
    treated as a duplicate. `told_duplicate` counts the messages that were treated as duplicates. `kills_between` counts the
    kills that were timed between two steps of the recipe, and `lost_between` counts the losses that they caused. A hole is an
    assigned seq without a message.
    """
    lost = {n for n in range(1, reports.submitted_upto + 1) if n in claimed} - {entry.n for entry in entries}
    exact = {n for n, step in reports.killed_at if step}
    return {
        "kills": len(reports.killed_at),
        "kills_between": sum(bool(step) for _, step in reports.killed_at),
        "messages": reports.submitted_upto,
        "told_duplicate": len(reports.responses["duplicate"]),
        "lost_for_good": len(lost),
        "lost_between": len(lost & exact),
        "holes": last_seq - len({entry.seq for entry in entries}),
    }


def unexplained(reports: SenderReports, entries: Sequence[StreamEntry], claimed: Collection[int], bodies: Bodies) -> list[str]:
    """Describe the anomalies that a crash cannot explain. Any such anomaly invalidates the loss counts."""
    times = Counter(entry.n for entry in entries)
    submitted, stored = set(range(1, reports.submitted_upto + 1)), reports.responses["stored"]
    return [
        *(f"message {n} is not in the stream, and has no dedupe key" for n in submitted - set(times) - set(claimed)),
        *(f"message {n} was never answered" for n in submitted - stored - reports.responses["duplicate"]),
        *(f"message {n} is in the stream {count} times" for n, count in times.items() if count > 1),
        *(f"message {one.n} has another body" for one in entries if one.body != bodies([one.n])[0]),
        *(f"message {n} was reported as stored, but is missing" for n in stored - set(times)),
    ]
