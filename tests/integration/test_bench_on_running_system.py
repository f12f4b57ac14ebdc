"""`trilogue bench … --address` on a system in this process, which has a user's session that must survive."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from multiprocessing import Pipe
from unittest.mock import Mock

import pytest

from trilogue import Client, SyncClient, launch
from trilogue.bench.harness import runner
from trilogue.bench.harness.baseline import HardwareBaseline
from trilogue.bench.load import driver
from trilogue.bench.load.driver import DiskBudget, Parent
from trilogue.bench.load.sending import SendingPlan, send_planned
from trilogue.bench.load.workload import at_random
from trilogue.cli.main import run

pytestmark = pytest.mark.part("programs")


@pytest.fixture
def system(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True) as cluster:
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "data" / "token"))
        with SyncClient(sender="shop", address=cluster.address) as client:
            client.send("bench-of-a-user", b"mine")
            yield cluster
            assert [one.session for one in client.sessions()] == ["bench-of-a-user"]


@pytest.fixture
def bench(system, tmp_path, monkeypatch):
    """Run a benchmark in this process, without a floor. Return its exit code and its result."""
    monkeypatch.setattr(runner, "measure_baseline", lambda _, body_bytes, __: HardwareBaseline([1000], [1000], body_bytes))
    monkeypatch.setattr("trilogue.bench.harness.scratch.filesystem_of", lambda _: "ext4")

    def measured(arguments):
        file = tmp_path / "result.json"
        code = run(["bench", *arguments.split(), "--address", system.address, "--json", str(file)])
        return code, json.loads(file.read_text()) if file.exists() else None

    return measured


@pytest.mark.part("gate")
def test_a_load_with_a_rate_a_size_and_a_skew_is_timed_up_to_a_reader(bench, capsys):
    code, result = bench("throughput --rate 200 --seconds 1 --body-bytes 2000 --sessions 5 --skew 3")
    assert (code, result["messages"], result["lost"]) == (0, 200, 0)
    assert result["mb_per_s"] == pytest.approx(result["messages_per_s"] * 0.002, rel=0.01)
    assert result["busiest_session_share"] > 0.7
    assert 0 < result["follower"]["lag_ms"]["p50"] <= result["follower"]["lag_ms"]["max"]
    assert result["floor"]["messages_per_s"] == 32e6
    assert "the sessions bench-" in capsys.readouterr().err


def test_several_processes_divide_the_messages_the_rate_and_the_sessions(bench):
    code, result = bench("throughput --rate 201 --seconds 1 --sessions 3 --processes 2")
    assert (code, result["messages"], result["settings"]["processes"]) == (0, 201, 2)
    assert result["busiest_session_share"] == pytest.approx(0.5, abs=0.01), "one process has a single session"
    assert result["follower"]["lag_ms"]["p50"] > 0


def test_a_stall_shows_in_every_message_that_was_due_during_it(system, monkeypatch):
    post, posted = Client.post, []

    def stalling(*arguments, **options):
        posted.append(None)
        if len(posted) == 2:
            time.sleep(1.2)  # Until the whole schedule is due.
        return post(*arguments, **options)

    monkeypatch.setattr(Client, "post", stalling)
    monkeypatch.setattr(driver, "gc", Mock())
    target, plan = (
        driver.LoadTarget(system.address, system.token, 1, {}),
        SendingPlan(at_random(7, 1, 8, seed=1), 1, 100, 60, 100, seed=1),
    )
    ours, theirs = Pipe()
    with ours, theirs:
        for request in (driver.CallerJob(driver.SENDING, "job", time.monotonic_ns(), 0), None, None):
            theirs.send(request)
        verdicts = asyncio.run(send_planned(Parent(ours), target=target, plan=plan))
        _, report = theirs.recv(), theirs.recv()
    assert (len(report.waits_ns), verdicts["job"].examples) == (100, [])
    assert report.waits_ns.min() >= 0.2e9
    with SyncClient(sender="shop", address=system.address) as client:
        client.delete("session-0")


@pytest.fixture
def small_budget(monkeypatch):
    monkeypatch.setattr(DiskBudget, "of", lambda _: DiskBudget(100_000, "a test"))


@pytest.mark.parametrize("arguments", ["throughput --messages 100 --body-bytes 2000", "throughput --rate 1000"])
def test_a_load_beyond_the_budget_is_refused(bench, small_budget, arguments, capsys):
    assert bench(arguments) == (2, None)
    assert "disk budget of 97.7 KiB (a test)" in capsys.readouterr().err


def test_a_load_of_unknown_size_fails_at_the_budget(bench, small_budget, capsys):
    assert bench("chat --workloads callers --seconds 600") == (1, None)
    assert "has used up the benchmark's disk budget" in capsys.readouterr().err


def test_a_run_at_the_maximum_rate_ends_at_the_budget(bench, small_budget, capsys):
    code, result = bench("throughput --seconds 600 --sessions 2 --body-bytes 1000")
    assert code == 0
    assert 50 < result["messages"] < 100
    assert "of 600 s, at the benchmark's disk budget" in capsys.readouterr().out


def test_a_token_that_cannot_delete_sends_nothing(bench, tmp_path, monkeypatch, capsys):
    rights = ["--read-prefix=", "--write-prefix=", "--watch"]
    assert run(["tokens", "new", "bench", *rights, "--data", str(tmp_path / "data"), "--to", str(tmp_path / "weak")]) == 0
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "weak"))
    assert bench("throughput --messages 10") == (1, None)
    assert "could not delete its sessions afterwards" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_no_session(system, number):
    command = [sys.executable, "-m", "trilogue.cluster", "bench", "throughput", "--rate", "500", "--seconds", "100"]
    with (
        subprocess.Popen([*command, "--address", system.address], stderr=subprocess.PIPE, text=True) as process,
        SyncClient(sender="shop", address=system.address) as client,
    ):
        with client.follow("bench-*/session-*") as messages:
            next(iter(messages))
        os.kill(process.pid, number)
        assert "interrupted while measuring" in process.communicate(timeout=60)[1]
    assert process.returncode == 130
