"""A journal on real Redis servers: acknowledged writes are durable, and data loss is detected.

``unit/actors/journal`` tests the behaviour common to all storage backends, also against a real server.
"""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack
import pytest
import redis

import trimmed_store
from history_checker.redis_logs import read_redis_store
from local_system.ports import unused_port
from local_system.waiting import eventually
from redis_process import RedisServer
from redis_server import SERVERS, NewServer, documented_rights
from redis_store import CLUSTER, DURABLE, JUMP, LOG_ID, RedisStore, fence
from trilogue.actors.config import Credentials
from trilogue.actors.journal.control_records import FillRecord, IncarnationRaised, JoinRecord, Position
from trilogue.actors.journal.identity import read_identity
from trilogue.actors.journal.media import redis as medium_module
from trilogue.actors.journal.media.redis import APPEND, read_witness, write_witness
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.media.redis_server import RedisConnection
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.journal.scan import Scanner
from trilogue.actors.protocol.errors import Corrupt, ServerUnusable, Unavailable
from trilogue.actors.protocol.format.frames import decode_frame
from trilogue.actors.protocol.format.records import EDIT, RUN
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.actors.store.contents import StoreContents
from trilogue.bench.peers.servers import HOST
from trilogue.cluster import launch

IMPATIENT = tuned(hedge_ms=250, member_lag_ms=500, redis_timeout_ms=1_000)
KEY = f"trilogue:{{{CLUSTER[:12]}/store-1}}"


@pytest.fixture
def server(new_server: NewServer) -> RedisServer:
    return new_server(**DURABLE)


@pytest.fixture
def store(server: RedisServer, tmp_path: Path) -> RedisStore:
    """An open store with a few records of each kind."""
    store = RedisStore(server, tmp_path / "store-1")
    assert store.open() == []
    store.append(fence(0, 1), store.frame(0, b"one"), fence(2, 1))
    store.append(store.frame(0, b"two", committed=1), store.frame(2, b"other"), store.frame(0, b"three" * 1000, committed=2))
    return store


def client_of(server: RedisServer) -> redis.Redis:
    return server.admin()


def segment_key(server: RedisServer, number: int = 1) -> str:
    """Return the Redis key of a segment of the server's only store."""
    [key] = client_of(server).keys(f"{KEY}:*:{number}")
    return str(key.decode())


def hit(store: RedisStore, position: Position, at: int = 65) -> None:
    """Corrupt one byte of a stored frame."""
    client, key = client_of(store.server), segment_key(store.server, position.segment)
    [byte] = client.getrange(key, position.offset + at, position.offset + at)
    client.setrange(key, position.offset + at, bytes([byte ^ 1]))


def found(store: RedisStore, kind: str) -> list[Position]:
    """Return the positions of the replayed frames of this kind."""
    return [entry[1] for entry in store.book if entry[0] == kind]


def with_older_frames(store: RedisStore) -> bytes:
    """Start partition 1 at frame 5, and backfill frame 4."""
    filled = store.frame(1, b"filled in", index=4, prev_crc=99)
    join = JoinRecord(1, 1, "writer-1", "127.0.0.1:9", 1, 5, decode_frame(filled, len(filled)).header_crc, ())
    store.append(join, FillRecord(1, filled))
    return filled


@pytest.mark.guarantee("G1", "G2")
def test_appended_records_are_read_back_in_order_after_kill_9_of_the_server(store: RedisStore) -> None:
    with_older_frames(store)
    who = store.opened.identity
    store.server.restart()
    assert store.open() == store.book
    assert store.opened.identity == who, "the same store, under the same incarnation"
    store.append(store.frame(0, b"and on"))
    store.server.restart()
    assert store.open() == store.book


def test_stored_data_can_be_read_by_its_position(store: RedisStore) -> None:
    """The test reads single frames, ranges of frames and ranges of bytes."""
    frames = [store.frame(3, bytes(range(k, k + 100))) for k in range(5)]
    positions = store.append(*frames)
    assert [store.opened.read(position) for position in positions] == frames
    assert store.opened.read_row(positions) == frames
    part = frames[2][70:90]
    assert store.opened.read_part(positions[2], 70, 20, crc32(part)) == part
    with pytest.raises(Corrupt):
        store.opened.read_part(positions[2], 71, 20, crc32(part))
    filled = with_older_frames(store)
    position = found(store, "FrameFilled")[0]
    assert store.opened.read(position) == filled
    assert store.opened.read_part(position, 64, 6, crc32(b"filled")) == b"filled"


