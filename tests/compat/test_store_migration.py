"""Stores of format 1, in files and on Redis, are migrated without loss, despite crashes, damage or a lack of space.

`make_eventful_stores.py` wrote the stores with the real release.
"""

import contextlib
import fcntl
import itertools
import json
import multiprocessing
import os
import re
import shutil
import signal
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

import golden
from local_system.system import LocalSystem
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.media.redis_server import RedisConnection
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, LaunchError, ServerUnusable
from trilogue.actors.release import RELEASE
from trilogue.client import HistoryTrimmed, SyncClient
from trilogue.cluster.on_ray.migration import migrate_data
from trilogue.cluster.verify.stopped_system import verify_down

pytestmark = pytest.mark.part("gate")

ARCHIVE = Path(__file__).with_name("eventful_stores") / "data.tar.xz"
NO_BARS = SimpleNamespace(advance=lambda *_: None)
FILE_STORES = ("store-1", "store-3", "store-5")


class OldSystem:
    """The unpacked stores, with their keys on a Redis server."""

    def __init__(self, root, server):
        self.data, self.server = root / "data", server
        shutil.rmtree(self.data, ignore_errors=True)
        with tarfile.open(ARCHIVE) as archive:
            archive.extractall(root, filter="data")
        record = self.data / "cluster.json"
        record.write_text(record.read_text().replace("@PORT@", str(server.port)).replace(golden.ROOT, str(root)))
        self.sent = json.loads((self.data / "sent.json").read_bytes())
        self.database(0).flushall()
        for database, keys in json.loads((self.data / "redis.json").read_bytes()).items():
            for key, fields in keys.items():
                self.database(database).hset(key, mapping={name: value.encode("latin-1") for name, value in fields.items()})

    def database(self, number):
        return self.server.admin(number)

    def files(self):
        return {path: path.read_bytes() for path in self.data.rglob("*") if path.is_file()}

    def old_keys(self):
        """Return the keys that still have a log. Without the right to delete, a migration leaves empty strings."""
        return [key for number in (2, 4) for key in self.database(number).scan_iter("*:log", _type="hash")]

    def incarnations(self):
        on_redis = [self.database(k).hget(self.database(k).keys("*}")[0], "identity") for k in (2, 4)]
        in_files = [(self.data / name / "store.json").read_bytes() for name in FILE_STORES]
        return dict(
            zip(
                (*FILE_STORES, "store-2", "store-4"),
                (json.loads(one)["incarnation"] for one in in_files + on_redis),
                strict=True,
            )
        )

    def verified_counts(self):
        report = verify_down(self.data, NO_BARS)
        assert report["problems"] == []
        assert len(report["stores"]) == 5
        return report["counts"]


@pytest.fixture
def server(new_server):
    return new_server("database", appendonly="yes", appendfsync="always", maxmemory_policy="noeviction")


@pytest.fixture
def old(tmp_path, server):
    return OldSystem(tmp_path, server)


def migrate_and_die(data, operations):
    """Migrate in a child process that gets SIGKILL before one of its durable operations. Return whether it was killed."""

    def child():
        countdown = itertools.count(operations, -1)

        def fatal(function):
            def call(*arguments, **options):
                if next(countdown) == 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                return function(*arguments, **options)

            return call

        for name in ("rename", "unlink", "rmdir", "pwritev"):
            setattr(os, name, fatal(getattr(os, name)))
        ask_all = RedisConnection.ask_all
        changes = lambda commands: commands[0][0] in ("UNLINK", "HSET") or "KEYS[1], 'owner'" in str(commands[0][1:2])  # noqa: E731
        RedisConnection.ask_all = lambda link, commands: (fatal(ask_all) if changes(commands) else ask_all)(link, commands)
        migrate_data(data)

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert process.exitcode in (0, -signal.SIGKILL)
    return process.exitcode != 0


