"""The machines of `bench scale`: how many there are, how they are capped, and how their results are summarised."""

import os
import subprocess
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.bench.harness import fleet
from trilogue.bench.harness.fleet import CpuController, cpu_controller
from trilogue.bench.load.callers import CALLERS
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.output.plots import rate_by_machines
from trilogue.bench.output.report import Measurement
from trilogue.bench.scenarios.scale import ScalePoint


def process_in(folder, memberships, *mounts):
    """Write the /proc files of a process. Each mount is its root, its directory's name, its type and its options."""
    (folder / "cgroup").write_text(memberships)
    lines = [f"30 20 0:26 {root} {folder / at} rw shared:4 - {kind} cgroup {options}\n" for root, at, kind, options in mounts]
    (folder / "mountinfo").write_text("".join(lines))
    return folder


@pytest.fixture
def unified(tmp_path, monkeypatch):
    """Plain files in the place of a v2 group with a quota of two of the host's eight cores."""
    home = tmp_path / "v2" / "job"
    home.mkdir(parents=True)
    (home / "cgroup.controllers").write_text("cpuset cpu memory\n")
    (home / "cgroup.subtree_control").write_text("\n")
    (home / "cpu.max").write_text("max 100000\n")
    (home.parent / "cpu.max").write_text("200000 100000\n")
    process = process_in(tmp_path, "0::/job\n", ("/", "v2", "cgroup2", "rw"))

    def mkdir(group):
        os.mkdir(group)
        (group / "cgroup.threads").touch()

    def rmdir(group):
        for file in group.iterdir():
            file.unlink()
        os.rmdir(group)

    monkeypatch.setattr(type(home), "mkdir", mkdir)
    monkeypatch.setattr(type(home), "rmdir", rmdir)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    monkeypatch.setattr(fleet, "cpu_controller", lambda: cpu_controller(process))
    return home


def test_a_container_on_a_hybrid_host_uses_its_v1_group(tmp_path):
    mounts = ("/", "v2", "cgroup2", "rw"), ("/", "set", "cgroup", "rw,cpuset"), ("/box", "v1", "cgroup", "rw,cpu,cpuacct")
    process = process_in(tmp_path, "3:cpuset:/\n2:cpu,cpuacct:/box/job\n0::/\n", *mounts)
    assert cpu_controller(process) == CpuController(1, tmp_path / "v1" / "job")


def test_v2_machines_share_three_quarters_of_the_quota_and_are_removed(unified):
    machines = fleet.simulated_fleet(None, None)
    assert machines.as_json() == {"simulated": True, "cores_each": 0.125, "why_uncapped": None}
    with machines.capped(fleet.SystemProcesses(2, [[11, 12]])):
        groups = sorted(unified.glob("trilogue-*"))
        found = [[(group / name).read_text() for name in ("cgroup.type", "cpu.max", "cgroup.procs")] for group in groups]
        assert found == [["threaded", "2500 20000", "11"], ["threaded", "2500 20000", "12"]]
        assert (unified / "cgroup.subtree_control").read_text() == "+cpu"
    assert [*unified.glob("trilogue-*")] == []
    assert (unified / "cgroup.subtree_control").read_text() == "-cpu"


def test_separate_systems_share_no_machine(unified):
    with fleet.simulated_fleet(None, None).capped(*(fleet.SystemProcesses(2, [pids]) for pids in ([11, 12], [21, 22]))):
        assert [(group / "cgroup.procs").read_text() for group in sorted(unified.glob("trilogue-*"))] == [
            "11",
            "12",
            "21",
            "22",
        ]


def test_real_machines_have_no_control():
    with pytest.raises(UsageError, match="only to simulated"):
        fleet.real_fleet(12, None, None).control_systems()


def test_only_the_groups_of_dead_benchmarks_are_cleared_away(unified):
    dead, *others = (unified / name for name in ("trilogue-bench-99999999-0", "trilogue-bench-1-0", "another"))
    for group in (dead, *others):
        group.mkdir()
    fleet.simulated_fleet(None, None)
    assert [group.exists() for group in (dead, *others)] == [False, True, True]


def test_machines_that_do_not_fit_the_host_are_refused(unified):
    with pytest.raises(UsageError, match="exceed this host's 2"):
        fleet.simulated_fleet([3, 6], 0.5)


def test_without_a_controller_the_reason_is_given_and_a_requested_cap_fails(unified):
    (unified / "cgroup.controllers").write_text("cpuset memory\n")
    machines = fleet.simulated_fleet(None, None)
    assert machines.kind == "uncapped simulated machines"
    assert "lacks the cpu controller" in machines.description
    with pytest.raises(Unavailable, match="lacks the cpu controller"):
        fleet.simulated_fleet(None, 0.1)


def test_an_interruption_returns_a_real_process_to_its_group():
    machines = fleet.simulated_fleet([1], None)
    if machines.controller is None:
        pytest.skip(machines.why_uncapped)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        membership = Path(f"/proc/{process.pid}/cgroup")
        before = membership.read_text()

        def interrupted():
            with machines.capped(fleet.SystemProcesses(1, [[process.pid]])):
                raise KeyboardInterrupt(membership.read_text())

        with pytest.raises(KeyboardInterrupt, match="trilogue-bench-"):
            interrupted()
        assert membership.read_text() == before
    assert [*machines.controller.home.glob(f"trilogue-bench-{os.getpid()}-*")] == []


@pytest.mark.parametrize(("available", "counts"), [(2, [1, 2]), (3, [1, 2, 3]), (10, [3, 6, 10]), (99, [3, 6, 12, 24, 48, 64])])
def test_real_machines_double_until_all_are_used(available, counts):
    assert fleet.real_fleet(available, None, None).counts == counts


@pytest.mark.parametrize(("counts", "cores", "cause"), [([3, 6], None, "only 4 machines"), (None, 0.5, "only to simulated")])
def test_a_cluster_refuses_what_it_cannot_provide(counts, cores, cause):
    with pytest.raises(UsageError, match=cause):
        fleet.real_fleet(4, counts, cores)


def test_the_speedup_is_the_median_of_the_rounds():
    def point(machines, *operations):
        runs = [
            Measurement(shape=CALLERS, messages=count, seconds=2.0, cpu_s={"client": 1.0}, verdict=Anomalies())
            for count in operations
        ]
        return ScalePoint(machines, Measurement.of_turns(runs), 0)

    found = point(12, 9000, 400, 500).as_json(point(3, 200, 20, 220))
    assert found["operations_per_s"] == {"median": 250, "min": 200, "max": 4500}
    assert (found["speedup"], found["ideal_speedup"], found["cpu_us_per_operation"]["client"]) == (20, 4, 2000)


def test_the_ideal_line_passes_through_the_first_median():
    axes = Figure().subplots()
    rate_by_machines("calls", "machines", {3: [100, 10, 110], 12: [450, 200, 250]})(axes)
    assert [[*line.get_ydata()] for line in axes.lines] == [[0, 400], [100, 250], [10, 200], [110, 450]]