def test_a_log_can_be_scanned_for_damage_without_taking_ownership_of_it(store: RedisStore) -> None:
    """`trilogue verify` reads a stopped system this way."""
    with_older_frames(store)

    def read() -> tuple[int, list[tuple[int, int]]]:
        medium, replayed = store.medium(), list[Any]()
        identity = read_identity(medium, cluster=CLUSTER, log_id=LOG_ID)
        assert identity == store.opened.identity
        scanner = Scanner(medium, identity, replayed.append)
        scanner.run(medium.segments())
        return len(replayed), [(damage.segment, damage.start) for damage in scanner.damage]

    assert read() == (len(store.book), [])
    position = found(store, "FrameFound")[1]
    hit(store, position)
    assert read() == (len(store.book), [(1, position.offset)])
    assert store.opened.reason_to_end() == "", "it is still its owner's"


def test_the_journal_checker_finds_records_and_damage_on_redis_with_its_own_parser(server: RedisServer, tmp_path: Path) -> None:
    store, client, records = RedisStore(server, tmp_path / "store-1"), client_of(server), msgpack.packb(["a record"])
    store.open()
    store.append(fence(0, 1), *(store.frame(0, records) for _ in range(3)), fence(3, 2), store.frame(3, records))
    seen = read_redis_store(client, "store-1")
    assert (seen.damage, seen.identity) == ([], (store.opened.identity.store, 1))
    assert {partition: (holding.fence, holding.last) for partition, holding in seen.partitions.items()} == {
        0: (1, 3),
        3: (2, 1),
    }
    second = found(store, "FrameFound")[1]
    hit(store, second)
    assert "a damaged payload" in read_redis_store(client, "store-1").torn
    client.flushall()
    assert read_redis_store(client, "store-1").damage == ["0 stores say that they are store-1"]


# ---------------------------------------------------------------------- servers that are not durable


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"appendonly": "no"}, "it has `appendonly no`, and loses its data when it stops: set `appendonly yes`"),
        ({"appendfsync": "everysec"}, "it has `appendfsync everysec`, and responds before it syncs: set `appendfsync always`"),
        ({"appendfsync": "no"}, "it has `appendfsync no`, and never syncs: set `appendfsync always`"),
        (
            {"maxmemory_policy": "allkeys-lru"},
            "it has `maxmemory-policy allkeys-lru`, and may evict keys: set `maxmemory-policy noeviction`",
        ),
        (
            {"no_appendfsync_on_rewrite": "yes"},
            "it has `no-appendfsync-on-rewrite yes`, and sometimes responds without syncing: set it to `no`",
        ),
    ],
)
def test_a_non_durable_server_is_refused_with_a_specific_message(
    new_server: NewServer, tmp_path: Path, settings: dict[str, str], line: str
) -> None:
    server = new_server(**{**DURABLE, **settings})
    store = RedisStore(server, tmp_path / "store-1")
    with pytest.raises(ServerUnusable) as caught:
        store.open()
    assert str(caught.value) == f"redis://{server.address}/0 cannot guarantee durability: {line}"
    assert client_of(server).dbsize() == 0, "nothing was changed there"


@pytest.mark.case(
    "redis-server-appendfsync-everysec-always", marks=pytest.mark.fault("A Redis server's durability is weakened")
)
@pytest.mark.parametrize(
    ("name", "wrong", "right"), [("appendfsync", "everysec", "always"), ("no-appendfsync-on-rewrite", "yes", "no")]
)
@pytest.mark.guarantee("G1")
def test_appends_fail_once_the_server_stops_syncing(store, name, wrong, right):
    """No earlier record is lost."""
    acked = list(store.book)
    client_of(store.server).config_set(name, wrong)
    with pytest.raises(JournalBroken, match=f"`{name} {wrong}`"):
        store.append(store.frame(0, b"not synced"))
    with pytest.raises(ServerUnusable, match=f"`{name} {wrong}`"):
        store.open()
    client_of(store.server).config_set(name, right)
    assert store.open()[: len(acked)] == acked


@pytest.mark.guarantee("G1")
def test_a_server_that_hides_its_sync_settings_is_refused(server, tmp_path):
    client_of(server).execute_command("ACL", "SETUSER", "default", "-config|get")
    with pytest.raises(ServerUnusable, match="allow this user `CONFIG GET`"):
        RedisStore(server, tmp_path / "store-1").open()