@contextlib.contextmanager
def running(server):
    """Yield the old system and a function that starts it with `trilogue up` and checks every session."""
    system = LocalSystem(2)
    old = OldSystem(system.root, server)

    def start_and_check():
        system.up()
        with SyncClient(sender="ann", address=system.run_file()["addresses"][0], token=system.token) as client:
            for session, messages in old.sent.items():
                history = client.history(session, after=messages[0][0] - 1, limit=1000)
                assert [[message.seq, message.body.decode()] for message in history] == messages
                assert client.send(session, b"next").seq == messages[-1][0] + 1
            with pytest.raises(HistoryTrimmed):
                client.history("bulk-0")

    try:
        yield old, start_and_check
    finally:
        system.end()


def kill_twenty_migrations(old):
    for operations in (0, 1, 2, 3, 5, 1, 4, 2, 7, 3, 6, 1, 8, 2, 9, 4, 10, 3, 12, 2):
        assert migrate_and_die(old.data, operations)


def test_twenty_kills_do_not_change_the_result_of_a_migration(tmp_path, server):
    old = OldSystem(tmp_path, server)
    migrate_data(old.data)
    expected = old.verified_counts()
    old = OldSystem(tmp_path, server)
    kill_twenty_migrations(old)
    migrate_data(old.data)
    assert (old.verified_counts(), old.old_keys()) == (expected, [])


@pytest.mark.long
def test_a_system_loses_nothing_when_its_migration_is_killed_twenty_times(server):
    with running(server) as (old, start_and_check):
        kill_twenty_migrations(old)
        start_and_check()
        assert old.old_keys() == []


@pytest.mark.long
def test_a_kill_before_any_durable_operation_loses_nothing(tmp_path, server):
    old = OldSystem(tmp_path, server)
    migrate_data(old.data)
    expected = old.verified_counts()
    for operations in itertools.count():
        old = OldSystem(tmp_path, server)
        if not migrate_and_die(old.data, operations):
            break
        migrate_data(old.data)
        assert (old.verified_counts(), old.old_keys()) == (expected, [])
    assert operations > 40


def test_a_migration_copies_every_store_without_changing_its_incarnation(old, capsys):
    before = old.incarnations()
    assert migrate_data(old.data)
    assert old.incarnations() == before
    assert old.verified_counts()["sessions"] == len(old.sent)
    assert set(re.findall(r"(store-\d): copying", capsys.readouterr().err)) == before.keys()
    assert json.loads((old.data / "cluster.json").read_bytes())["written_by"] == RELEASE
    assert not migrate_data(old.data)


def test_verify_suggests_the_migration_command_without_changing_the_stores(old):
    before = old.files()
    with pytest.raises(DirectoryUnusable, match=f"`trilogue up --data {old.data}` migrates it"):
        verify_down(old.data, NO_BARS)
    assert old.files() == before


def test_migration_changes_nothing_without_enough_disk_space(old, monkeypatch):
    before = old.files()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(DirectoryUnusable, match="MiB of free disk space, and there are 1 MiB"):
        migrate_data(old.data)
    assert old.files() == before


def test_migration_changes_nothing_without_enough_memory_on_a_redis_server(old):
    before, admin = old.files(), old.database(0)
    admin.config_set("maxmemory", admin.info()["used_memory"])
    with pytest.raises(ServerUnusable, match="raise its maxmemory"):
        migrate_data(old.data)
    assert old.files() == before


