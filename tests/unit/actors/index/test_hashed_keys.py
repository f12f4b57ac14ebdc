"""The index has only hashes of idempotency keys, and the journal decides what they mean."""

import contextlib
import zlib

import pytest

from indexed_log import FOR_EVER, TINY, Log
from trilogue.actors.index.entries import SEQ_WORD
from trilogue.actors.index.search import valid_keys
from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.records import KEYED
from trilogue.actors.protocol.limits import tuned

NOW_US = 4_000_000_000_000_000
TWINS = "plumless", "buckeroo"
LOTS = 1 << 30


def log_of(*frames, body=b""):
    """Each frame is a list of (session, key), and each message is a run."""
    log, heads = Log([]), {}
    for frame in frames:
        records = []
        for session, key in frame:
            seq = heads[session] = heads.get(session, 0) + 1
            records.append([KEYED, session, "ann", seq, seq, NOW_US, [0], [body], [key]])
        log.append(records)
    return log


def numbered(count, session="s"):
    return [(session, f"key-{k}") for k in range(1, count + 1)]


def seqs_of(index, session, *keys):
    [[_, _, _, known, _]] = index.states([(session, [], [*keys])], 64, LOTS)[2]
    return {key: known[key][0] for key in keys if key in known}


def indexed(log, *, flushed, directory=None):
    keeper = log.keeper(directory)
    log.index(keeper)
    if flushed:
        keeper.tidy(FOR_EVER, rest=True)
    return keeper


def counting_reads(keeper):
    reads, read = [], keeper.read_record
    keeper.read_record = lambda *place: reads.append(place) or read(*place)
    return reads


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("flushed", [False, True])
def test_keys_with_the_same_hash_are_told_apart(flushed):
    assert zlib.crc32(b"s" + TWINS[0].encode()) == zlib.crc32(b"s" + TWINS[1].encode())
    both = [("s", TWINS[0]), ("s", TWINS[1]), ("s", TWINS[1])]
    index = indexed(log_of(both, numbered(40), [("t", TWINS[0]), *numbered(40, "t")]), flushed=flushed).of(0)
    assert seqs_of(index, "s", *TWINS) == {TWINS[0]: 1, TWINS[1]: 3}
    assert seqs_of(index, "s", TWINS[0]) == {TWINS[0]: 1}
    assert seqs_of(index, "t", TWINS[1]) == {}


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("flushed", [False, True])
def test_a_key_of_another_session_with_the_same_hash_is_not_found(flushed):
    index = indexed(log_of([(TWINS[0], "k"), *numbered(40, TWINS[0]), *numbered(40, TWINS[1])]), flushed=flushed).of(0)
    assert (seqs_of(index, TWINS[0], "k"), seqs_of(index, TWINS[1], "k")) == ({"k": 1}, {})


@pytest.mark.parametrize("flushed", [False, True])
def test_only_the_newest_use_of_a_known_key_is_read(flushed):
    keeper = indexed(log_of([("s", "again")] * 100, numbered(100)), flushed=flushed)
    reads = counting_reads(keeper)
    assert seqs_of(keeper.of(0), "s", "again", *(f"new-{k}" for k in range(200))) == {"again": 100}
    assert len(reads) == 1


def test_few_keys_are_not_all_read_if_their_messages_are_large():
    keeper = indexed(log_of(numbered(4), body=bytes(100_000)), flushed=False)
    reads = counting_reads(keeper)
    [[*_, known, whole]] = keeper.of(0).states([("s", [], ["new"])], 64, LOTS)[2]
    assert (known, whole, reads) == ({}, False, [])


@pytest.mark.guarantee("G5")
def test_an_unreadable_record_fails_only_the_search_for_its_own_key():
    keeper = indexed(log := log_of(numbered(3)), flushed=True)

    def read(_, session, place):
        if place.first_seq == 2:
            raise Corrupt("a bad sector")
        return log.read(session, place)

    keeper.read_record = read
    [[*_, known, whole]] = keeper.of(0).states([("s", [], ["key-1", "new"])], 64, LOTS)[2]
    assert ([*known], whole) == (["key-1"], False)
    with pytest.raises(Corrupt):
        seqs_of(keeper.of(0), "s", "key-2")


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("has_room", [True, False])
def test_after_a_restart_new_keys_need_few_queries(tmp_path, has_room):
    limits = tuned(TINY, index_filters_bytes_max=LOTS if has_room else 0)
    indexed(log := log_of(stored := numbered(2000)), flushed=True, directory=tmp_path).close()
    with contextlib.closing(log.keeper(tmp_path, limits=limits)) as keeper:
        for turn in range(2):
            keeper.disk_index.database.set_trace_callback((statements := []).append)
            assert seqs_of(keeper.of(0), "s", *(f"new-{turn}-{k}" for k in range(300))) == {}
        assert (len(statements) < 20) == has_room
        assert seqs_of(keeper.of(0), "s", *(key for _, key in stored)) == {key: k for k, (_, key) in enumerate(stored, 1)}


@pytest.mark.guarantee("G5")
def test_removing_the_first_keys_of_sessions_leaves_all_others():
    names = [f"s-{k:02}" for k in range(12)]
    keeper = indexed(log_of(*(numbered(1 + 3 * k, name) for k, name in enumerate(names))), flushed=True)
    [segment] = keeper.disk_index.segments
    for name in names[::2]:
        keeper.disk_index.keys.remove(segment.id, name, SEQ_WORD, 20)
    listed = [(session, seq) for session, seq, _ in keeper.of(0).keys.after("", 0)]
    assert listed == [(name, seq) for k, name in enumerate(names) for seq in range(1, 2 + 3 * k) if k % 2 or seq >= 20]


def test_pages_list_each_valid_key_once_while_more_are_stored():
    log = log_of(numbered(30) + numbered(2, "a"), [*numbered(5, "t"), ("s", "late")])
    index = log.index(keeper := log.keeper(), 2)
    keeper.tidy(FOR_EVER, rest=True)
    found, after = [], ["", ""]
    while after is not None:
        page, after = valid_keys(index, tuple(after), NOW_US, TINY, lambda count: count < 7, log.read)
        found += [(session, key) for session, key, *_ in page]
        log.index(keeper)
    assert found == [*numbered(2, "a"), *numbered(30), ("s", "late"), *numbered(5, "t")]
    assert valid_keys(index, ("", ""), NOW_US + TINY.key_kept_us, TINY, bool, log.read) == [[], None]
    with pytest.raises(ProtocolError, match="unknown place"):
        valid_keys(index, ("s", "key-7"), NOW_US, TINY, bool, log.read)


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("flushed", [False, True])
def test_a_lookup_of_many_sessions_reads_only_the_records_of_the_keys_that_it_names(flushed):
    names = [f"s-{k:03}" for k in range(100)]
    keeper = indexed(log_of(*(numbered(2, name) for name in names)), flushed=flushed)
    reads = counting_reads(keeper)
    states = keeper.of(0).states([(name, [], ["key-2" if name == "s-007" else "new"]) for name in names], 64, LOTS)[2]
    assert [(k, keys["key-2"][0]) for k, (_, _, _, keys, _) in enumerate(states) if keys] == [(7, 2)]
    assert (len(reads), any(is_whole for *_, is_whole in states)) == (1, False)