@pytest.mark.guarantee("G9")
def test_a_redis_replica_is_refused_even_if_it_was_the_master_before(
    new_server: NewServer, store: RedisStore, tmp_path: Path
) -> None:
    replica = new_server(**DURABLE, replicaof=f"{HOST} {store.server.port}")
    with pytest.raises(ServerUnusable, match="it is a read-only replica: name its master"):
        RedisStore(replica, tmp_path / "other").open()
    client_of(store.server).replicaof(HOST, str(replica.port))
    with pytest.raises(JournalBroken, match="read only replica"):
        store.append(store.frame())
    assert "it is a read-only replica" in store.opened.reason_to_end()
    replica.kill()  # Two servers that replicate each other would block each other's shutdown.
    store.server.kill()


def test_an_append_fails_unless_the_required_replicas_have_it_on_disk(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**DURABLE)
    store = RedisStore(server, tmp_path / "store-1", tuned(redis_timeout_ms=4_000), options="?replicas=1")
    if not can_wait(server):
        with pytest.raises(ServerUnusable, match="it cannot wait for replicas' disks"):
            store.open()
        return
    with pytest.raises(ServerUnusable, match="it has 0 replicas, but the URL requires 1"):
        store.open()
    replica = new_server(**DURABLE, replicaof=f"{HOST} {server.port}")
    eventually(lambda: client_of(replica).info("replication")["master_link_status"] == "up", 200.0, "the replica follows")
    eventually(lambda: client_of(server).info("replication")["connected_slaves"] == 1, 200.0, "its master knows it")
    client_of(replica).config_set("appendfsync", "everysec")
    with pytest.raises(ServerUnusable, match=f"on its replica {HOST}:{replica.port}, it has `appendfsync everysec`"):
        store.open()
    client_of(replica).config_set("appendfsync", "always")
    store.open()
    store.append(store.frame(0, b"on two disks"))
    os.kill(replica.pid, signal.SIGSTOP)
    with pytest.raises(JournalBroken, match="not confirmed in time"):
        store.append(store.frame(0, b"on one disk"))
    with pytest.raises(ServerUnusable, match="not confirmed in time"):
        store.open()
    server.kill()  # A graceful shutdown would wait for the replica.


def replicated(new_server: NewServer, *replicas: dict[str, str]) -> RedisServer:
    """Start a server with one replica for each of these changes to the durable settings."""
    server = new_server(**DURABLE, hz="1")
    for settings in replicas:
        new_server(**DURABLE | settings, hz="1", replicaof=f"{HOST} {server.port}", shutdown_timeout="0")
    with client_of(server) as client:
        client.config_set("shutdown-timeout", "0")
        eventually(lambda: client.set("a", "b") and client.wait(len(replicas), 200) == len(replicas), 200.0, "they follow")
    return server


@pytest.mark.parametrize("redis_binary", SERVERS[1:], indirect=True)
def test_appends_do_not_wait_for_the_periodic_tasks_of_a_server_or_its_replica(new_server: NewServer, tmp_path: Path) -> None:
    """Those run once a second here. A replica that has no append-only file does no harm if it is not needed."""
    server = replicated(new_server, {}, {"appendonly": "no"})
    store = RedisStore(server, tmp_path / "store-1", options="?replicas=1")
    store.open()
    before = client_of(server).info("server")["uptime_in_seconds"]
    for _ in range(30):
        store.append(store.frame())
    assert client_of(server).info("server")["uptime_in_seconds"] - before < 15, "each append has waited for such a task"
    assert store.open() == store.book


@pytest.mark.parametrize("redis_binary", SERVERS[1:], indirect=True)
def test_a_server_whose_replicas_cannot_confirm_is_refused(new_server: NewServer, tmp_path: Path) -> None:
    server = replicated(new_server, {"appendonly": "no"})
    store = RedisStore(server, tmp_path / "store-1", options="?replicas=1")
    with pytest.raises(ServerUnusable, match=r"on its replica .*, it has `appendonly no`, .*: set `appendonly yes`"):
        store.open()
    with pytest.raises(ServerUnusable, match="`appendonly no`"):
        launch(in_process=True, data=tmp_path / "data", stores=[f"{server.url}?replicas=1"], copies=1, allow_tmpfs=True)
    client_of(server).execute_command("ACL", "SETUSER", "default", "-waitaof")
    with pytest.raises(ServerUnusable, match="allow this user WAITAOF"):
        store.open()


def test_a_server_that_refuses_writes_is_not_blamed_on_another_process(store: RedisStore) -> None:
    client_of(store.server).config_set("min-replicas-to-write", "1")
    with pytest.raises(ServerUnusable, match=r"refuses to write: NOREPLICAS") as caught:
        store.open()
    assert "other process" not in str(caught.value)
    client_of(store.server).config_set("min-replicas-to-write", "0")
    assert store.open() == store.book


