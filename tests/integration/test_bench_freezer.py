"""`bench scale` freezes the systems that wait for their turn, and never leaves them frozen."""

import subprocess
import sys

import psutil
import pytest

from local_system.waiting import eventually
from trilogue.bench.harness.fleet import Freezer

pytestmark = pytest.mark.part("programs")

FREEZE_AND_WAIT = """
import sys
from trilogue.bench.harness.fleet import Freezer

freezer = Freezer()
freezer.add([int(sys.argv[1])])
freezer.freeze()
sys.stdin.read()
"""


@pytest.fixture
def process():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as started:
        yield started
        started.kill()


def until_status(process, status):
    eventually(lambda: psutil.Process(process.pid).status() == status, 30, f"the process is {status}")


def test_a_process_runs_only_while_it_is_thawed(process):
    freezer = Freezer()
    freezer.add([process.pid])
    freezer.freeze()
    until_status(process, psutil.STATUS_STOPPED)
    with freezer.thawed():
        until_status(process, psutil.STATUS_SLEEPING)
    until_status(process, psutil.STATUS_STOPPED)
    freezer.thaw()
    until_status(process, psutil.STATUS_SLEEPING)


def test_a_process_that_exits_keeps_no_other_frozen(process):
    freezer = Freezer()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        freezer.add([other.pid, process.pid])
        freezer.freeze()
        other.kill()
    until_status(process, psutil.STATUS_STOPPED)
    freezer.add([other.pid])
    with freezer.thawed():
        until_status(process, psutil.STATUS_SLEEPING)
    freezer.thaw()


def test_a_killed_benchmark_leaves_no_process_frozen(process):
    with subprocess.Popen([sys.executable, "-c", FREEZE_AND_WAIT, str(process.pid)], stdin=subprocess.PIPE) as benchmark:
        until_status(process, psutil.STATUS_STOPPED)
        benchmark.kill()
    until_status(process, psutil.STATUS_SLEEPING)
