"""Workers that share a partition take turns at its checkpoint."""

from collections import Counter

import pytest

from trilogue.actors.protocol.delivery.shares import divide
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.commits.commit import GroupSessionNames, pack
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import LoadAlarmsEffect, LoadCheckpointEffect

ROUND_TRIP_US = 20_000
SECONDS = 60


@pytest.mark.parametrize("count", [2, 12, 32])
def test_busy_workers_that_start_together_all_store_checkpoints_with_few_writes(count):
    names = [f"w{number}" for number in range(count)]
    workers = [Dispatcher(GroupSessionNames("g", 0, 1), ["*"], lambda _: None, DEFAULT_LIMITS, name, b"t") for name in names]
    for worker, shares in zip(workers, divide(names, 0), strict=True):
        worker.set_shares(shares)
    log, stored, conflicts = [pack(Checkpoint(0, 0, {}, ["*"], 0))], Counter(), 0
    for now_us in range(0, SECONDS * 1_000_000, ROUND_TRIP_US):
        newest = len(log), log[-1]
        for worker in workers:
            worker.now_us, progress = now_us, worker.progress
            progress.has_changed = True
            progress.tick()
            if not worker.effects:
                continue
            effect = worker.effects.pop()
            if isinstance(effect, LoadCheckpointEffect):
                progress.checkpoint_loaded(effect, *newest)
            elif isinstance(effect, LoadAlarmsEffect):
                progress.alarms_loaded(effect, 0, [])
            elif effect.number > len(log):
                log.append(effect.body)
                stored[worker.shares] += 1
                progress.checkpoint_written(effect, True)
            else:
                conflicts += 1
                progress.checkpoint_written(effect, False)
    assert min(stored[worker.shares] for worker in workers) >= 4
    assert len(log) <= 4 * SECONDS
    assert conflicts < 3 * count