def test_an_unsafe_setting_change_stops_an_open_store(store: RedisStore) -> None:
    assert store.opened.reason_to_end() == ""
    client_of(store.server).config_set("maxmemory-policy", "allkeys-random")
    assert "`maxmemory-policy allkeys-random`" in store.opened.reason_to_end()


@pytest.mark.parametrize("redis_binary", SERVERS[:1], indirect=True)
def test_opening_waits_for_an_incomplete_append_only_file(new_server: NewServer, tmp_path: Path) -> None:
    """With WAITAOF, the server itself waits for the file."""
    server = new_server(**{**DURABLE, "appendonly": "no"}, rdb_key_save_delay="20000")
    client = client_of(server)
    client.mset({f"key-{k}": b"x" for k in range(500)})
    client.config_set("appendonly", "yes")  # This starts a rewrite that takes ten seconds.
    store = RedisStore(server, tmp_path / "store-1")
    with pytest.raises(ServerUnusable, match="is rewriting its append-only file"):
        store.open()
    server.kill()


def test_opening_waits_for_a_server_that_is_loading_its_data(store: RedisStore) -> None:
    with client_of(store.server).pipeline(transaction=False) as pipeline:
        for k in range(4_000):  # While loading, the server responds only every thousand commands.
            pipeline.set(f"key-{k}", b"x")
        pipeline.execute()

    def restart() -> None:
        with contextlib.suppress(Unavailable):  # The server is killed before it finishes loading.
            store.server.restart({"key-load-delay": "250"})

    slow = threading.Thread(target=restart)
    slow.start()

    def line() -> str:
        try:
            store.open()
        except ServerUnusable as error:
            return str(error)
        return "open"

    eventually(lambda: "is still loading its data: wait until it has" in line(), 200.0, line)
    store.server.kill()
    slow.join()


def test_tls_connection_requires_a_trusted_certificate(new_server: NewServer, tmp_path: Path) -> None:
    key, certificate, port = tmp_path / "key.pem", tmp_path / "certificate.pem", unused_port()
    made = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"]
    authority_key, authority = tmp_path / "authority-key.pem", tmp_path / "authority.pem"  # It has no key usage.
    subprocess.run([*made, "-subj", "/CN=ours", "-keyout", authority_key, "-out", authority], check=True, capture_output=True)
    made += ["-subj", "/CN=redis", "-addext", f"subjectAltName=IP:{HOST}", "-keyout", str(key), "-out", str(certificate)]
    subprocess.run([*made, "-CA", authority, "-CAkey", authority_key], check=True, capture_output=True)
    files = {"tls_cert_file": str(certificate), "tls_key_file": str(key), "tls_ca_cert_file": str(certificate)}
    store = RedisStore(new_server(**DURABLE, tls_port=str(port), tls_auth_clients="no", **files), tmp_path / "store-1")
    with pytest.raises(ServerUnusable, match=r"certificate verify failed.*`\?ca_file=FILE`"):
        store.open(f"rediss://{HOST}:{port}/0")
    with pytest.raises(ServerUnusable, match=r"certificate verify failed.*in the ca_file, and use its host name"):
        store.open(f"rediss://localhost:{port}/0?ca_file={authority}")
    url = f"rediss://{HOST}:{port}/0?ca_file={authority}"
    assert store.open(url) == []
    store.append(store.frame(0, b"in secret"))
    authority.write_text(authority.read_text(), "utf-8-sig", newline="\r\n")  # Editors on Windows save it like this.
    assert store.open(url) == store.book
    client_of(store.server).config_set("tls-auth-clients", "yes")
    for _ in range(5):  # The refusal has several forms, depending on a race.
        with pytest.raises(ServerUnusable, match="set `tls-auth-clients no`"):
            store.open(url)
    store.server.kill()
    with pytest.raises(ServerUnusable, match="start it"):
        store.open(url)


def can_wait(server: RedisServer) -> bool:
    return server.binary.name == "valkey-server"


# ---------------------------------------------------------------------- data loss on the server


