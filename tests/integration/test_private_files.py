"""Whatever a used system writes is for its owner alone, although the umask would let everybody read it."""

import os
import stat
import subprocess
import sys

import pytest

from trilogue.client import SyncClient
from trilogue.cluster import launch

pytestmark = pytest.mark.part("programs")

PUBLIC = {".gitignore", ".rayignore"}


@pytest.fixture(autouse=True)
def usual_user(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    before = os.umask(0o022)
    yield
    os.umask(before)


def trilogue(line):
    done = subprocess.run([sys.executable, "-m", "trilogue.cluster", *line.split()], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def open_to_others(*paths):
    return [path for path in paths if path.name not in PUBLIC and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)]


def test_every_new_file_and_folder_is_private(tmp_path):
    stores = [f"file://{tmp_path}/data/store-1", f"file://{tmp_path}/disks/second"]
    (tmp_path / "data").mkdir()  # A directory that the user has made protects nothing.
    with (
        launch(data="data", in_process=True, allow_tmpfs=True, stores=stores, copies=2),
        SyncClient("ann", outbox="outbox.db") as client,
    ):
        client.send("room", b"secret")
        trilogue("export --data data --to exports/first")
        trilogue("backup --data data --to backups/first")
        trilogue("tokens new bob --data data --read room --to bob.token")
        trilogue("certs certs --client bob")
        written = [path for path in tmp_path.rglob("*") if path != tmp_path / "data"]
        assert {"outbox.db-wal", "register.db-wal", "index.db", "tls.key", "bob.token"} <= {path.name for path in written}
        assert {".trl", ".parquet", ".frames", ".jsonl"} <= {path.suffix for path in written}
        assert open_to_others(*written) == []
    trilogue("restore backups/first --data restored/data")
    assert open_to_others(*tmp_path.rglob("*")) == [tmp_path / "data"]


def test_files_that_everybody_could_read_are_closed_at_their_next_use(tmp_path):
    def use():
        with launch(data="data", in_process=True, allow_tmpfs=True), SyncClient("ann", outbox="outbox.db") as client:
            client.send("room", b"secret")
            trilogue("export --data data --to export")

    use()
    subprocess.run(["chmod", "-R", "a+rX", "."], check=True)
    use()
    store = tmp_path / "data" / "store-1"
    assert open_to_others(store, *store.iterdir(), tmp_path / "outbox.db", *(tmp_path / "export").iterdir()) == []

    subprocess.run(["chmod", "-R", "g+rX", "export"], check=True)
    use()
    assert next(tmp_path.glob("export/partition=*")).stat().st_mode & stat.S_IRGRP, "somebody has opened it to a group"