def test_migration_changes_nothing_while_the_earlier_release_runs_a_store(old):
    before = old.files()
    with (old.data / "store-5" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(DirectoryInUse, match=r"store-5 is in use by .* of an earlier release"):
            migrate_data(old.data)
    assert old.files() == before


def test_the_original_is_kept_if_the_copy_does_not_verify(old, monkeypatch):
    before, append = old.files(), FilesMedium.append

    def lose_a_frame(medium, segment, offset, buffers, total, following=0):
        append(medium, segment, offset, [*buffers[:-1], bytes(len(buffers[-1]))] if offset else buffers, total, following)

    monkeypatch.setattr(FilesMedium, "append", lose_a_frame)
    with pytest.raises(DirectoryUnusable, match="differs from the original"):
        migrate_data(old.data)
    assert old.files() == before


@pytest.mark.parametrize("may_delete", [False, True])
def test_a_migration_deletes_the_former_keys_on_redis_or_empties_them(old, may_delete):
    if may_delete:
        old.database(0).execute_command("ACL", "SETUSER", "default", "+unlink")
    migrate_data(old.data)
    assert old.verified_counts()["sessions"] == len(old.sent)
    assert {old.database(2).strlen(key) for key in old.database(2).keys("*:log")} == (set() if may_delete else {0})


def test_migration_is_refused_while_a_redis_server_syncs_only_once_a_second(old):
    before, keys = old.files(), sorted(old.old_keys())
    old.database(0).config_set("appendfsync", "everysec")
    with pytest.raises(ServerUnusable, match="set `appendfsync always`"):
        migrate_data(old.data)
    assert (old.files(), sorted(old.old_keys())) == (before, keys)
    old.database(0).config_set("appendfsync", "always")
    migrate_data(old.data)
    assert old.verified_counts()["sessions"] == len(old.sent)


def flip_a_byte(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 0xFF
    path.write_bytes(content)


def damage_an_entry_on_redis(old):
    key = max(old.database(2).keys("*:log"), key=old.database(2).hlen)
    offset, entry = max(old.database(2).hgetall(key).items(), key=lambda item: len(item[1]))
    old.database(2).hset(key, offset, entry[:200] + bytes([entry[200] ^ 0xFF]) + entry[201:])


DAMAGE = {
    "a byte of a record": ("store-1", lambda old: flip_a_byte(old.data / "store-1" / "journal-00000002.trl", 5000)),
    "the head of a segment": ("store-3", lambda old: flip_a_byte(old.data / "store-3" / "journal-00000002.trl", 10)),
    "a missing segment": ("store-1", lambda old: (old.data / "store-1" / "journal-00000002.trl").unlink()),
    "a torn end": ("store-5", lambda old: flip_a_byte(max((old.data / "store-5").glob("*.trl")), -1)),
    "a lost identity": ("store-3", lambda old: (old.data / "store-3" / "store.json").unlink()),
    "an entry on Redis": ("store-2", damage_an_entry_on_redis),
    "a lost witness": ("store-4", lambda old: (old.data / "store-4" / "witness.json").unlink()),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_migrating_a_damaged_store_raises_its_incarnation(old, kind):
    """No frame is lost."""
    before, (store, damage) = old.incarnations(), DAMAGE[kind]
    damage(old)
    migrate_data(old.data)
    assert [name for name, incarnation in old.incarnations().items() if incarnation > before[name]] == [store]
    assert "lost" not in {problem["kind"] for problem in verify_down(old.data, NO_BARS)["problems"]}
    assert bool(old.old_keys()) == (kind == "an entry on Redis")


@pytest.mark.long
@pytest.mark.parametrize("kind", DAMAGE)
def test_a_system_with_a_damaged_store_starts_with_all_its_messages(server, kind):
    with running(server) as (old, start_and_check):
        DAMAGE[kind][1](old)
        start_and_check()


@pytest.mark.parametrize("stage", ["repair", "repaired"])
def test_migration_first_completes_a_repair_that_the_earlier_release_began(old, stage):
    store = old.data / "store-3"
    repaired = store / f"{stage}-20260101"
    repaired.mkdir()
    for path in [*store.glob("*.trl"), store / "store.json"]:
        shutil.copy(path, repaired)
    if stage == "repair":
        flip_a_byte(store / "journal-00000001.trl", 5000)
    else:
        (store / "journal-00000001.trl").unlink()
    before = old.incarnations()
    migrate_data(old.data)
    assert old.incarnations() == before
    assert old.verified_counts()["sessions"] == len(old.sent)


def test_migrating_stores_on_several_machines_requires_their_ray_cluster(old, monkeypatch):
    monkeypatch.delitem(sys.modules, "ray", raising=False)  # Other tests in this process may be connected to Ray.
    places = json.loads((old.data / "places.json").read_bytes())
    places["hosts"]["store-1"] = "127.0.0.2"
    (old.data / "places.json").write_text(json.dumps(places))
    with pytest.raises(LaunchError, match="pass --ray-address"):
        migrate_data(old.data)
