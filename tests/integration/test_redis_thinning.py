"""Compaction on a real Redis server frees the space of trimmed messages and removes nothing else."""

import itertools
from pathlib import Path
from typing import Any

import pytest

from history_checker.redis_logs import read_redis_store
from redis_process import RedisServer
from redis_server import NewServer
from redis_store import DURABLE
from trilogue.actors.config import Credentials
from trilogue.actors.journal.media.redis import REPLACE, RedisMedium
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.media.redis_server import RedisConnection, RedisConnectionLost
from trilogue.actors.journal.medium import JournalBroken, Medium
from trilogue.actors.protocol.format.compacted_frame import is_compacted
from trilogue.actors.protocol.format.records import FLOOR, TRIM
from trimmed_store import Store, run, seqs

MESSAGES = 64  # Messages per frame.
FRAMES = 400
_owners = itertools.count(1)


@pytest.fixture
def server(new_server: NewServer) -> RedisServer:
    return new_server(**DURABLE)


@pytest.fixture
def store(server: RedisServer, tmp_path: Path) -> Store:
    """A store with two interleaved sessions: about 25 MiB in three closed segments and one open segment."""
    place = parse_redis_url(f"redis://{server.address}/0")

    def medium() -> Medium:
        owner = f"owner-{next(_owners)}"
        return RedisMedium(place, Credentials(), tmp_path / "store", "c", "store-1", owner=owner, jump=1 << 30)

    store = Store(tmp_path / "store", medium=medium)
    for k in range(FRAMES):
        store.append(run("st"[k % 2], k // 2 * MESSAGES + 1, MESSAGES))
    store.catch_up()
    return store


def memory(server: RedisServer) -> int:
    """Return the total size of all keys on the server, in bytes."""
    client = server.admin()
    return sum(int(client.memory_usage(key, samples=0) or 0) for key in client.keys("trilogue:*"))


LAST = FRAMES // 2 * MESSAGES


@pytest.mark.guarantee("G2", "G5")
def test_trimming_frees_server_memory_and_leaves_other_messages_intact(store: Store, server: RedisServer) -> None:
    before, other = memory(server), store.runs("t", 0)
    store.append((TRIM, "s", LAST + 1, 9))
    store.thin()
    assert store.compactor.segments_compacted == 3
    print(f"MiB on the server: {before / 2**20:.1f}, then {memory(server) / 2**20:.1f}")
    assert memory(server) < before - 11 * 2**20
    assert store.journal.freed_bytes > 11 * 2**20
    assert is_compacted(store.frame(1))
    assert store.runs("t", 0) == other
    assert store.runs("s", 0) == LAST + 1
    assert store.originals("s", 1, LAST) == {n: n for n in range(1, LAST + 1)}


@pytest.mark.guarantee("G2")
def test_a_compacted_log_is_unchanged_after_kill_9_of_the_server(store: Store, server: RedisServer) -> None:
    store.append((TRIM, "s", LAST // 2, 9))
    store.thin()
    assert store.journal.freed_bytes > 2**20
    places = [store.places.at(index) for index in range(1, store.places.last_index + 1)]
    state, other = store.held.state.partition(0), store.runs("t", 0)
    server.restart()
    again = store.reopen()
    reopened = again.held.state.partition(0)
    assert [again.places.at(index) for index in range(1, again.places.last_index + 1)] == places
    assert (reopened.last_index, reopened.last_crc) == (state.last_index, state.last_crc)
    assert again.journal.incarnation == 1, "nothing of it was lost"
    assert again.runs("t", 0) == other
    again.append(run("t", LAST + 1, MESSAGES))
    again.append((FLOOR, FRAMES, 9))
    again.thin()  # Compact again; the frames appended in the meantime must survive.
    assert again.journal.freed_bytes > 11 * 2**20
    last = again.reopen()
    assert seqs(last.runs("t", LAST)) == [*range(LAST + 1, LAST + MESSAGES + 1)]
    assert last.originals("s", 1, MESSAGES) == {n: n for n in range(1, MESSAGES + 1)}


@pytest.mark.guarantee("G2")
def test_a_log_stays_readable_if_the_connection_is_lost_during_compaction(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection is lost while a segment is being replaced, which stops the store."""
    other = store.runs("t", 0)
    store.append((TRIM, "s", LAST + 1, 9))
    ask_all = RedisConnection.ask_all

    def lose(self: RedisConnection, commands: Any) -> Any:
        answers = ask_all(self, commands)
        if commands[0][1:2] == (REPLACE,):
            raise RedisConnectionLost("it is lost behind the change")
        return answers

    monkeypatch.setattr(RedisConnection, "ask_all", lose)
    with pytest.raises(JournalBroken, match="lost behind the change"):
        store.thin()
    monkeypatch.undo()
    again = store.reopen()
    assert is_compacted(again.frame(1))
    assert again.runs("t", 0) == other
    assert again.originals("s", 1, LAST) == {n: n for n in range(1, LAST + 1)}


def test_the_journal_checker_reads_compacted_frames_on_redis_with_its_own_parser(server: RedisServer, store: Store) -> None:
    store.append((TRIM, "s", LAST + 1, 9))
    store.thin()
    assert is_compacted(store.frame(1))
    seen = read_redis_store(server.admin(), "store-1")
    assert seen.damage == []
    assert seen.partitions[0].last == store.places.last_index
    assert sum(frame.thin for frame in seen.partitions[0].frames) > 0
