"""Clients on machines with different clocks are measured as one load, and RAY_ADDRESS applies only where it can work."""

import itertools
import os
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from trilogue.actors.protocol.errors import DirectoryUnusable, Unavailable
from trilogue.bench import limits
from trilogue.bench.harness import scratch, system
from trilogue.bench.harness.runner import Trial
from trilogue.bench.load.callers import CALLERS
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import ProgressUpdate, Report
from trilogue.bench.output.report import Progress
from trilogue.cli.main import run

SECOND = 1_000_000_000
STARTS_NS = [500 * SECOND, 90_000 * SECOND, 7 * SECOND]  # the same moment on three clocks


class Scripted:
    """A client process that gives these reports, and then this result, if there is one."""

    def __init__(self, reports, result=None):
        self.result = result
        self.ended = result is not None
        self.received = []
        self._reports = iter(reports)

    def send(self, request):
        self.received.append(request)

    def reports(self, wait_s=None):
        return self._reports


class ScriptedClients:
    machines = 3

    def __init__(self, processes):
        self._processes = iter(processes)

    def start(self, *_):
        return next(self._processes)

    def common_start_ns(self):
        return STARTS_NS

    def start_meter(self):
        return lambda: {"session": 4.0, "store": 5.0}


def trial_of(processes):
    return Trial(ExitStack(), [None] * len(processes), ScriptedClients(processes), Progress(), "", limits.STUCK_S)


def test_a_job_lasts_until_the_last_ack_and_counts_every_clients_anomalies():
    def client(seconds, verdict):
        report = Report(messages=10, seconds=seconds, cpu_s={"client": 1.0}, verdict=Anomalies())
        return Scripted([None, ProgressUpdate("sending", 1, 10, 0), report, None], {"w0-": verdict})

    processes = [*map(client, (3, 4, 2), (Anomalies(), Anomalies(lost=1), Anomalies(reordered=2)))]
    trial = trial_of(processes)
    total = trial.run(CALLERS, 1)
    assert [one.received[0].start_ns for one in processes] == STARTS_NS
    assert (total.messages, total.seconds, total.cpu_s) == (30, 4, {"client": 3.0, "session": 4.0, "store": 5.0})
    assert trial.verify() == total.verdict == Anomalies(lost=1, reordered=2)


@pytest.mark.parametrize(
    ("reports", "cause"),
    [
        (itertools.repeat(ProgressUpdate("warming up", 1, 10, 0)), "warming up: no progress"),
        ([], "a client was silent for 60 s"),
    ],
)
def test_a_trial_fails_if_a_client_is_stuck_or_silent(reports, cause, monkeypatch):
    monkeypatch.setattr(
        "trilogue.bench.harness.runner.time", SimpleNamespace(monotonic=itertools.count(step=2 * limits.STUCK_S).__next__)
    )
    with pytest.raises(Unavailable, match=cause):
        trial_of([Scripted([None]), Scripted(reports)])


@pytest.mark.parametrize(
    ("arguments", "joins"),
    [
        *((name, True) for name in ("scale", "chat", "throughput", "calls")),
        *((name, False) for name in ("failover", "handlers", "idle", "sessions")),
        ("peers --peers trilogue", False),
    ],
)
def test_only_benchmarks_that_leave_processes_alone_join_the_ray_cluster(arguments, joins, monkeypatch, capsys):
    def refuse():
        raise Unavailable(f"it sees {os.environ.get('RAY_ADDRESS')} and {os.environ.get('TRILOGUE_TLS_DIR')}")

    monkeypatch.setattr(system, "check_platform", refuse)
    monkeypatch.setattr("trilogue.bench.harness.cluster_machines.check_platform", refuse)
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setenv("TRILOGUE_TLS_DIR", "of-another-system")
    assert run(["bench", *arguments.split()]) == 1
    output = capsys.readouterr().err
    assert f"it sees {'127.0.0.1:1' if joins else None} and None" in output
    assert ("on this machine alone" not in output) == joins
    assert os.environ["RAY_ADDRESS"] == "127.0.0.1:1"


def test_a_directory_on_a_shared_file_system_is_left_to_its_creator(monkeypatch, tmp_path: Path):
    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "nfs")
    directory = tmp_path / "deep" / "bench-1"
    with scratch.temporary_directory(directory):
        with scratch.temporary_directory(directory):
            pass
        assert directory.is_dir()
    assert [*tmp_path.iterdir()] == []


def test_a_file_in_the_place_of_the_directory_is_refused(tmp_path: Path):
    (tmp_path / "deep").touch()
    with (
        pytest.raises(DirectoryUnusable, match="give --data another"),
        scratch.temporary_directory(tmp_path / "deep" / "bench-1"),
    ):
        raise AssertionError("not reached")


def test_the_option_names_the_ray_instead_of_the_variable(monkeypatch, capsys, tmp_path):
    def refuse(address):
        raise Unavailable(f"it joins {address}, and sees {os.environ.get('RAY_ADDRESS')}")

    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "ext4")
    monkeypatch.setattr("trilogue.bench.harness.cluster_machines.is_connected", lambda: False)
    monkeypatch.setattr("trilogue.bench.harness.cluster_machines.join", refuse)
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    assert run(["bench", "throughput", "--ray-address", "127.0.0.1:2", "--data", str(tmp_path)]) == 1
    assert "it joins 127.0.0.1:2, and sees None" in capsys.readouterr().err
