"""Writers and stores are killed while messages are written, trimmed and folded. No number is lost or reused (G3, G5)."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from local_system.bare import PATIENCE_S
from local_system.campaign import seed_of_this_run
from local_system.folding import FoldingSystem, close_journal_file
from local_system.waiting import eventually
from sizes import full_size

FAULTS = ("writer", "store", "store and index", "store until replaced")


def keep_writing(system: FoldingSystem, stop: threading.Event) -> None:
    with system.sync_client() as client:
        while not stop.is_set():
            system.ledger.write(6)
            system.ledger.trim(client)
            close_journal_file(client)


def inject(system: FoldingSystem, fault: str, store: Path) -> None:
    if fault == "writer":
        system.replace_writer()
        return
    system.kill(store.name)
    if fault == "store and index":
        for path in store.glob("index.db*"):
            path.unlink()
    elif fault == "store until replaced":  # It later returns as a replica, with older frames that it has folded differently.
        system.until(system.writer, members=lambda members: store.name not in members)
    system.start(store.name)
    eventually(lambda: system.status(store.name), PATIENCE_S, f"{store.name} has started")


@pytest.mark.long
@pytest.mark.guarantee("G3", "G5")
@pytest.mark.parametrize("kills", [8, full_size(60)])
def test_every_number_keeps_its_seq_when_processes_are_killed_during_folding(tmp_path: Path, kills: int) -> None:
    print(f"TRILOGUE_FAULT_SEED={(seed := seed_of_this_run())}")
    chance, stop = random.Random(seed), threading.Event()
    with FoldingSystem(tmp_path) as system, ThreadPoolExecutor(1) as pool:
        writing = pool.submit(keep_writing, system, stop)
        try:
            for fault in chance.sample(FAULTS * (kills // len(FAULTS)), kills):
                wanted = len(system.ledger.seqs) + chance.randrange(100, 800)
                eventually(lambda n=wanted: len(system.ledger.seqs) >= n or writing.done(), PATIENCE_S, "messages are acked")
                inject(system, fault, chance.choice(system.until_whole()))
        finally:
            stop.set()
        writing.result()
        system.fold()
        system.check()
        system.delete_indexes()
        system.check()
        system.verify()
