"""`trilogue bench chat`, `calls`, `scale` and `peers`, shortened, as a user runs them."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from local_system.system import directory_on_disk
from trilogue.bench.scenarios.peers import PEERS

pytestmark = pytest.mark.long


def bench(arguments):
    place = directory_on_disk("trilogue-callers-")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    options = f"{arguments} --seconds 1 --data data --json all.json --plot all.png"
    try:
        command = [sys.executable, "-m", "trilogue.cluster", "bench", *options.split()]
        done = subprocess.run(command, env=kept, cwd=place, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, (done.stdout, done.stderr)
        assert (place / "all.png").read_bytes().startswith(b"\x89PNG")
        result = json.loads((place / "all.json").read_text())
    finally:
        shutil.rmtree(place)
    assert (result["lost"], result["duplicated"], result["reordered"]) == (0, 0, 0)
    return result


def test_the_chat_benchmark_runs_every_workload_in_two_processes():
    result = bench("chat --processes 2")
    assert [one["workload"] for one in result["workloads"]] == ["lone", "callers", "new-sessions", "history"]
    assert result["settings"]["partitions"] == 1


def test_the_chat_benchmark_runs_the_neighbours():
    result = bench("chat --workloads neighbours")
    quiet, control, *others = result["neighbours"]
    assert [(one["load"], one["heavy_per_s"]) for one in (quiet, control)] == [("quiet", None), ("busy-core", None)]
    assert [one["load"] for one in others] == ["reads", "pipelined", "large", "new-sessions", "one-way-calls", "bulk"]
    assert all(one["heavy_per_s"] > 0 and one["call"]["p99_ms"] >= one["call"]["p50_ms"] > 0 for one in others)


def test_the_scale_benchmark_runs_every_workload_on_simulated_machines():
    result = bench("scale --machines 3 --repeats 2")
    assert result["simulated"]
    assert (result["cores_each"] is None) != (result["why_uncapped"] is None)
    callers = {name: [run["callers"] for run in point["runs"]] for name, (point,) in result["scaling"].items()}
    assert callers == {"sends": [192, 192], "calls": [192, 192], "pipelined": [3, 3]}
    pipelined = sum(run["operations"] for run in result["scaling"]["pipelined"][0]["runs"])
    assert [(row["partitions"], row["messages"]) for row in result["rows"]] == [(3, pipelined)]


def test_the_scale_benchmark_reports_the_efficiency_beside_separate_systems():
    result = bench("scale --machines 1,2 --workloads calls --rounds 1 --control")
    large, control = result["scaling"]["calls"][-1], result["control"]["calls"]
    assert (control["systems"], control["machines"], large["machines"]) == (2, 2, 2)
    assert all(control["cpu_us_per_operation"].values())
    ratio = large["operations_per_s"]["median"] / control["operations_per_s"]["median"]
    assert control["efficiency"] == pytest.approx(ratio, abs=0.01)


def test_the_calls_benchmark_runs_every_workload():
    """If Restate is installed, the benchmark also compares trilogue with it."""
    restate = shutil.which("restate-server")
    result = bench("calls --processes 2 --rounds 1" + (f" --restate {restate}" if restate else ""))
    assert [one["system"] for one in result["systems"]] == ["trilogue", *(["Restate"] if restate else [])]
    ours, plain = (system["workloads"][1]["operations_per_s"] for system in (result["systems"][0], result["ray_actor"]))
    assert result["ray_actor"]["trilogue_ratios"]["callers"]["median"] == pytest.approx(ours / plain, rel=0.01)
    counters = ["lone", "callers", "read-only", "new-actors"]
    workflows = ["one-step", "five-steps", "three-children", "lone-steps", "lone-children", "fan-out"]
    for system in (*result["systems"], result["ray_actor"]):
        names = counters if system is result["ray_actor"] else counters + workflows
        assert [one["workload"] for one in system["workloads"]] == names
        assert all(one["operations"] and one["cpu_us_per_operation"]["worker"] for one in system["workloads"])
    own, [tasks] = result["systems"][0]["workloads"], result["ray_tasks"]["workloads"]
    assert [one["operations"] / one["sessions"] for one in (*own[4:], tasks)] == [1, 1, 1, 500, 200, 1_000, 1_000]
    assert result["messages"] == sum(one["operations"] for one in own[:4])
    ratio = own[-1]["operations_per_s"] / tasks["operations_per_s"]
    assert result["ray_tasks"]["trilogue_ratios"]["fan-out"]["median"] == pytest.approx(ratio, rel=0.01)
    if restate:
        ours, theirs = (system["workloads"][1]["operations_per_s"] for system in result["systems"])
        assert result["systems"][1]["trilogue_ratios"]["callers"]["median"] == pytest.approx(ours / theirs, rel=0.01)


@pytest.mark.parametrize("peer", PEERS, ids=lambda peer: peer.name)
def test_the_peers_benchmark_runs_every_supported_workload_in_each_configuration(peer):
    if advice := peer.missing():
        pytest.skip("; ".join(advice))
    systems = bench(f"peers --peers {peer.name} --warm-up 1 --rounds 2")["systems"]
    assert [one["configuration"] for one in systems] == (["default"] if peer.name == "trilogue" else ["default", "syncing"])
    names = ["lone", "callers", "new-sessions", "history", "pipelined", "failover", "cold-reads", "bulk"]
    names += ["read-bulk", "chat", "read-chat", "orders", "read-orders"]
    for system in systems:
        measured = [one["workload"] for one in system["workloads"] if one["operations"]]
        assert measured == [name for name in names if name not in system["unsupported"]]
        assert ("cold-reads" in measured) == (peer.name in ("trilogue", "redis"))
        assert (system["stall_ms"] is None) == (peer.name == "redis")
