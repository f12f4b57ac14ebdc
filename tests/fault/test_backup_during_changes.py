"""A backup that is under way when its store is killed, or when partitions are added."""

import random
import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue.client import SyncClient
from trilogue.cluster import launch
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import run
from trilogue.data_tools.backups.places import Directory, open_place
from trilogue.data_tools.backups.restore import restore_backup, verify_place
from trilogue.data_tools.backups.writing import write_backup

pytestmark = pytest.mark.long

SESSIONS = [f"room-{number}" for number in range(6)]


def back_up(system: LocalSystem, disturb) -> dict:
    """Call `disturb` once the first piece is written."""
    pending = [disturb]
    with ThreadPoolExecutor(1) as thread:  # `disturb` needs an event loop of its own.
        bars = SimpleNamespace(advance=lambda *_: pending and thread.submit(pending.pop()).result())
        report = run(write_backup(locate(None, system.data), open_place(str(system.root / "backup")), bars, 0))
    assert not pending
    assert verify_place(open_place(report["to"]), bars)["problems"] == []
    return report


def test_a_backup_continues_when_the_stores_restart_and_when_partitions_are_added() -> None:
    sent = {session: [] for session in SESSIONS}
    dice = random.Random(1)

    def fill() -> None:
        with SyncClient("ann", address=",".join(system.run_file()["addresses"]), token=system.token) as client:
            for session in SESSIONS * 30:
                sent[session].append(dice.randbytes(200_000))
                client.send(session, sent[session][-1])

    def kill_stores() -> None:
        for pid in [system.pid_of(store.name) for store in system.stores]:
            system.signal(pid, signal.SIGKILL)

    def divide() -> None:
        system.partitions = 4
        system.up()
        eventually(lambda: not system.status().get("division"), COMMAND_TIMEOUT_S, "the old logs are dropped")

    with LocalSystem(2) as system:
        fill()
        assert len(back_up(system, kill_stores)["partitions"]) == 2
        fill()
        assert len(back_up(system, divide)["partitions"]) == 4
        restore_backup(Directory(system.root / "backup"), system.root / "restored", Mock())
        with (
            launch(data=system.root / "restored", in_process=True, allow_tmpfs=True) as restored,
            SyncClient(address=restored.address, token=restored.token) as client,
        ):
            for session, bodies in sent.items():
                assert client.table(session)["body"].to_pylist() == bodies
