"""A seeded run in which every sync takes about 20 ms."""

from pathlib import Path

import pytest
from planting import plant

from real_shells.seeded_run import Plan, SystemRun
from real_shells.system import Disk
from trilogue.actors.replication.replicated_log import ReplicatedLog


class SlowSyncsRun(SystemRun):
    """Counts the small frames that join others in flight."""

    def __init__(self, seed: int, plan: Plan, root: Path) -> None:
        plant([(Disk, "SYNC_S", 0.02)])  # Each run has its own process.
        super().__init__(seed, plan, root)

    def inject_faults(self) -> None:
        propose = ReplicatedLog.propose

        def counted(log: ReplicatedLog, payload: bytes, count: int) -> None:
            self.world.covered["early frames"] += log.frames_under_way > 0 and len(payload) < 100_000
            propose(log, payload, count)

        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(ReplicatedLog, "propose", counted)
            super().inject_faults()
