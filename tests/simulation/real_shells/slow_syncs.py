"""A seeded run in which every sync takes about 20 ms."""

import pytest

from real_shells.seeded_run import Outcome, SystemRun, play
from real_shells.system import Disk
from trilogue.actors.replication.replicated_log import ReplicatedLog


class SlowSyncsRun(SystemRun):
    """Counts the small frames that join others in flight."""

    def inject_faults(self) -> None:
        propose = ReplicatedLog.propose

        def counted(log: ReplicatedLog, payload: bytes, count: int) -> None:
            self.world.covered["early frames"] += log.frames_under_way > 0 and len(payload) < 100_000
            propose(log, payload, count)

        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(ReplicatedLog, "propose", counted)
            super().inject_faults()


def play_slowly(seed: int) -> Outcome:
    return play(seed, kind=SlowSyncsRun, patches=[(Disk, "SYNC_S", 0.02)])
