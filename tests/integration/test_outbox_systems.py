"""An outbox file keeps to its system, and to its process."""

import contextlib
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from trilogue import SyncClient, launch
from trilogue.cli.operations.project_records import record_up
from trilogue.client import OutboxUnusable
from trilogue.client.connection import discovery
from trilogue.cluster import Cluster

pytestmark = pytest.mark.part("gate")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@contextlib.contextmanager
def running(name: str) -> Iterator[Cluster]:
    with launch(in_process=True, data=name, listen="127.0.0.1:0", allow_tmpfs=True) as cluster:
        yield cluster


def till(**options: object) -> SyncClient:
    return SyncClient("till", outbox="till.db", **options)


def leave_an_order() -> None:
    """Send one order to the shop, and leave a second one in the file."""
    with running("shop") as shop, till() as client:
        client.send("orders", b"1")
        access = {"address": shop.address, "token": shop.token}
    with till(**access, close_timeout_s=0) as client:
        client.post("orders", b"2")


def orders(client: SyncClient) -> list[bytes]:
    client.flush()
    return [message.body for message in client.history("orders")]


def test_a_file_refuses_another_system_and_keeps_its_messages() -> None:
    leave_an_order()
    with running("other"), pytest.raises(OutboxUnusable, match="belongs to the system"):
        till().open()
    with running("shop"), till() as client:
        assert orders(client) == [b"1", b"2"]


def test_a_file_follows_a_move_only_to_the_named_system() -> None:
    leave_an_order()
    with running("other"):
        with pytest.raises(OutboxUnusable) as refusal:
            till(outbox_moved_to="a typo").open()
        [target] = re.findall(r'outbox_moved_to="(.+)"', str(refusal.value))
        for options in ({"outbox_moved_to": target}, {"outbox_moved_to": target}, {}):
            with till(**options) as client:
                client.post("orders", b"3")
                stored = orders(client)
        assert stored == [b"2", b"3", b"3", b"3"]
    with running("shop"), pytest.raises(OutboxUnusable):
        till().open()


@pytest.mark.parametrize("has_other", [False, True])
def test_a_file_without_a_system_goes_to_the_default_only_if_there_is_no_other(has_other: bool, monkeypatch) -> None:
    leave_an_order()
    with contextlib.closing(sqlite3.connect("till.db", autocommit=True)) as file:
        file.execute("DELETE FROM system")
    record_up(Path("shop"))
    if has_other:
        Path("stopped").mkdir()
        record_up(Path("stopped"))
    with running("shop") as shop, monkeypatch.context() as patch:
        patch.setattr(discovery, "own_systems", [])  # As in another process.
        if has_other:
            with pytest.raises(OutboxUnusable, match="name no system"):
                till().open()
        with till(address=shop.address if has_other else None) as client:
            assert orders(client) == [b"1", b"2"]


def test_a_file_stays_locked_after_its_program_has_read_it() -> None:
    programs = {
        "OutboxInUse": "import trilogue; trilogue.SyncClient(outbox='till.db').open()",
        "database is locked": "import sqlite3; sqlite3.connect('till.db', timeout=0).execute('SELECT * FROM streams')",
    }
    with running("shop"), till():
        shutil.copy("till.db", "copy.db")
        for error, program in programs.items():
            assert error in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
