"""The users and the checks of `bench chat --workloads neighbours`, on a `TestSystem` and without processes."""

import asyncio
import time
from collections import Counter

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.load.calls import APPS, Tally
from trilogue.bench.load.neighbours import Footprint, HeavyReport, HeavyUser, LightReport, LightUser, Timing, check_stored
from trilogue.bench.scenarios.chat import Beside
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


@pytest.fixture
def run():
    """Return a function that runs `work(client)` for a sender, on a system with the worker."""

    async def with_client(work, sender):
        async with system.async_client(sender=sender) as client:
            return await work(client)

    with TestSystem(partitions=2) as system:
        system.start(APPS["neighbours"])
        yield lambda work, sender="user": asyncio.run(with_client(work, sender))


def anomalies(run, footprint):
    verdict = run(lambda client: check_stored(client, footprint), "checker")
    return verdict.lost, verdict.duplicated, verdict.reordered


@pytest.mark.part("programs")
def test_the_light_user_keeps_its_schedule_and_counts_a_stall_for_each_operation_that_was_due(run):
    async def stalled(client):
        running = asyncio.ensure_future(LightUser(client, "user").run(0.4))
        await asyncio.sleep(0)
        time.sleep(1)  # noqa: ASYNC251
        return time.monotonic(), await running

    resumed_s, report = run(stalled)
    timings, footprint = report.timings, report.footprint
    schedule = sorted((one.due_s, operation) for operation, all_ in timings.items() for one in all_)
    assert [operation for _, operation in schedule] == ["send", "read", "call"] * 20
    assert [due_s - schedule[0][0] for due_s, _ in schedule] == pytest.approx([k / 150 for k in range(60)], abs=1e-6)
    assert all(one.due_s + one.latency_s >= resumed_s for all_ in timings.values() for one in all_)
    assert (footprint.messages.total(), footprint.calls.total(), len(footprint.messages)) == (20, 20, 16)
    assert anomalies(run, footprint) == (0, 0, 0)


@pytest.mark.parametrize(
    ("load", "bytes_max", "sessions", "stored"),
    [
        ("pipelined", 2**17, 64, 512),
        ("bulk", 2**17, 64, 512),
        ("new-sessions", 2**16, 256, 256),
        ("large", 3 * 2**20, 3, 3),
        ("one-way-calls", 2**14, 64, 64),
    ],
)
def test_a_heavy_user_ends_at_its_limit_on_disk_space_and_is_verified(run, load, bytes_max, sessions, stored):
    footprint = run(lambda client: HeavyUser(client, "user", load, bytes_max).run()).footprint
    counts = footprint.messages + footprint.calls
    assert (len(counts), counts.total()) == (sessions, stored)
    assert anomalies(run, footprint) == (0, 0, 0)


@pytest.mark.parametrize(
    ("expected", "found"),
    [
        ({}, (0, 0, 0)),
        ({"messages": Counter(s=3)}, (1, 0, 0)),
        ({"messages": Counter(s=1)}, (0, 1, 0)),
        ({"messages": Counter(s=1), "unsure": Counter(s=1)}, (0, 0, 0)),
        ({"body": b"y"}, (2, 0, 0)),
        ({"calls": Counter(a=2)}, (1, 0, 0)),
    ],
)
def test_the_check_finds_a_difference_between_what_was_acked_and_what_is_stored(run, expected, found):
    async def store(client):
        await client.send("s", b"x")
        await client.send("s", b"x")
        await client.actor(Tally, "a").add()

    run(store)
    acked = {"body": b"x", "messages": Counter(s=2), "calls": Counter(a=1)}
    assert anomalies(run, Footprint("user", **acked | expected)) == found


def test_the_check_finds_a_call_that_has_run_twice(run, monkeypatch):
    def add_twice(self):
        self.count += 2
        return self.count

    with monkeypatch.context() as patched:
        patched.setattr(Tally, "add", add_twice)
        run(lambda client: client.actor(Tally, "a").add())
    assert anomalies(run, Footprint("user", calls=Counter(a=1))) == (0, 1, 0)


def test_only_operations_that_were_due_while_the_heavy_user_ran_are_measured():
    timings = [Timing(k, k / 1000, False) for k in range(1, 401)]
    light = LightReport(timings=dict.fromkeys(("send", "read", "call"), timings), footprint=Footprint("light"))
    figures = Beside.of("large", light, HeavyReport(7.0, 100.0, Footprint("heavy"))).as_json()
    assert (figures["call"], figures["seconds"], figures["heavy_per_s"]) == ({"p50_ms": 50, "p99_ms": 99}, 2, 7)
    with pytest.raises(Unavailable, match="disk space"):
        Beside.of("large", light, HeavyReport(7.0, 0.0, Footprint("heavy")))
