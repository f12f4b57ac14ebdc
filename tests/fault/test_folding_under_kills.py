"""Writers and stores are killed while messages are written, trimmed and folded. No number is lost or reused."""

from functools import partial
from pathlib import Path
from random import Random

import pytest

from campaigns.background import ThreadWorkload
from campaigns.runner import Fault, Strike, run_campaign, shuffled
from local_system.bare import PATIENCE_S
from local_system.folding import FoldingSystem, close_journal_file
from local_system.waiting import eventually
from seeds import seed

FAULTS = ("writer", "store", "store and index", "store until replaced")


class Folding(ThreadWorkload):
    def __init__(self, system: FoldingSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system

    def work(self) -> None:
        with self._system.sync_client() as client:
            while not self.is_over.is_set():
                self._system.ledger.write(6)
                self._system.ledger.trim(client)
                close_journal_file(client)

    def progress(self) -> int:
        return len(self._system.ledger.seqs)

    def await_progress(self) -> None:
        self.until_progress(self.progress() + self.dice.randrange(100, 800))

    def faults(self) -> dict[str, Fault]:
        return {name: partial(self._aim, name) for name in FAULTS}

    def _aim(self, fault: str, dice: Random) -> Strike:
        system = self._system
        store = dice.choice(sorted(system.until_whole()))
        if fault == "writer":
            return Strike(system.writer, system.replace_writer)
        return Strike(store.name, partial(system.kill, store.name), partial(self._restart, fault, store))

    def _restart(self, fault: str, store: Path) -> None:
        system = self._system
        if fault == "store and index":
            for path in store.glob("index.db*"):
                path.unlink()
        elif fault == "store until replaced":  # It later returns as a replica, with older frames that it folded differently.
            system.until(system.writer, members=lambda members: store.name not in members)
        system.start(store.name)
        eventually(lambda: system.status(store.name), PATIENCE_S, f"{store.name} has started")

    def check(self) -> None:
        self._system.fold()
        self._system.check()
        self._system.delete_indexes()
        self._system.check()
        self._system.verify()


@pytest.mark.long
@pytest.mark.guarantee("G3", "G5")
@pytest.mark.parametrize("kills", [8])
def test_every_number_keeps_its_seq_when_processes_are_killed_during_folding(tmp_path: Path, kills: int) -> None:
    with FoldingSystem(tmp_path) as system, Folding(system, seed()) as folding:
        run_campaign(folding, shuffled(FAULTS, kills, folding.dice))
