"""The load of `bench finding`: many sessions and one long session, then listings, seeks by time and plain sends."""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import numpy as np

from trilogue.actors.runtime.clocks import EPOCH
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import LoadTarget, Report, disable_gc
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Ints
from trilogue.client import Ack, Client

LONG: Final = "long"
PAGE_SESSIONS: Final = 100
PROBES: Final = 300
BATCH_MESSAGES: Final = 256
IN_FLIGHT_MESSAGES_MAX: Final = 1_024
"""High enough to keep all processes busy, and low enough that even a slow machine acks before the client resends."""
LONG_SENDERS: Final = 32
"""The long session has many senders, so that its runs are short, as in a chat."""
BODY: Final = bytes(64)


@dataclass(frozen=True, slots=True, kw_only=True)
class FindingReport(Report):
    """The latencies of listings and of seeks by time. The inherited fields describe the plain sends."""

    pages_ns: Ints
    seeks_ns: Ints


def name_of(number: int) -> str:
    """Return the name of session `number`. The 100 names that share all but two digits fill exactly one page of a listing."""
    return f"chat-{number:08}"


async def grow(parent: Parent, target: LoadTarget, before: int, size: int, seed: int) -> None:
    """Grow the system from `before` to `size` sessions, created in random order. Grow the long session to `size` messages."""
    numbers = [*range(before, size)]
    random.Random(seed).shuffle(numbers)
    async with target.client() as client:
        parent.enter(f"growing to {size:,} sessions and messages", len(numbers))
        disable_gc()
        in_flight = deque[asyncio.Future[Ack]]()
        for first in range(0, len(numbers), BATCH_MESSAGES):
            for k, number in enumerate(numbers[first : first + BATCH_MESSAGES], first):
                in_flight.append(client.post(name_of(number), BODY))
                in_flight.append(client.post(LONG, BODY, sender=f"sender-{k % LONG_SENDERS}"))
            await asyncio.sleep(0)
            while len(in_flight) > IN_FLIGHT_MESSAGES_MAX:
                await in_flight.popleft()
            parent.done = min(first + BATCH_MESSAGES, len(numbers))
        await asyncio.gather(*in_flight)


async def probe(parent: Parent, target: LoadTarget, size: int, seed: int) -> FindingReport:
    """Alternate between a plain send, a listing by a random prefix, and a read from a random time. Check every response."""
    rng, verdict = random.Random(seed), Anomalies()
    sends, pages, seeks = (list[tuple[int, int]]() for _ in range(3))
    async with target.client() as client:
        await client.send("plain", BODY)
        await client.sessions(limit=PAGE_SESSIONS)
        parent.enter(f"finding among {size:,}", PROBES)
        for _ in range(PROBES):
            await _timed(client.send("plain", BODY), sends)
            await _list_page(client, rng.randrange(size // PAGE_SESSIONS) * PAGE_SESSIONS, pages, verdict)
            await _find_time(client, rng.randrange(size) + 1, seeks, verdict)
            parent.done += 1
    submitted_ns, acked_ns = np.array(sends).T
    return FindingReport(
        messages=PROBES,
        seconds=float(_waits(sends).sum()) / 1e9,
        cpu_s={},
        verdict=verdict,
        submitted_ns=submitted_ns,
        acked_ns=acked_ns,
        pages_ns=_waits(pages),
        seeks_ns=_waits(seeks),
    )


async def _list_page(client: Client, first: int, times: list[tuple[int, int]], verdict: Anomalies) -> None:
    pattern = f"{name_of(first)[:-2]}*"
    page = await _timed(client.sessions(pattern, limit=PAGE_SESSIONS), times)
    if [(one.session, one.first_seq, one.last_seq) for one in page] != [
        (name_of(first + k), 1, 1) for k in range(PAGE_SESSIONS)
    ]:
        verdict.found("lost", f"{pattern} gave {len(page)} sessions, starting with {page[:2]}")
    elif page[-1].last_stored_at_us != (await client.history(page[-1].session, limit=1))[0].stored_at_us:
        verdict.found("reordered", f"{page[-1]} is listed with a different time than its last message has")


async def _find_time(client: Client, seq: int, times: list[tuple[int, int]], verdict: Anomalies) -> None:
    time_us = (await client.history(LONG, seq - 1, 1))[0].stored_at_us
    found = await _timed(client.history(LONG, limit=1, since=EPOCH + timedelta(microseconds=time_us)), times)
    if not found or found[0].stored_at_us != time_us:
        verdict.found("lost", f"the time of seq {seq} gave {found}")
    elif found[0].seq > 1 and (await client.history(LONG, found[0].seq - 2, 1))[0].stored_at_us >= time_us:
        verdict.found("lost", f"the time of seq {seq} gave seq {found[0].seq}, but the message before that is not older")


async def _timed[Result](call: Awaitable[Result], times: list[tuple[int, int]]) -> Result:
    began_ns = time.monotonic_ns()
    result = await call
    times.append((began_ns, time.monotonic_ns()))
    return result


def _waits(times: Iterable[tuple[int, int]]) -> Ints:
    return np.array([ended_ns - began_ns for began_ns, ended_ns in times])
