"""`trilogue bench failover`: victim selection, recovery detection and stall measurement."""

import math
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.sending import SteadyReport
from trilogue.bench.scenarios.failover import (
    BEFORE_MS,
    MS,
    FaultImpact,
    FaultTarget,
    Injection,
    choose,
    measure_impact,
    recovery_problem,
    signal_victim,
)

PID = os.getpid()
SERVED = {0: "session-0", 1: "session-1"}


def status(
    served: dict[int, str] = SERVED, *, missing: Sequence[str] = (), without: str = "", **of_actor: Any
) -> dict[str, Any]:
    """Return a status with two partitions, a spare SessionActor and four stores. `of_actor` overrides fields of session-0."""
    names = {"session": ["session-0", "session-1", "session-2"], "store": [f"store-{k}" for k in range(1, 5)]}
    names["supervisor"] = ["supervisor"]
    actors = {
        name: {"name": name, "role": role, "pid": PID, "address": "127.0.0.1:1", "state": "open", "epoch": 5}
        for role, of_role in names.items()
        for name in of_role
        if name != without
    }
    for name in set(names["session"]) - set(served.values()) - {without}:
        actors[name]["state"] = "spare"
    actors["session-0"] |= of_actor
    partitions = [
        {"partition": k, "state": "open", "actor": name, "copies": 3, "stores": [f"store-{k + one}" for one in (1, 2, 3)]}
        for k, name in served.items()
    ]
    return {"actors": actors, "partitions": partitions, "missing": list(missing)}


def test_the_benchmark_picks_each_active_writer_or_replica_in_turn_as_the_target_of_a_fault() -> None:
    moved = status({0: "session-2", 1: "session-1"})
    assert [choose(moved, "session", turn).name for turn in range(3)] == ["session-2", "session-1", "session-2"]
    assert choose(moved, "session", 0) == FaultTarget("session-2", PID, [0], 5)
    stores = [choose(moved, "store", turn) for turn in range(5)]
    assert [one.name for one in stores] == ["store-1", "store-2", "store-3", "store-4", "store-1"]
    assert [one.partitions for one in stores[:4]] == [[0], [0, 1], [0, 1], [1]]
    assert choose(moved, "supervisor", 7) == FaultTarget("supervisor", PID, [0, 1], 0)


def test_fault_target_must_be_a_local_ray_actor_that_serves_a_partition() -> None:
    waiting = status()
    waiting["partitions"][0] |= {"state": "waiting: store-2 does not answer"}
    with pytest.raises(Unavailable, match="no session to kill"):
        choose(waiting, "session", 0)
    with pytest.raises(UsageError, match="does not run on this machine"):
        choose(status(address="10.0.0.7:1"), "session", 0)
    with pytest.raises(Unavailable, match="is not a Ray actor"):
        signal_victim(FaultTarget("session-0", PID, [0]), signal.SIGKILL)


def test_the_benchmark_records_the_time_before_and_after_it_signals_the_target_process() -> None:
    victim = subprocess.Popen(["ray::not", "60"], executable="/bin/sleep")
    named = Path(f"/proc/{victim.pid}/cmdline")
    while not named.read_bytes():  # the command line is briefly empty after exec
        assert victim.poll() is None
    fault = signal_victim(FaultTarget("session-0", victim.pid, [2], 9), signal.SIGKILL)
    assert victim.wait() == -signal.SIGKILL
    assert fault.before_ns <= fault.after_ns


@pytest.mark.parametrize(
    ("now", "killed_pid", "why"),
    [
        (status(), 0, ""),
        (status({0: "session-2", 1: "session-1"}), 0, ""),  # any spare may have taken over
        (status(), PID, "still seems to answer"),
        (status(missing=["session-3"]), 0, "session-3 does not answer"),
        (status(without="store-4"), 0, "3 of 4 actors with the role store"),
        (status(state="warming up"), 0, "session-0 is warming up"),
        (status({0: "session-2", 1: "session-1"}, state="open"), 0, "two SessionActors serve"),
    ],
    ids=range(7),
)
def test_system_has_recovered_when_every_actor_and_copy_is_back(now: dict[str, Any], killed_pid: int, why: str) -> None:
    found = recovery_problem(now, status(), 3, killed_pid)
    assert why in found
    assert bool(found) == bool(why)


