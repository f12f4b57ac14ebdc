"""Outboxes of earlier formats open with all their contents. The scripts in `fixtures/` wrote them with earlier releases."""

import asyncio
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
from unittest import mock

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from moving import located
from outbox_harness import LIMITS, OutboxHarness, fresh_id
from trilogue import wire
from trilogue.actors.protocol.errors import OutboxDiskFull, OutboxInUse, OutboxUnusable
from trilogue.actors.protocol.limits import Limits
from trilogue.client import Client, SyncClient
from trilogue.client.client import parts_of
from trilogue.client.outbox.durable import FileOutbox
from trilogue.client.outbox.sqlite_file import OutboxFile
from trilogue.client.sync import with_client
from trilogue.cluster.verify.running_system import verify
from trilogue.testing import TestSystem

STATES = ["1-closed", "1-crashed", "2-closed", "2-crashed", "3-closed", "3-crashed", "5-closed", "5-crashed"]


@pytest.fixture
def old(tmp_path):
    for name in ("outboxes", "numbered_outboxes"):
        with tarfile.open(Path(__file__).with_name("fixtures") / f"{name}.tar.gz") as archive:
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
    with contextlib.closing(OutboxFile(str(path))) as file:
        return file.load()


@pytest.mark.parametrize("state", STATES)
def test_outbox_is_migrated_once_with_its_cursors_and_its_system(old, state, caplog):
    path = old / state / "outbox.db"
    number, tables = inspect(path)
    assert number == int(state[0])
    assert not load(path).log_is_lost
    assert not load(path).log_is_lost
    found, migrated = inspect(path)
    assert (found, migrated.get("cursors"), migrated.get("system")) == (6, tables.get("cursors"), tables.get("system"))
    assert os.listdir(path.parent) == ["outbox.db"]
    assert caplog.messages == [f"migrated the outbox {path} from format {number} to format 6"]


@pytest.mark.parametrize("state", STATES[:6])
@in_loop
async def test_unsent_messages_are_stored_once_and_in_order_even_if_a_copy_sends_them_too(old, state):
    sender_id = (old / f"{state[0]}.sender_id").read_text()
    actor = FakeSessionActor(Cluster())
    cluster = actor.cluster
    cluster.sessions["room"] = [(sender_id, 1, b"acked"), (sender_id, 2, b"stored, not acked")]
    address, copy = await actor.start(), shutil.copytree(old / state, old / "copy")
    async with Client("ann", address=address, token=TOKEN, outbox=copy / "outbox.db") as client:
        await client.flush()
    async with Client("ann", address=address, token=TOKEN, outbox=old / state / "outbox.db") as client:
        await until(lambda: not client.waiting, "all acks")
        await client.send("room", b"new")
        assert cluster.bodies("room") == [b"acked", b"stored, not acked", b"unsent \x00\xff", b"last", b"new"]
        assert [(sender_id[:4], body) for sender_id, _, body in cluster.sessions["Küche"]] == [("bob/", b"from bob")]
        assert cluster.keys == ({} if state.startswith("1") else {("orders", "order-7"): 1})
        if state.startswith("3"):
            assert b"\x81\xa1a\xa1b" in actor.received(wire.Submit)[0].batch.headers
        async with client.subscribe("room", cursor="shown") as reader:
            assert (await anext(reader)).seq == (1 if state.startswith("1") else 2)
    await actor.server.close()


