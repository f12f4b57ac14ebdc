"""The pure parts of `bench throughput`: its skew, its reader's checks, its disk budget, and the conditions of a result."""

from types import SimpleNamespace

import numpy as np
import pytest

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench.harness.baseline import HardwareBaseline
from trilogue.bench.load.checker import ArrivalChecker
from trilogue.bench.load.driver import DiskBudget
from trilogue.bench.load.workload import at_random
from trilogue.cli.main import run

GIB = 1 << 30


def test_help_leads_with_the_five_benchmarks_that_size_a_system(capsys):
    assert run(["bench", "--help"]) == 0
    names = [
        line.split()[0]
        for line in capsys.readouterr().out.partition("--help")[2].splitlines()
        if line[:2] == "  " and line[2].islower()
    ]
    assert names[:5] == ["throughput", "calls", "failover", "scale", "peers"]
    assert {"chat", "idle"} <= {*names[5:]}


@pytest.mark.parametrize(("skew", "shares"), [(0, [1 / 3] * 3), (1, [6 / 11, 3 / 11, 2 / 11]), (2, [36 / 49, 9 / 49, 4 / 49])])
def test_the_sessions_shares_follow_zipfs_law(skew, shares):
    order = at_random(20_000, 3, 8, seed=1, skew=skew).order
    assert np.bincount(order) / len(order) == pytest.approx(shares, abs=0.015)


def delivered(workload, count):
    seqs = dict.fromkeys(workload.names, 0)
    for session, body in workload.items(0, count):
        seqs[session] += 1
        yield SimpleNamespace(session=session, seq=seqs[session], body=body)


@pytest.mark.parametrize(
    ("change", "found"),
    [
        (lambda messages: messages[:25], None),
        (lambda messages: messages[:24], "lost"),
        (lambda messages: messages[:26], "duplicated"),
        (lambda messages: [*messages[:25], messages[12]], "duplicated"),
        (lambda messages: [*messages[:24], SimpleNamespace(**vars(messages[24]) | {"body": messages[14].body})], "lost"),
    ],
)
def test_the_reader_checks_a_workload_that_repeats(change, found):
    workload = at_random(10, 3, 16, seed=1)
    checker = ArrivalChecker(workload)
    numbers = checker.add(change([*delivered(workload, 30)]))
    verdict = checker.end(sent=25)
    assert numbers[:24] == [*range(24)]
    assert [kind for kind in ("lost", "duplicated", "reordered") if getattr(verdict, kind)] == ([found] if found else [])


def status(*stores, keep_bytes=0):
    rows = [
        {"name": f"store-{k}", "url": url, "address": f"{host}:{k}", "disk_bytes_free": free, "bytes": GIB}
        for k, (host, url, free) in enumerate(stores, 1)
    ]
    return {"partitions": [{"copies": 3}], "stores": rows, "retention": {"keep_bytes": keep_bytes}}


APART = [("10.0.0.1", "", 60 * GIB), ("10.0.0.2", "", 12 * GIB), ("10.0.0.3", "", 60 * GIB)]


@pytest.mark.parametrize(
    ("found", "gib", "named"),
    [
        (status(*APART), 6, "store-2"),
        (status(*[("10.0.0.1", "", 60 * GIB)] * 4), 10, "3 copies"),
        (status(*APART, keep_bytes=9 * GIB), 4, "--keep-bytes"),
        (status(*APART, keep_bytes=GIB // 2), 0, "--keep-bytes"),
        (status(*APART, ("10.0.0.1", "redis://10.0.0.9", None)), 2, "store-4"),
    ],
)
def test_the_budget_is_half_of_the_room_on_the_fullest_store(found, gib, named):
    budget = DiskBudget.of(found)
    assert budget.bytes_max == gib * GIB
    assert named in budget.text


def test_small_messages_and_new_sessions_count_with_their_overhead():
    budget = DiskBudget(1_000_000, "a test")
    budget.check(900, 1000, sessions=1)
    budget.check(100, 8, sessions=1_000_000)
    for messages, body_bytes, sessions in (1000, 1000, 1), (100_000, 8, 1), (2000, 8, 2000):
        with pytest.raises(UsageError, match="disk budget"):
            budget.check(messages, body_bytes, sessions)


@pytest.mark.parametrize(("body_bytes", "bodies_each"), [(256, 256), (1000, 65), (1 << 20, 1)])
def test_the_floor_counts_bodies_of_the_benchmarks_size_and_knows_its_drift(body_bytes, bodies_each):
    before, after = (HardwareBaseline([1], [frame_ns] * 2, body_bytes) for frame_ns in (1000, 3000))
    merged = before.merged_with(after)
    assert (merged.messages, merged.spread) == (4 * bodies_each, pytest.approx(3))
