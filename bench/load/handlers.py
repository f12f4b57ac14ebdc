"""The handler that `bench handlers` runs, and its loads.

A session's state holds the count of its messages and a CRC of their numbers. Together these reveal lost, duplicated and
reordered messages.
"""

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Final
from zlib import crc32

import psutil

from trilogue.actors.protocol.delivery.shares import divide, share_of
from trilogue.actors.protocol.errors import ProofOfLoss
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies, Verdicts
from trilogue.bench.load.driver import LoadTarget, Parent, Report, disable_gc, jobs_of
from trilogue.bench.load.machine import largest_memory_mib
from trilogue.bench.load.sending import ClientLoad
from trilogue.bench.load.workload import Workload
from trilogue.client import Client, Message
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, workers_of
from trilogue.cluster.app import App
from trilogue.commits.commit import GroupSessionNames, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event

PREFIX: Final = "handled/"
PROBE: Final = f"{PREFIX}probe"
BODY: Final = bytes(256)
NAMES: Final = GroupSessionNames("bench", 0, 1)  # the system has one partition

app = App(NAMES.group, begin="now")


@app.on(f"{PREFIX}*")
def count(event: Event, ctx: Context) -> None:
    state = ctx.state
    state["count"] = state.get("count", 0) + 1
    state["crc"] = crc32(event.body[: limits.BODY_BYTES_MIN], state.get("crc", 0))


@dataclass(frozen=True, slots=True, kw_only=True)
class HandledReport(Report):
    """A report on handled messages. `seconds` lasts from the first send to the last commit of any session.

    `memory_mib` has the memory use of each role's largest process, sampled once per second.
    """

    commits: int
    memory_mib: dict[str, list[float]]


async def worker_pids(client: Client) -> list[int]:
    """Wait for both workers and return their PIDs. The one that handles the probes comes first."""
    while True:
        workers = await workers_of(PartitionAccess(parts_of(client), 0), NAMES)
        if [*workers.values()] == [True, True]:
            names = sorted(workers)
            if not divide(names, 0)[0] >> share_of(PROBE) & 1:
                names.reverse()
            return [int(name.rpartition(":")[2]) for name in names]
        await asyncio.sleep(limits.POLL_S)


async def send_to_handlers(parent: Parent, *, target: LoadTarget, workload: Workload, warm_up: int) -> Verdicts:
    """Send like `send_all`, wait until all messages are handled, and check each state against what was sent."""
    async with ClientLoad(parent, target, workload) as load:
        roles = {"worker": await worker_pids(load.client), **target.pids}
        workers = [*map(psutil.Process, roles["worker"])]
        memory_mib: dict[str, list[float]] = {role: [] for role in roles}

        async def watch() -> None:
            while True:
                for role, pids in roles.items():
                    memory_mib[role].append(largest_memory_mib(pids))
                if sum(one.cpu_percent() for one in workers) > 100 * limits.QUIET_CORES:  # a busy worker is not hung
                    parent.done += 1
                await asyncio.sleep(1.0)

        async def until_handled(upto: int) -> None:
            await load.submit_all(upto)
            await app.state(load.client, PROBE, after=await load.client.send(PROBE, BODY), timeout_s=None)

        watching = asyncio.create_task(watch())
        parent.enter("warming up", warm_up)
        await until_handled(warm_up)
        await load.end_warm_up()
        async for job in jobs_of(parent):
            async with load.clock(job, workload.messages - warm_up):
                began_s = time.time()
                await until_handled(workload.messages)
                seconds = time.time() - began_s
            watching.cancel()
            commits = await _verify_states(parent, load.client, workload, load.verdict)
            seconds = max(seconds, max(one.stored_at_us for one in commits) / 1e6 - began_s)
            count = sum(one.seq for one in commits)
            parent.send(load.report(HandledReport, seconds=seconds, commits=count, memory_mib=memory_mib))
        load.checked_acks()
        return {job.prefix: load.verdict}