@pytest.mark.guarantee("G5")
@pytest.mark.real_clock
@pytest.mark.parametrize("order", [("older", "3-closed"), ("3-closed", "older")], ids=["older first", "newer first"])
def test_an_older_copy_stores_no_message_again(old, order):
    shutil.copytree(old / "3-closed", old / "older")
    for name in order:
        with contextlib.closing(sqlite3.connect(old / name / "outbox.db", autocommit=True)) as database:
            database.execute("DELETE FROM system")
            database.execute("DELETE FROM batches WHERE ? AND id = (SELECT max(id) FROM batches)", (name == "older",))
    sender_id = (old / "3.sender_id").read_text()

    async def send_as_before(client):
        for n, body in enumerate([b"acked", b"stored, not acked"], 1):
            await parts_of(client).writes.write("room", "ann", n, body, sender_id.removeprefix("ann/"))

    with TestSystem(partitions=2) as system:
        with_client(system.client, send_as_before)
        for name in order:
            with SyncClient("ann", address=system.address, token=system.token, outbox=old / name / "outbox.db") as client:
                client.flush()
        room, kitchen, orders = map(system.client.history, ["room", "Küche", "orders"])
        assert [one.body for one in room] == [b"acked", b"stored, not acked", b"unsent \x00\xff", b"last"]
        assert ([one.headers for one in kitchen], [one.body for one in orders]) == ([{"a": "b"}], [b"pay 7"])
        assert system.client.send("orders", b"pay 7", key="order-7").duplicate
        assert asyncio.run(verify(located(system), mock.MagicMock()))["problems"] == []


@pytest.mark.guarantee("G4")
def test_messages_with_former_numbers_are_submitted_one_batch_at_a_time(old):
    outbox = FileOutbox(Limits(turn_runs_max=2), fresh_id, lambda: None, lambda _: None, lambda: None)
    outbox.restore("a.db", load(old / "3-closed" / "outbox.db"))
    assert len(OutboxHarness(outbox).submitted()) == 1


@pytest.mark.parametrize("state", STATES[6:])
def test_a_call_keeps_its_large_arguments(old, state):
    outbox = FileOutbox(LIMITS, fresh_id, lambda: None, lambda _: None, lambda: None)
    outbox.restore("a.db", load(old / state / "outbox.db"))
    [(ticket, attachment)] = outbox.attachments.items()
    assert (attachment.group, b"".join(attachment.parts)) == ("shop", bytes(1 << 20) + b"large")
    assert outbox.flow_of("Order/1").tickets_of("Order/1") == [ticket]
    assert b"call" not in OutboxHarness(outbox).submitted()[0], "its arguments are not written yet"


def test_format_4_is_read_like_format_3(old):
    with contextlib.closing(sqlite3.connect(copy := shutil.copy(old / "3-closed" / "outbox.db", old))) as database:
        database.execute("PRAGMA user_version = 4")
    assert load(copy) == load(old / "3-closed" / "outbox.db")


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
    (old / "3-crashed" / "outbox.db-wal").unlink()
    assert load(old / "3-crashed" / "outbox.db").log_is_lost


@pytest.mark.parametrize("state", ["2-crashed", "3-crashed"])
def test_full_disk_is_reported_and_the_next_attempt_succeeds(old, state, monkeypatch):
    path = old / state / "outbox.db"
    before = inspect(path)
    with monkeypatch.context() as patch:
        usage = shutil.disk_usage(old)._replace(free=1000)
        patch.setattr(shutil, "disk_usage", lambda _: usage)
        with pytest.raises(OutboxDiskFull, match=r"needs [\d,]+ bytes of disk space, and 1,000 are free"):
            load(path)
    assert inspect(path) == before
    assert not load(path).log_is_lost


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        ("UPDATE batches SET crc = crc + 1", "fails its CRC"),
        ("UPDATE lanes SET next_n = 0", "lacks number 0"),
        ("PRAGMA user_version = 0", "has format 0"),
    ],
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
    OutboxFile(path)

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
@pytest.mark.parametrize("state", ["1-closed", "2-crashed", "5-crashed"])
def test_killing_the_migration_before_any_sql_statement_loses_no_data(old, state):
    number, _ = inspect(old / state / "outbox.db")
    expected = load(shutil.copytree(old / state, old / "whole") / "outbox.db")
    done = subprocess.run([sys.executable, "-c", KILLER, old / state], capture_output=True, text=True, timeout=600, check=False)
    assert set(done.stdout.split()) == {str(-signal.SIGKILL), "0"}, done.stderr
    formats = set()
    for folder in list(old.glob("*-killed-*")):
        path = folder / "outbox.db"
        formats.add(inspect(path)[0])
        assert load(path) == expected, folder.name
    assert formats == {number, 6}
