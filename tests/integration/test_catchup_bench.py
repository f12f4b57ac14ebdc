"""The load of `trilogue bench catchup`, on a system in this process."""

import asyncio
from multiprocessing import Pipe

import pytest

from trilogue import launch
from trilogue.bench.load import driver
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import at_random
from trilogue.bench.scenarios.loads import fanout

pytestmark = pytest.mark.part("programs")

FILLED = 2000


def test_the_latencies_of_the_writer_alone_include_no_message_that_filled_the_session(tmp_path, monkeypatch):
    for module in (driver, fanout):
        monkeypatch.setattr(module, "disable_gc", lambda: None)
    ours, theirs = Pipe()
    with ours, theirs, launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True) as cluster:
        target = driver.LoadTarget(cluster.address, cluster.token, copies=1, pids={})
        report = asyncio.run(fanout.catch_up(Parent(ours), target, at_random(FILLED, 1, 32, seed=1), per_s=1000, alone_s=0.1))
    sent_alone = report.behind_messages_max - FILLED
    assert len(report.alone_ns) == sent_alone > 0