def test_partition_with_a_missing_copy_has_not_recovered() -> None:
    now = status()
    now["partitions"][1] |= {"copies": 2}
    assert "2 of 3 copies" in recovery_problem(now, status(), 3)


# ------------------------------------------------------------------ stalls, from (submit ms, ack ms, epoch)

Told = Sequence[tuple[float, float, int]]


def report(told: Told) -> SteadyReport:
    """Build a report from tuples in submission order."""
    acked = sorted(range(len(told)), key=lambda k: told[k][1])
    return SteadyReport(
        messages=len(told), seconds=1.0, cpu_s={}, verdict=Anomalies(), numbers=np.array(acked),
        submitted_ns=np.array([int(told[k][0] * MS) for k in acked]), acked_ns=np.array([int(told[k][1] * MS) for k in acked]),
        epochs=np.array([epoch for _, _, epoch in told]),
    )  # fmt: skip


def kill(before: float, after: float | None = None, *partitions: int, epoch: int = 0) -> Injection:
    after = before if after is None else after
    return Injection(FaultTarget("it", 1, list(partitions) or [0], epoch), int(before * MS), int(after * MS))


def of(told: Told, *faults: Injection, partitions: int = 1, paused: bool = False) -> FaultImpact:
    return measure_impact(faults, report(told), np.arange(partitions), paused=paused)


def test_stall_ends_with_the_first_ack_of_a_message_submitted_after_the_fault() -> None:
    told = [(1000, 1001, 1), (1009, 1300, 2), (1010, 1290, 2), (1011, 1500, 2), (1012, 1450, 2), (1460, 1461, 2)]
    found = of(told, kill(1010, epoch=1))
    assert (found.stalls_ms, found.ended_by, found.stale) == ([440], [2], [])


def test_a_message_submitted_while_the_kill_signal_was_being_sent_does_not_end_the_stall() -> None:
    """The signal was sent between 1010 and 1012 ms, so a message submitted at 1011 ms may have been acked before it."""
    assert of([(1011, 1011.5, 1), (1013, 1200, 2)], kill(1010, 1012, epoch=1)).stalls_ms == [190]


def test_stall_lasts_until_every_affected_partition_has_acked() -> None:
    told = [(1000, 1001, 1), (1000, 1001, 7), (1011, 1200, 2), (1012, 1013, 7), (1014, 1300, 2), (1015, 1320, 7)]
    faults = [kill(1010, None, 0), kill(1010, None, 1), kill(1010, None, 0, 1)]
    found = [of(told, fault, partitions=2) for fault in faults]
    assert [one.stalls_ms for one in found] == [[190], [3], [190]]
    assert found[0].epochs == [[1, 2], [7]]
    assert found[0].longest_gap_ms == 307, "between two acks of one partition"


def test_fault_without_a_later_ack_raises_instead_of_reporting_a_short_stall() -> None:
    with pytest.raises(Unavailable, match="fault 2: partition 0 acked nothing"):
        of([(1000, 1001, 1), (1011, 1100, 2)], kill(1010), kill(2010))


@pytest.mark.guarantee("G9")
def test_acks_from_a_deposed_or_killed_writer_are_stale() -> None:
    slept = [(1000, 1001, 4), (1011, 1200, 5), (1012, 4011, 4), (1013, 4012, 5)]
    assert len(of(slept, kill(1010, epoch=4), paused=True).stale) == 1, "it lost its partition, woke up, and acked"
    lives = [(1000, 1001, 4), (1011, 1012, 4), (1013, 1200, 5)]
    assert len(of(lives, kill(1010, epoch=4)).stale) == 1, "a killed writer acks nothing that was submitted afterwards"
    assert of(lives, kill(1010)).stale == [], "a store has no epoch"
    assert of(lives, kill(1010, epoch=4), paused=True).stale == [], "a paused writer may resume unless deposed"


def test_ack_timeline_of_a_fault_ends_at_the_next_fault() -> None:
    told = [(1000, 1005, 1), (1000, 1006, 1), (1011, 1035, 2), (1012, 1036, 2), (1900, 1901, 2), (2001, 2002, 2)]
    first, second = of(told, kill(1010, epoch=1), kill(1110)).strips
    zero = int(BEFORE_MS / 10)
    assert (first[zero - 1], first[zero], first[zero + 2]) == (2, 0, 2)
    assert math.isnan(first[zero + 10])
    assert second[zero - 8] == 2
