"""Benchmarks on an existing Ray cluster of three machines, whose clocks differ, and which already runs a system."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from local_system.machines import JOBS_PORT, SCRIPT, Machines
from local_system.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

RUN_TIMEOUT_S = 600.0
HOSTS = ["10.99.0.1", "10.99.0.2", "10.99.0.3"]
CLOCK_AHEAD_S = {1: 50_000, 2: 100_000, 3: 0}
ACTORS = """
import json, ray
ray.init(address="auto", log_to_driver=False)
print(json.dumps(sorted(one["ActorID"] for one in ray._private.state.actors().values() if one["State"] != "DEAD")))
"""


class Cluster(Machines):
    """Each machine has a monotonic clock of its own."""

    def _environment_of(self, machine: int) -> list[str]:
        return ["unshare", "--time", f"--monotonic={CLOCK_AHEAD_S[machine]}", "--fork"]

    def command(self, arguments: str) -> list[str]:
        files = ["--data", f"{self.root}/disk/scratch/deep", "--json", f"{self.root}/result.json"]
        return ["-m", "trilogue.cluster", "bench", *arguments.split(), *files]

    def begin(self, arguments: str) -> subprocess.Popen[str]:
        """Start a benchmark on machine 1, with RAY_ADDRESS."""
        variables = [f"RAY_ADDRESS={self.ray_address}", *self._environment_of(1)]
        command = [SCRIPT, "run", "1", "env", *variables, sys.executable, *self.command(arguments)]
        return subprocess.Popen(
            command, env=self.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def bench(self, arguments: str) -> dict[str, Any]:
        process = self.begin(arguments)
        output, _ = process.communicate(timeout=RUN_TIMEOUT_S)
        print(output)
        assert process.returncode == 0
        return self.result()

    def job(self, arguments: str) -> dict[str, Any]:
        """Run a benchmark as a Ray job with a working directory."""
        folder = self.root / "job"
        folder.mkdir(exist_ok=True)
        (folder / "notes.txt").write_text("Ray uploads this file")
        submit = ["job", "submit", "--address", f"http://{HOSTS[0]}:{JOBS_PORT}", "--working-dir", str(folder)]
        command = ["-m", "ray.scripts.scripts", *submit, "--", sys.executable, *self.command(arguments)]
        done = self.run(1, *command, timeout_s=RUN_TIMEOUT_S)
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        return self.result()

    def result(self) -> dict[str, Any]:
        result = dict(json.loads((self.root / "result.json").read_text()))
        (self.root / "result.json").unlink()
        assert (result["lost"], result["duplicated"], result["reordered"]) == (0, 0, 0)
        return result

    def clients(self) -> set[int]:
        """Return the machines on which a benchmark's client process runs."""
        found = set()
        for machine in self.addresses:
            look = [SCRIPT, "run", str(machine), "pgrep", "-f", "trilogue.bench.load.driver"]
            if subprocess.run(look, env=self.environment, stdout=subprocess.DEVNULL).returncode == 0:
                found.add(machine)
        return found

    def files(self) -> list[Path]:
        """Return the benchmarks' directories on all machines."""
        return [*self.root.glob("disks/*/scratch/deep/*")]

    def actors(self) -> list[str]:
        done = self.run(1, "-c", ACTORS)
        assert done.returncode == 0, done.stderr
        return list(json.loads(done.stdout.splitlines()[-1]))

    def processes_of_the_system(self) -> dict[str, int]:
        return {name: one["pid"] for name, one in json.loads(self.trilogue(1, "status", "--json"))["actors"].items()}


@pytest.fixture(scope="module")
def three_machines() -> Iterator[Cluster]:
    with Cluster(3, jobs=True) as machines:
        for machine in machines.addresses:
            machines.start_ray(machine)
        machines.up(1, "--partitions", "1", "--copies", "1", "--stores", "1", "--spare-sessions", "0")
        assert isinstance(machines, Cluster)
        yield machines


