"""Outboxes of formats 1 and 2 open with all their contents. `fixtures/make_fixtures.py` wrote them with the earlier release."""

import contextlib
import fcntl
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue.actors.protocol.errors import OutboxDiskFull, OutboxInUse, OutboxUnusable
from trilogue.client import Client
from trilogue.client.outbox.sqlite_file import OutboxFile

STATES = ["1-closed", "1-crashed", "2-closed", "2-crashed"]


@pytest.fixture
def old(tmp_path):
    with tarfile.open(Path(__file__).with_name("fixtures") / "outboxes.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def inspect(path):
    """Return the format and the rows of all tables that have any. Read a copy, because reading merges the WAL."""
    copy = shutil.copytree(path.parent, path.parent.with_name("inspected"))
    with contextlib.closing(sqlite3.connect(copy / path.name)) as database:
        names = [name for (name,) in database.execute("SELECT name FROM sqlite_master")]
        tables = {name: rows for name in names if (rows := database.execute(f"SELECT * FROM {name}").fetchall())}
        (number,) = database.execute("PRAGMA user_version").fetchone()
    shutil.rmtree(copy)
    return number, tables


def load(path):
    with contextlib.closing(OutboxFile(str(path), lambda: "f" * 32)) as file:
        return file.load()


@pytest.mark.parametrize("state", STATES)
def test_outbox_is_migrated_once_with_all_its_rows(old, state, caplog):
    path = old / state / "outbox.db"
    number, tables = inspect(path)
    assert number == int(state[0])
    assert not load(path).log_is_lost
    assert not load(path).log_is_lost
    assert inspect(path) == (3, tables)
    assert os.listdir(path.parent) == ["outbox.db"]
    assert caplog.messages == [f"migrated the outbox {path} from format {number} to format 3"]


@pytest.mark.parametrize("state", STATES)
@in_loop
async def test_unsent_messages_are_stored_once_under_their_original_numbers(old, state):
    sender_id = (old / f"{state[0]}.sender_id").read_text()
    actor = FakeSessionActor(Cluster())
    cluster = actor.cluster
    cluster.sessions["room"] = [(sender_id, 1, b"acked"), (sender_id, 2, b"stored, not acked")]
    async with Client("ann", address=await actor.start(), token=TOKEN, outbox=old / state / "outbox.db") as client:
        await until(lambda: not client.waiting, "all acks")
        await client.send("room", b"new")
        assert cluster.bodies("room") == [b"acked", b"stored, not acked", b"unsent \x00\xff", b"last", b"new"]
        assert {entry[0] for entry in cluster.sessions["room"]} == {sender_id}
        assert cluster.sessions["Küche"] == [(sender_id.replace("ann", "bob"), 1, b"from bob")]
        if state.startswith("2"):
            assert cluster.keys == {("orders", "order-7"): 1}
            assert cluster.skips == {("room", sender_id, 4)}
        async with client.subscribe("room", cursor="shown") as reader:
            assert (await anext(reader)).seq == (2 if state.startswith("2") else 1)
    await actor.server.close()


@pytest.mark.parametrize("state", ["2-closed", "2-crashed"])
def test_outbox_that_an_earlier_client_has_locked_is_not_changed(old, state):
    before = {file.name: file.read_bytes() for file in (old / state).iterdir()}
    with (old / state / "outbox.db.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(OutboxInUse, match="is in use by"):
            load(old / state / "outbox.db")
    assert {file.name: file.read_bytes() for file in (old / state).iterdir()} == before


def test_deleted_wal_file_of_a_crashed_outbox_is_detected(old):
    path = old / "2-closed" / "outbox.db"
    shutil.copy(old / "2-crashed" / "outbox.db-shm", path.parent)
    assert load(path).log_is_lost


def test_full_disk_is_reported_and_the_next_attempt_succeeds(old, monkeypatch):
    path = old / "2-crashed" / "outbox.db"
    before = inspect(path)
    with monkeypatch.context() as patch:
        usage = shutil.disk_usage(old)._replace(free=1000)
        patch.setattr(shutil, "disk_usage", lambda _: usage)
        with pytest.raises(OutboxDiskFull, match=r"needs [\d,]+ bytes of disk space, and 1,000 are free"):
            load(path)
    assert inspect(path) == before
    assert not load(path).log_is_lost


@pytest.mark.parametrize(
    ("damage", "error"), [("UPDATE batches SET crc = crc + 1", "fails its CRC"), ("PRAGMA user_version = 0", "has format 0")]
)
def test_damaged_outbox_is_refused_and_keeps_its_format(old, damage, error):
    path = old / "1-closed" / "outbox.db"
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(damage)
    before = inspect(path)
    with pytest.raises(OutboxUnusable, match=error):
        load(path)
    assert inspect(path) == before


KILLER = """
import itertools, os, shutil, signal, sqlite3, sys
from trilogue.client.outbox.sqlite_file import OutboxFile
assert not [name for name in sys.modules if "migrations" in name], "migrations are imported on the hot path"
import trilogue.actors.migrations.outbox

def open_until(path, limit):
    statements, connect = itertools.count(), sqlite3.connect
    def traced(*arguments, **options):
        database = connect(*arguments, **options)
        database.set_trace_callback(lambda _: next(statements) == limit and os.kill(os.getpid(), signal.SIGKILL))
        return database
    sqlite3.connect = traced
    OutboxFile(path, lambda: "f" * 32)

for limit in itertools.count():
    copy = shutil.copytree(sys.argv[1], f"{sys.argv[1]}-killed-{limit}")
    if not (child := os.fork()):
        open_until(f"{copy}/outbox.db", limit)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print(code)
    sys.stdout.flush()
    if code != -signal.SIGKILL:
        break
"""


@pytest.mark.part("core")
@pytest.mark.parametrize("state", ["1-closed", "2-crashed"])
def test_killing_the_migration_before_any_sql_statement_loses_no_data(old, state):
    number, tables = inspect(old / state / "outbox.db")
    done = subprocess.run([sys.executable, "-c", KILLER, old / state], capture_output=True, text=True, timeout=600, check=False)
    assert set(done.stdout.split()) == {str(-signal.SIGKILL), "0"}, done.stderr
    formats = set()
    for folder in list(old.glob("*-killed-*")):
        path = folder / "outbox.db"
        formats.add(inspect(path)[0])
        assert not load(path).log_is_lost, folder.name
        assert inspect(path) == (3, tables), folder.name
    assert formats == {number, 3}