@pytest.mark.guarantee("G2")
def test_a_store_gets_a_new_identity_after_its_server_is_flushed(store: RedisStore) -> None:
    was = store.opened.identity
    client_of(store.server).flushall()
    with pytest.raises(JournalBroken, match="its keys are gone"):
        store.append(store.frame())
    assert "was emptied" in store.opened.reason_to_end()
    assert store.open() == []
    now = store.opened.identity
    assert now.store != was.store
    assert now.incarnation == 1


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A Redis server is emptied, restored from a backup, or full"))
@pytest.mark.guarantee("G2")
def test_a_store_gets_a_higher_incarnation_after_its_server_is_restored_from_a_backup(
    store: RedisStore, tmp_path: Path
) -> None:
    before = len(store.book)
    backup = tmp_path / "backup"
    store.server.stop()
    shutil.copytree(store.server.directory, backup)
    store.server.start()
    store.open()
    store.append(store.frame(2, b"after the backup"))
    assert store.opened.reason_to_end() == ""  # This check also updates the witness.
    who = store.opened.identity

    store.server.stop()
    shutil.rmtree(store.server.directory)
    shutil.copytree(backup, store.server.directory)
    store.server.start()
    del store.book[before:]
    assert store.open() == [*store.book, IncarnationRaised(2)]
    assert store.opened.identity == replace(who, incarnation=2)
    store.book.append(IncarnationRaised(2))
    assert store.open() == store.book, "it still cannot tell: nobody has joined it since"


@pytest.mark.guarantee("G2", "G11")
def test_after_data_loss_and_a_restart_a_store_trusts_only_the_partitions_that_it_has_rejoined(
    store: RedisStore, tmp_path: Path
) -> None:
    (store.directory / "witness.json").unlink()
    store.open()
    incarnation = store.opened.incarnation
    store.book.append(IncarnationRaised(incarnation))
    frame = store.opened.read(found(store, "FrameFound")[0])
    store.append(JoinRecord(0, 2, "writer-2", "127.0.0.1:9", 1, 2, decode_frame(frame, len(frame)).header_crc, ()))
    contents = StoreContents(LOG_ID, DEFAULT_LIMITS)
    assert store.open(also=contents.replay) == store.book
    assert store.opened.incarnation == incarnation, "nothing more was lost"
    assert {partition: state.certain for partition, state in contents.state.partitions.items()} == {0: True, 2: False}


def flush(server: RedisServer) -> None:
    client_of(server).flushall()


@pytest.mark.parametrize("end", [RedisServer.kill, flush], ids=["unreachable", "emptied"])
@pytest.mark.guarantee("G2")
def test_a_store_detects_the_loss_of_its_most_recent_writes(
    store: RedisStore, tmp_path: Path, end: Callable[[RedisServer], None]
) -> None:
    """The writes were acked in the last second before the store exited, whatever the reason for the exit."""
    assert store.opened.reason_to_end() == ""
    store.server.stop()
    shutil.copytree(store.server.directory, tmp_path / "replica")
    store.server.start()
    before = store.open()
    store.append(store.frame(2, b"acked, and not on the replica"))
    end(store.server)
    assert store.opened.reason_to_end() != ""
    store.server.kill()
    shutil.rmtree(store.server.directory)
    shutil.copytree(tmp_path / "replica", store.server.directory)
    store.server.start()
    assert store.open() == [*before, IncarnationRaised(2)]