@pytest.fixture
def cluster(three_machines: Cluster) -> Iterator[Cluster]:
    """The cluster. Afterwards, nothing of a benchmark may be left, and the running system must be untouched."""
    machines = three_machines
    processes, actors = machines.processes_of_the_system(), {*machines.actors()}
    yield machines
    assert machines.files() == []
    assert machines.clients() == set()
    eventually(lambda: {*machines.actors()} == actors, RUN_TIMEOUT_S / 5, "the benchmark's actors exit")
    assert machines.processes_of_the_system() == processes


def test_chat_runs_as_a_ray_job_with_a_client_on_each_machine(cluster: Cluster) -> None:
    result = cluster.job("chat --workloads callers --seconds 2 --partitions 1")
    settings = result["settings"]
    assert (settings["nodes"], settings["processes"], settings["machines"], settings["client_machines"]) == (3, 3, HOSTS, HOSTS)
    [callers] = result["workloads"]
    assert 2 <= callers["seconds"] < RUN_TIMEOUT_S, "the differences between the clocks are not counted"
    assert all(callers["cpu_us_per_operation"][role] > 0 for role in ("client", "session", "store"))


def test_throughput_divides_its_load_among_the_machines(cluster: Cluster) -> None:
    result = cluster.bench("throughput --processes 3 --partitions 2 --messages 100000")
    assert (result["settings"]["nodes"], result["settings"]["client_machines"], result["messages"]) == (3, HOSTS, 100_000)
    assert 0 < result["seconds"] < RUN_TIMEOUT_S, "the differences between the clocks are not counted"
    assert all(used > 0 for used in result["cpu_us_per_message"].values())
    assert [*cluster.root.glob("disks/*/scratch")] == []


def test_scale_uses_a_growing_number_of_the_machines(cluster: Cluster) -> None:
    result = cluster.bench("scale --machines 1,3 --workloads calls --seconds 1 --repeats 1")
    assert (result["simulated"], result["cores_each"]) == (False, None)
    for key in ("machines", "client_machines"):
        assert [row["settings"][key] for row in result["rows"]] == [HOSTS[:1], HOSTS]
    assert all(used > 0 for point in result["scaling"]["calls"] for used in point["cpu_us_per_operation"].values())


def test_a_benchmark_with_one_client_reports_the_nodes_of_its_system(cluster: Cluster) -> None:
    result = cluster.bench("throughput --messages 1000")
    assert (result["settings"]["nodes"], result["settings"]["client_machines"]) == (3, HOSTS[:1])


def test_a_job_that_kills_processes_uses_a_ray_of_its_own(cluster: Cluster) -> None:
    assert cluster.job("failover --kills 1")["settings"]["nodes"] == 1


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda number: number.name)
def test_a_stopped_benchmark_leaves_nothing_on_any_machine(cluster: Cluster, number: signal.Signals) -> None:
    process = cluster.begin("chat --workloads callers --seconds 600 --partitions 1")
    eventually(lambda: cluster.clients() == {1, 2, 3}, RUN_TIMEOUT_S, "each machine runs a client")
    assert len(cluster.files()) == 3
    family = psutil.Process(process.pid).children(recursive=True)
    next(one for one in family if one.cmdline()[:3] == [sys.executable, "-m", "trilogue.cluster"]).send_signal(number)
    output, _ = process.communicate(timeout=RUN_TIMEOUT_S)
    if number == signal.SIGINT:
        assert "interrupted while measuring" in output
    else:
        eventually(lambda: not cluster.files(), RUN_TIMEOUT_S, "the machines remove the data")


def test_an_unusable_directory_on_one_machine_is_named(cluster: Cluster) -> None:
    obstacle = cluster.root / "disks" / "3" / "scratch"
    obstacle.touch()
    process = cluster.begin("scale --machines 3")
    output, _ = process.communicate(timeout=RUN_TIMEOUT_S)
    obstacle.unlink()
    assert process.returncode == 1
    assert f"on {HOSTS[2]}: " in output
    assert "give --data another directory" in output
