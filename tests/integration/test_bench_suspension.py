"""`bench scale` suspends the systems that wait for their turn, and never leaves them suspended."""

import subprocess
import sys

import psutil
import pytest

from local_system.waiting import eventually
from trilogue.bench.harness.suspension import Suspension

SUSPEND_AND_WAIT = """
import sys
from trilogue.bench.harness.suspension import Suspension

suspension = Suspension()
suspension.add([int(sys.argv[1])])
suspension.suspend()
sys.stdin.read()
"""


@pytest.fixture
def process():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as started:
        yield started
        started.kill()


def until_status(process, status):
    eventually(lambda: psutil.Process(process.pid).status() == status, 30, f"the process is {status}")


def test_a_process_runs_only_while_its_suspension_is_lifted(process):
    suspension = Suspension()
    suspension.add([process.pid])
    suspension.suspend()
    until_status(process, psutil.STATUS_STOPPED)
    with suspension.lifted():
        until_status(process, psutil.STATUS_SLEEPING)
    until_status(process, psutil.STATUS_STOPPED)
    suspension.resume()
    until_status(process, psutil.STATUS_SLEEPING)


def test_a_process_that_exits_keeps_no_other_suspended(process):
    suspension = Suspension()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        suspension.add([other.pid, process.pid])
        suspension.suspend()
        other.kill()
    until_status(process, psutil.STATUS_STOPPED)
    suspension.add([other.pid])
    with suspension.lifted():
        until_status(process, psutil.STATUS_SLEEPING)
    suspension.resume()


def test_a_killed_benchmark_leaves_no_process_suspended(process):
    with subprocess.Popen([sys.executable, "-c", SUSPEND_AND_WAIT, str(process.pid)], stdin=subprocess.PIPE) as benchmark:
        until_status(process, psutil.STATUS_STOPPED)
        benchmark.kill()
    until_status(process, psutil.STATUS_SLEEPING)