@pytest.mark.guarantee("G2")
def test_an_append_is_noted_in_the_local_witness_file_even_if_the_periodic_server_check_fails_during_the_append(
    store: RedisStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later appends are refused."""
    journal, ask_all = store.opened, RedisConnection.ask_all
    wrote, watched = threading.Event(), threading.Thread(target=journal.reason_to_end)

    def slow(self: RedisConnection, commands: Any) -> Any:
        """Let the periodic check fail after the server has stored the append but before its response arrives."""
        answers = ask_all(self, commands)
        if commands[0][1:2] == (APPEND,):
            client_of(store.server).config_set("maxmemory-policy", "allkeys-random")
            watched.start()
            assert not wrote.wait(0.2), "the witness waits for the append"
        return answers

    def witness(*args: Any, **named: Any) -> None:
        wrote.set()
        write_witness(*args, **named)

    monkeypatch.setattr(RedisConnection, "ask_all", slow)
    monkeypatch.setattr(medium_module, "write_witness", witness)
    store.append(store.frame(2, b"acked"))
    watched.join()
    seen = read_witness(store.directory)
    assert seen is not None
    assert seen.changes == int(client_of(store.server).hget(KEY, "changes") or 0)
    with pytest.raises(JournalBroken, match="allkeys-random"):
        store.append(store.frame(2, b"refused"))


@pytest.mark.guarantee("G2")
def test_a_log_replaced_by_another_of_the_same_length_is_detected(store: RedisStore, tmp_path: Path) -> None:
    """A promoted replica may hold another writer's frames."""
    twin = tmp_path / "twin"
    store.server.stop()
    shutil.copytree(store.server.directory, twin)
    store.server.start()
    store.open()
    chain = list(store.chains[0])
    store.append(store.frame(0, b"here"))
    assert store.opened.reason_to_end() == ""
    store.server.stop()
    shutil.rmtree(store.server.directory)
    shutil.copytree(twin, store.server.directory)
    witness = (store.directory / "witness.json").read_bytes()
    store.server.start()
    store.open()
    store.chains[0] = chain
    store.append(store.frame(0, b"them"))
    (store.directory / "witness.json").write_bytes(witness)
    assert store.open()[-1] == IncarnationRaised(3)
    assert store.opened.incarnation == 3


def test_a_store_that_loses_its_local_witness_file_skips_ahead_to_an_unused_incarnation(store: RedisStore) -> None:
    (store.directory / "witness.json").unlink()
    assert store.open()[-1] == IncarnationRaised(2 + JUMP)
    (store.directory / "witness.json").write_bytes(b"half a wit")
    assert store.open()[-1] == IncarnationRaised(3 + 2 * JUMP)


@pytest.mark.guarantee("G2")
def test_possible_data_loss_is_remembered_until_the_incarnation_is_raised(
    store: RedisStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a store that crashed before raising it would still own the log, and assume that nothing was lost."""
    store.server.stop()
    shutil.copytree(store.server.directory, tmp_path / "backup")
    store.server.start()
    store.open()
    store.append(store.frame(2, b"after the backup"))
    assert store.opened.reason_to_end() == ""
    store.server.stop()
    shutil.rmtree(store.server.directory)
    shutil.copytree(tmp_path / "backup", store.server.directory)
    store.server.start()

    def crash(*_: Any) -> None:
        raise JournalBroken("the process ends here")

    with monkeypatch.context() as patch:
        patch.setattr(medium_module.RedisMedium, "write_identity", crash)
        for _ in range(2):
            with pytest.raises(JournalBroken):
                store.open()
    assert store.open()[-1] == IncarnationRaised(2)


@pytest.mark.guarantee("G2")
def test_a_log_still_opens_when_segments_are_damaged_or_missing(store: RedisStore) -> None:
    position = found(store, "FrameFound")[0]
    hit(store, position)
    assert [type(entry).__name__ for entry in store.open() if entry not in store.book] == ["FrameUnreadable"]
    assert store.opened.incarnation == 1, "a later frame knows it to be committed: it is just filled in again"
    client_of(store.server).delete(segment_key(store.server))
    for _ in range(2):
        assert store.open() == [IncarnationRaised(2)]


# ---------------------------------------------------------------------- failures while the journal is open


@pytest.mark.guarantee("G9")
def test_the_last_process_to_open_a_log_owns_it_exclusively(store: RedisStore, tmp_path: Path) -> None:
    first = store.opened
    store.open()
    with pytest.raises(JournalBroken, match="another process has taken this store"):
        first.append([store.frame(1, b"from the first")])
    assert "another process has taken this store" in first.reason_to_end()
    del store.chains[1]
    store.append(store.frame(1, b"from the second"))


@pytest.mark.guarantee("G9")
def test_the_server_refuses_an_append_if_the_log_ends_at_an_unexpected_position(store: RedisStore) -> None:
    client, key = client_of(store.server), segment_key(store.server)
    client.hincrby(KEY, "changes", 1)
    with pytest.raises(JournalBroken, match="its log does not end where this process left it"):
        store.append(store.frame())
    store.chains[0].pop()
    assert store.open() == store.book
    client.append(key, "somebody else's")
    with pytest.raises(JournalBroken, match="its log does not end where this process left it"):
        store.append(store.frame())


@pytest.mark.guarantee("G1", "G2")
def test_a_journal_fails_when_its_server_is_killed_and_reopens_later_with_all_its_records(store: RedisStore) -> None:
    store.server.kill()
    with pytest.raises(JournalBroken):
        store.append(store.frame(0, b"to nobody"))
    with pytest.raises(JournalBroken):  # Writes are never retried.
        store.append(store.frame(0, b"to nobody"))
    with pytest.raises(Unavailable):
        store.opened.read(store.book[1][1])
    with pytest.raises(ServerUnusable, match="start it, or give the store another server"):
        store.open()
    store.server.start()
    assert store.open() == store.book


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A store's Redis server is killed or hangs"))
def test_an_unresponsive_server_breaks_the_journal(store: RedisStore) -> None:
    store.limits = IMPATIENT
    store.open()
    os.kill(store.server.pid, signal.SIGSTOP)
    with pytest.raises(JournalBroken, match="does not respond in time"):
        store.append(store.frame(0, b"into the dark"))
    os.kill(store.server.pid, signal.SIGCONT)


def test_an_idle_store_survives_the_servers_idle_connection_timeout(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**DURABLE, timeout="2")
    store = RedisStore(server, tmp_path / "store-1")
    store.open()
    store.append(store.frame(0, b"before"))
    with socket.create_connection((HOST, server.port)) as idle:
        idle.setblocking(False)

        def is_cut() -> bool:
            assert store.opened.reason_to_end() == ""
            with contextlib.suppress(BlockingIOError):
                return idle.recv(1) == b""
            return False

        eventually(is_cut, 200.0, "the server cuts who is idle")
    store.append(store.frame(0, b"after"))
    assert store.open() == store.book


def test_a_store_is_read_only_while_its_server_is_out_of_memory(store: RedisStore) -> None:
    client = client_of(store.server)
    client.config_set("maxmemory", str(client.info("memory")["used_memory"]))
    with pytest.raises(JournalFull, match="out of memory"):
        store.append(store.frame(0, b"too much" * 1000))
    assert store.opened.full
    (_, position, payload) = store.book[1]
    assert payload in store.opened.read(position)
    assert store.opened.reason_to_end() == ""
    assert store.open() == store.book
    assert store.opened.full
    client.config_set("maxmemory", "1gb")
    assert "has room again" in store.opened.reason_to_end()


def test_the_password_comes_from_the_credentials_and_never_appears_in_errors(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**DURABLE, requirepass="sesame")
    store = RedisStore(server, tmp_path / "store-1")
    with pytest.raises(ServerUnusable, match="set TRILOGUE_REDIS_PASSWORD") as caught:
        store.open(f"redis://{server.address}/0")
    store.credentials = Credentials("", "open sesame")
    with pytest.raises(ServerUnusable, match="denied access") as wrong:
        store.open(f"redis://{server.address}/0")
    store.credentials = Credentials("", "sesame")
    store.open(f"redis://{server.address}/0")
    store.append(store.frame())
    shown = f"{caught.value}{wrong.value}{store.credentials!r}{store.opened.status()}{store.opened.reason_to_end()}"
    assert "sesame" not in shown


@pytest.mark.parametrize("is_allowed", [True, False])
def test_erased_text_leaves_the_append_only_file(server: RedisServer, tmp_path: Path, is_allowed: bool, caplog) -> None:
    client = client_of(server)
    client.config_set("rdbcompression", "no")
    if not is_allowed:
        client.execute_command("ACL", "SETUSER", "default", "-bgrewriteaof")
    folder, address = Path(client.config_get("dir")["dir"]), parse_redis_url(server.url)

    def connect() -> medium_module.RedisMedium:
        medium = medium_module.RedisMedium(address, Credentials("", ""), tmp_path / "store", "c", "store-1", owner="o")
        medium.lock(None)
        return medium

    def is_in_files() -> bool:
        assert store.medium.reason_to_end(False) == ""
        with contextlib.suppress(FileNotFoundError):
            return any(b"secret" in path.read_bytes() for path in folder.rglob("*.aof*") if path.is_file())
        return True

    store = trimmed_store.Store(tmp_path / "store", medium=connect)
    store.append((RUN, "s", trimmed_store.ANN, 1, 1, 5, [1], [b"secret"]))
    assert is_in_files()
    store.append((EDIT, "s", 1, 1, 5, None))
    store.append()
    store.thin()
    store.journal.close_segment(store.compactor.erases_upto)
    store.thin()
    if is_allowed:
        eventually(lambda: not is_in_files(), 30, "the server has rewritten its file")
    else:
        assert is_in_files()
        assert "allow BGREWRITEAOF" in caplog.text
    store.close()


def test_a_store_works_as_a_restricted_redis_user_without_revealing_the_user_name(
    new_server: NewServer, tmp_path: Path
) -> None:
    server = new_server(**DURABLE)
    client = client_of(server)
    client.execute_command("ACL", "SETUSER", "trilogue-7", "on", ">sesame", *documented_rights().split())  # without WAITAOF
    store = RedisStore(server, tmp_path / "store-1")
    store.credentials = Credentials("trilogue-7", "sesame")
    store.open()
    store.append(fence(0, 1), store.frame(0, b"with few rights"))
    assert store.open() == store.book
    client.execute_command("ACL", "SETUSER", "trilogue-7", "-hget")
    with pytest.raises(Unavailable, match="no permissions to run the 'hget' command") as caught:
        store.open()
    assert "trilogue-7" not in str(caught.value)


def new_cluster(new_server: NewServer, *slots: tuple[int, int] | None) -> list[RedisServer]:
    """Start a Redis Cluster with one node per slot range. A node without slots replicates the first node."""
    settings = {**DURABLE, "cluster_enabled": "yes", "cluster_node_timeout": "2000"}
    buses = (unused_port(), unused_port())  # The default bus port (port + 10,000) may be in use.
    servers = [new_server(**settings, cluster_port=str(bus)) for bus in buses]
    first, second = map(client_of, servers)
    for server, some in zip(servers, slots, strict=True):
        if some is not None:
            client_of(server).execute_command("CLUSTER", "ADDSLOTSRANGE", *some)
    first.execute_command("CLUSTER", "MEET", HOST, servers[1].port, buses[1])
    until_it_works(*servers)
    if slots[1] is None:
        name = first.execute_command("CLUSTER", "MYID").decode()
        eventually(lambda: name in second.execute_command("CLUSTER", "NODES").decode(), 200.0, "it knows its master")
        second.execute_command("CLUSTER", "REPLICATE", name)
        eventually(lambda: second.info("replication").get("master_link_status") == "up", 200.0, "the replica follows")
        eventually(lambda: len(first.execute_command("CLUSTER", "SLOTS")[0]) == 4, 200.0, "its master has told of it")
    return servers


def until_it_works(*servers: RedisServer) -> None:
    for server in servers:
        client = client_of(server)
        eventually(
            lambda client=client: "cluster_state:ok" in client.execute_command("CLUSTER", "INFO").decode(), 200.0, "it works"
        )


@pytest.mark.parametrize("redis_binary", SERVERS[:1], indirect=True)
@pytest.mark.guarantee("G2", "G11")
def test_a_store_survives_a_redis_cluster_failover(new_server: NewServer, tmp_path: Path) -> None:
    """This holds even if the node that its URL names is gone."""
    seed, replica = new_cluster(new_server, (0, 16383), None)
    store = RedisStore(seed, tmp_path / "store-1")
    store.open()
    store.append(fence(0, 1), store.frame(0, b"before the failover"))
    assert store.opened.reason_to_end() == ""
    client = client_of(replica)
    eventually(lambda: client.dbsize() == client_of(seed).dbsize(), 200.0, "the replica has it")
    client.execute_command("CLUSTER", "FAILOVER")
    eventually(lambda: client.info("replication")["role"] == "master", 200.0, "the replica is the master")
    eventually(lambda: client_of(seed).info("replication")["role"] == "slave", 200.0, "and the master its replica")
    assert "MOVED" in store.opened.reason_to_end()
    assert store.open() == store.book
    store.append(store.frame(0, b"by the map of the node that the URL names"))
    seed.kill()
    assert store.opened.reason_to_end() == "", "it has nothing there any more"
    assert store.open() == store.book
    store.append(store.frame(0, b"by a node that was known"))
    assert store.open() == store.book

    replica.kill()
    with pytest.raises(ServerUnusable, match=rf"{seed.address}/0 cannot be reached"):
        store.open()
    other_server = RedisServer(
        seed.binary, tmp_path / "other_server", {name.replace("_", "-"): value for name, value in DURABLE.items()}
    )
    other_server.port = replica.port
    with other_server, pytest.raises(ServerUnusable, match=rf"{seed.address}/0 cannot be reached"):
        store.open()


@pytest.mark.parametrize("redis_binary", SERVERS[:1], indirect=True)
@pytest.mark.parametrize("where", [0, 1])
def test_a_store_uses_the_cluster_node_that_owns_its_slot_even_if_the_url_names_another_node(
    new_server: NewServer, tmp_path: Path, where: int
) -> None:
    slots = [(0, 8191), (8192, 16383)]
    servers = new_cluster(new_server, slots[where], slots[1 - where])
    store = RedisStore(servers[0], tmp_path / "store-1")
    store.open()
    store.append(*(entry for p in range(4) for entry in (fence(p, 1), store.frame(p, b"on some node"))))
    assert sorted(client_of(server).dbsize() for server in servers) == [0, 2]
    for server in servers:
        server.restart()
    until_it_works(*servers)
    assert store.open() == store.book
    assert store.opened.read(store.book[1][1])
