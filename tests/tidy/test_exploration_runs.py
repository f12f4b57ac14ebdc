"""Real runs of `make explore` on a tiny suite: failures, the budget, interruptions and a second run at the same time."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

pytestmark = pytest.mark.part("programs")

EXPLORE = Path(__file__).parents[1] / "explore.py"
PATIENCE_S = 300

TABLE = """
import os, time, types

class Simulation:
    def __init__(self, anomalies_of):
        self.anomalies_of = anomalies_of
    def load(self):
        pass
    def play(self, seed):
        return types.SimpleNamespace(anomalies=self.anomalies_of(seed))

SIMULATIONS = {%s}

def replay_command(name, seed):
    return f"replay {seed} --{name}"
"""

HANGING_FILE = """
import os, pathlib, subprocess, sys, time, pytest

pytestmark = pytest.mark.long

def test_first():
    pass

def test_second():
    if not os.path.exists("started"):
        daemon = subprocess.check_output("setsid sleep 900 >/dev/null & echo $!", shell=True, text=True)
        try:
            pathlib.Path("pids").write_text(f"{os.getpid()} {daemon}")
            os.rename("pids", "started")
            time.sleep(900)
        finally:
            pathlib.Path("cleaned").touch()
"""

MIXED_FILE = """
import os, pytest

def test_short():
    assert False

@pytest.mark.long
@pytest.mark.fixed
def test_in_ci():
    assert False

@pytest.mark.long
def test_fails():
    assert not os.environ["TEST_SEED"]

@pytest.mark.long
def test_crashes():
    os._exit(0)

@pytest.mark.long
def test_passes():
    pass
"""


@pytest.fixture
def suite(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n long\n fixed\n")
    (tmp_path / "tests/simulation").mkdir(parents=True)
    (tmp_path / "tests/simulation/simulations.py").write_text(TABLE % "")
    (tmp_path / "tests/simulation/regressions.txt").touch()
    return tmp_path


def explore(suite, *options):
    return subprocess.run([sys.executable, EXPLORE, "--root", suite, *options], capture_output=True, text=True, timeout=600)


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def outcomes(suite):
    tests = json.loads((suite / ".exploration/record.json").read_text())["tests"]
    return {name.partition("::")[2]: test["outcome"] for name, test in tests.items()}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_an_interrupted_run_leaves_no_process_and_the_next_one_continues(suite, number):
    (suite / "tests/test_hanging.py").write_text(HANGING_FILE)
    command = [sys.executable, EXPLORE, "--root", suite, "--minutes", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as runner:
        try:
            wait_until(lambda: (suite / "started").exists() and outcomes(suite).get("test_first") == "passed")
            second = explore(suite, "--minutes", "60")
        finally:
            os.killpg(runner.pid, number)
        output, _ = runner.communicate()
    assert (second.returncode, "another exploration is running" in second.stderr) == (2, True)
    pids = [int(pid) for pid in (suite / "started").read_text().split()]
    if number == signal.SIGKILL:
        wait_until(lambda: subprocess.run(["flock", "--nonblock", suite / ".exploration/lock", "true"]).returncode == 0)
        output = explore(suite, "--status").stdout
    else:
        assert runner.returncode == 128 + number
    assert [pid for pid in pids if psutil.pid_exists(pid)] == []
    assert (suite / "cleaned").exists()
    assert "Not run yet:\n  tests/test_hanging.py: 1 of 2" in output

    continued = explore(suite, "--minutes", "60")
    assert continued.returncode == 0
    assert re.findall(r"(\d) to run", continued.stdout) == ["1", "1"], "the rest of the round, and then the next round"
    assert outcomes(suite) == {"test_first": "passed", "test_second": "passed"}


def test_the_budget_ends_a_simulation_that_hangs(suite):
    (suite / "tests/simulation/simulations.py").write_text(TABLE % '"hanging": Simulation(lambda _: time.sleep(900))')
    done = explore(suite, "--minutes", "0.03")
    assert done.returncode == 0
    assert "Simulations without a new seed yet:\n  --hanging" in done.stdout


def test_each_failure_is_reported_with_its_command_and_its_fixed_case(suite):
    table = '"losing": Simulation(lambda seed: ["lost: a message"]), "dying": Simulation(lambda seed: os._exit(0))'
    (suite / "tests/simulation/simulations.py").write_text(TABLE % table)
    (suite / "tests/test_mixed.py").write_text(MIXED_FILE)
    (suite / "tests/test_bank_under_kills.py").write_text("def test_short_campaign(): pass")
    (suite / "tests/test_broken.py").write_text("import a_missing_module")
    done = explore(suite, "--minutes", "60")
    assert done.returncode == 1
    assert outcomes(suite) == {
        "test_fails": "failed",
        "test_crashes": "failed",
        "test_passes": "passed",
        "test_short_campaign": "passed",
    }
    assert "the listing of the tests" in done.stdout
    assert "fixed case: mark the test with @pytest.mark.fixed" in done.stdout

    rows = [line.split()[:2] for line in (suite / "tests/simulation/regressions.txt").read_text().splitlines()]
    assert sorted(name for name, _ in rows) == ["dying", "losing"]
    assert [name for name, seed in rows if f"repeat: replay {seed} --{name}" not in done.stdout] == []

    command = re.search(r"repeat: (.*test_fails)", done.stdout)[1].replace(".venv/bin/", f"{shlex.quote(sys.executable)} -m ")
    seed = re.search(r"with TEST_SEED=(\d+)", done.stdout)[1]
    assert f"assert not '{seed}'" in subprocess.run(command, shell=True, cwd=suite, capture_output=True, text=True).stdout

    status = explore(suite, "--status")
    assert (status.returncode, done.stdout.endswith(status.stdout)) == (1, True)