async def _verify_states(parent: Parent, client: Client, workload: Workload, verdict: Anomalies) -> list[Message]:
    """Check all states against the workload, and return each session's last commit."""
    parent.enter("reading the states", len(workload.names))
    wanted: dict[str, tuple[int, int]] = {}
    for session, body in workload.items(0, workload.messages):
        messages, crc = wanted.get(session, (0, 0))
        wanted[session] = messages + 1, crc32(body[: limits.BODY_BYTES_MIN], crc)
    commits = list[Message]()

    async def verify(session: str) -> None:
        messages, crc = wanted[session]
        while True:  # If a session never finishes, the lack of progress stops the benchmark.
            last = await client.history(NAMES.commits(session), last=1)
            if last and (commit := commit_of(last[0].body)).cursor >= messages:
                break
            await asyncio.sleep(limits.POLL_S)
        verify_state(session, unpack(commit.state), messages, crc, verdict)
        commits.extend(last)
        parent.done += 1

    await for_each(wanted, verify, limits.READ_AT_ONCE_SESSIONS)
    return commits


def verify_state(session: str, state: dict[str, int], messages: int, crc: int, verdict: Anomalies) -> None:
    verdict.check_count(f"the count of {session}", state["count"], messages)
    if state["count"] == messages and state["crc"] != crc:
        verdict.found("reordered", f"{session} has handled other messages, or in another order")


@contextlib.asynccontextmanager
async def _prober(client: Client) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yield a function that sends a message and returns once a subscriber has received the handler's commit."""
    async with client.subscribe(NAMES.commits(PROBE), after=None) as commits:

        async def probe() -> None:
            seq = (await client.send(PROBE, BODY)).seq
            while (commit := commit_of((await anext(commits)).body)).cursor < seq:
                pass
            if unpack(commit.state)["count"] != seq:
                raise ProofOfLoss(f"{PROBE} has {seq} messages, and its state has counted {unpack(commit.state)['count']}")

        yield probe


async def _timed(parent: Parent, once: Callable[[], Awaitable[object]], times: int, gap_s: float = 0.0) -> list[int]:
    waits_ns = []
    for _ in range(times):
        if gap_s:
            await asyncio.sleep(gap_s)
        began_ns = time.monotonic_ns()
        await once()
        waits_ns.append(time.monotonic_ns() - began_ns)
        parent.done += 1
    return waits_ns


async def waits(parent: Parent, target: LoadTarget, probes: int) -> dict[str, list[int]]:
    """Measure the latencies of single messages. Return a list of latencies in ns for each kind of measurement.

    A `plain` latency ends at the ack, and a `handled` latency ends at the handler's commit. For the keys that end in `_alone`,
    each message reaches an idle system. For the other keys, messages are sent back to back.
    """
    parent.enter("handling one by one")
    disable_gc()
    found: dict[str, list[int]] = {"plain": [], "handled": [], "plain_alone": [], "handled_alone": []}

    async def both_ways(name: str, once: Callable[[], Awaitable[object]], times: int) -> None:
        found[f"{name}_alone"] += await _timed(parent, once, math.ceil(times * limits.ALONE_SHARE), limits.ALONE_GAP_S)
        found[name] += await _timed(parent, once, times)

    async with target.client() as client, _prober(client) as probe:
        # Alternate sends with and without running workers, so that drift in the machine's speed affects both equally.
        for done in range(0, probes, limits.PROBES_PER_ROUND):
            times, workers = min(limits.PROBES_PER_ROUND, probes - done), await worker_pids(client)
            for worker in workers:
                os.kill(worker, signal.SIGSTOP)
            try:
                await both_ways("plain", lambda: client.send("plain/probe", BODY), times)
            finally:
                for worker in workers:
                    os.kill(worker, signal.SIGCONT)
            await probe()
            await both_ways("handled", probe, times)
    return found


async def stalls(parent: Parent, target: LoadTarget, kills: int) -> list[int]:
    """Kill the probes' worker `kills` times. Return the time in ns from each kill until a later message is handled."""
    parent.enter("killing workers")
    stalls_ns: list[int] = []
    async with target.client() as client, _prober(client) as probe:
        for _ in range(kills):
            await worker_pids(client)
            await _timed(parent, probe, limits.PROBES_BEFORE_A_KILL)
            os.kill((await worker_pids(client))[0], signal.SIGKILL)
            stalls_ns += await _timed(parent, probe, 1)
    return stalls_ns


async def first_handled(parent: Parent, target: LoadTarget) -> list[int]:
    """Wait until a new message is handled, and return the workers' PIDs."""
    parent.enter("waiting for the workers")
    async with target.client() as client, _prober(client) as probe:
        await probe()
        return await worker_pids(client)
