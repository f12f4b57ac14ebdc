"""With many short sessions, senders, headers and keys, the index answers as a scan of the records would.

Frames have blocks, the runs of earlier releases, or both by turns.
"""

import contextlib
import cProfile
import gc
import hashlib
import itertools
import random
import sqlite3
import zlib
from collections import Counter, defaultdict

import pytest

from indexed_log import FOR_EVER, SMALL, TINY, Log
from trilogue.actors.index.disk_index import FILE, DiskIndexDamaged
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.compacted_frame import items_of
from trilogue.actors.protocol.format.records import KEYED, RUN, SKIP, TRIM
from trilogue.actors.protocol.ids import STREAMED, STREAMS
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import tuned
from trilogue.wire import Batch, SessionStateQuery

LOTS = 1 << 30
NOW_US = 4_000_000_000_000_000
ODD_NAMES = ["a", "a\0", "a\0\0b", "a\0\1", "a\1", "ü" * 16, "🎈" * 63, "x" * 31, "x" * 32, "x" * 255]
STREAM_IDS = [f"{STREAMED:0<31}{k}" for k in range(2)]
FIRST_NS = [1, 1, 126, 254, 65_534, 2**32 - 1, 2**62]


class Traffic(Log):
    """Seeded frames, and what each session has got."""

    def __init__(self, seed):
        super().__init__([])
        self.frames.clear()
        self.rng = rng = random.Random(seed)
        self.rooms = rng.sample(ODD_NAMES, 4)
        self.senders = [f"{'s' * rng.randrange(1, 60)}{k}/{'0' * 32}" for k in range(rng.choice([1, 3, 12]))]
        self.senders += [f"{name}/{stream}" for name in ("", "ann", "bob") for stream in STREAM_IDS] * rng.choice([0, 1, 5])
        self.streams, self.share_in_blocks = Counter(), (1, 0.5, 0)[seed % 3]
        self.share_with_keys = rng.choice([0, 0.3, 1])
        self.runs, self.next_n, self.heads = defaultdict(list), defaultdict(dict), Counter()
        self.known, self.trims = defaultdict(dict), {}

    def add_frame(self):
        rng = self.rng
        kinds = [self._run] * 12 + rng.choice([[], [], [self._trim], [self._skip]])
        records = [rng.choice(kinds)() for _ in range(rng.choice([1, 5, 40]))]
        self.append(as_stored(records) if rng.random() < self.share_in_blocks else records)

    def _numbers(self, count):
        rng = self.rng
        session = rng.choice(self.rooms) if rng.random() < 0.5 else f"order-{len(self.frames) * 4 + rng.randrange(12)}"
        sender_id = rng.choice(self.senders)
        n = self.next_n[session].get(sender_id) or rng.choice(FIRST_NS)
        if (stream := sender_id[-32:]) in STREAM_IDS:
            n = self.streams[stream] + rng.choice([1, 1, 9])
            self.streams[stream] = n + count - 1
        self.next_n[session][sender_id] = n + count
        return session, sender_id, n

    def _skip(self):
        return [SKIP, *self._numbers(1), NOW_US]

    def _trim(self):
        self.trims["trimmed"] = before = self.trims.get("trimmed", 1) + 1
        return [TRIM, "trimmed", before, NOW_US]

    def _run(self):
        rng = self.rng
        count = rng.choice([1, 1, 1, 1, 2, 16])
        session, sender_id, n = self._numbers(count)
        seq, time_us = self.heads[session] + 1, NOW_US + len(self.frames)
        self.heads[session] += count
        bodies = [rng.choice([b"", b"\x98\x01\xa1a", rng.randbytes(300)]) for _ in range(count)]
        run = [RUN, session, sender_id, n, seq, time_us, [rng.choice([0, NOW_US])] * count, bodies]
        headers = [[b"\x81\xa1h\xa1v"] * count] * rng.randrange(2)
        self.runs[session].append((*run, *headers))
        if rng.random() >= self.share_with_keys:
            return run + headers
        keys = [rng.choice([None, "again", "\0\0", f"key-{seq + k}", f"ü{seq + k}"]) for k in range(count)]
        for k, key in enumerate(keys):
            if key is not None:
                self.known[session][key] = [seq + k, time_us, hashlib.blake2b(bodies[k], digest_size=16).digest()]
        return [KEYED, *run[1:], keys, *headers]

    def read(self, session, place):
        record = super().read(session, place)
        assert zlib.crc32(record) == place.crc
        return record

    def check(self, index):
        assert [name for name, _ in index.names_between("", "\U0010ffff")] == sorted(self.next_n)
        assert index.trimmed("trimmed") == self.trims.get("trimmed", 0)
        [[_, streams, *_]] = index.states([SessionStateQuery(STREAMS, STREAM_IDS, [])], 64, LOTS)[2]
        assert streams == self.streams
        listed, place = {}, ("", 0)
        while page := [*itertools.islice(index.keys.after(*place), 9)]:
            listed |= {(session, key): [*known[:3]] for session, _, keys in page for key, known in keys.items()}
            assert place < page[0][:2]
            place = page[-1][:2]
        assert listed == {(session, key): fields for session, own in self.known.items() for key, fields in own.items()}
        for session in self.next_n:
            self._check_state(index, session)
            assert [tuple(run) for run in index.runs(session, 0, LOTS, LOTS, self.read)] == self.runs[session]
            for run in self.rng.sample(self.runs[session], min(4, len(self.runs[session]))):
                [found] = index.recall(session, run[2], run[3], run[3], self.read)
                assert (found.first_seq, found.bodies) == (run[4], run[7][:1])
                assert not index.recall("nowhere", run[2], run[3], run[3], self.read)
            for sender_id in self.next_n[session]:
                recalled = index.recall(session, sender_id, 1, 2**63 - 1, self.read)
                own = [run[4] for run in self.runs[session] if run[2] == sender_id]
                assert [one.first_seq for one in recalled if one.kind == RUN] == own

    def _check_state(self, index, session):
        last_ns = {one: n - 1 for one, n in self.next_n[session].items() if STREAMED not in one}
        known = self.known[session]
        asked = ["again", "\0\0", "key-3", "never"]
        for senders_max in (2, 64):
            [state] = index.states([SessionStateQuery(session, self.senders[:2], asked)], senders_max, LOTS)[2]
            whole = len(last_ns) <= senders_max
            listed = {one: n for one, n in last_ns.items() if whole or one in self.senders[:2]}
            assert state[:3] == [self.heads[session], listed, whole]
            assert state[3] == {key: fields for key, fields in known.items() if state[4] or key in asked}
        assert index.keys.exist(session) == bool(known)


@pytest.mark.sampled("core", every=5)
@pytest.mark.guarantee("G3", "G5")
@pytest.mark.parametrize("seed", range(24))
def test_answers_match_the_records_in_memory_on_disk_after_merges_and_after_restarts(seed, tmp_path):
    limits = tuned(TINY, index_bundle_bytes_max=(350, 1500)[seed % 2], index_step_entries_max=(5, 50)[seed % 2])
    log = Traffic(seed)
    keeper = log.keeper(tmp_path, limits=limits)
    for turn in range(12):
        log.add_frame()
        index = log.index(keeper)
        if turn % 4 == 3:
            log.check(index)
        if (chance := log.rng.random()) < 0.4:
            keeper.tidy(FOR_EVER, rest=True)
        elif chance < 0.5:
            keeper.close()
            keeper = log.keeper(tmp_path, limits=limits)
    log.check(log.index(keeper))
    keeper.close()


def test_small_frames_are_indexed_up_to_one_that_cannot_be_read():
    log = Log([])
    for seq in range(1, 401):
        log.append([*frame_of_runs([("s", "ann")], seq), *[[TRIM, "s", seq, NOW_US]] * (seq % 100 == 0)])

    def frame(index):
        if index == 351:
            raise Corrupt("a bad sector")
        return log.frame(index)

    keeper = log.keeper()
    with pytest.raises(Corrupt):
        keeper.advance(0, len(log.frames), frame, FOR_EVER)
    index = keeper.of(0)
    assert (index.upto, index.recent.frame_crc, index.last_seq("s")) == (350, log.crc_at(0, 350), 349)
    assert [change[:1] + change[2:] for change in index.take_changes()] == [(101, 1, 100), (201, 100, 200), (301, 200, 300)]
    assert [run.first_seq for run in index.runs("s", 299, LOTS, LOTS, log.read)] == [*range(300, 350)]


@pytest.mark.parametrize("flushed", [False, True])
def test_the_outline_of_a_lost_frame_has_its_numbers_in_their_order(flushed):
    log = Traffic(3)
    for _ in range(6):
        log.add_frame()
    index = log.index(keeper := log.keeper())
    if flushed:
        keeper.tidy(FOR_EVER, rest=True)
    for number, frame in enumerate(log.frames, 1):
        numbered = [item[1:4] for item, _, _ in items_of(frame) if item[0] != TRIM]
        assert [record[1:4] for record in index.outline(number)] == numbered


def frame_of_runs(pairs, seq=1):
    return [[RUN, session, sender_id, seq, seq, NOW_US, [0], [b""], [b"\x80"]] for session, sender_id in pairs]


@pytest.mark.guarantee("G3")
@pytest.mark.parametrize("gap", [("new", 2), ("old-7", 3), ("old-7", 1), ("other-7", 3)])
def test_a_gap_among_many_runs_breaks_an_invariant(gap):
    log = Log([])
    log.append(frame_of_runs((f"old-{k}", "ann") for k in range(200)))
    log.append(frame_of_runs((f"other-{k}", "ann") for k in range(200)) + frame_of_runs([(gap[0], "ann")], gap[1]))
    with pytest.raises(InvariantBroken, match=f"'{gap[0]}' has a gap at seq {gap[1]}"):
        log.index()


@pytest.mark.parametrize(("field", "value"), [(1, b"s"), (2, None), (3, 0), (4, -1), (5, "now"), (7, []), (7, 7)])
def test_a_malformed_run_among_many_is_refused(field, value):
    log, records = Log([]), frame_of_runs((f"s-{k}", "ann") for k in range(200))
    records[-1][field] = value
    log.append(records)
    with pytest.raises(ProtocolError, match=r"unknown shape|malformed"):
        log.index()


@pytest.mark.parametrize(("sessions", "calls_max"), [(5, 3500), (1200, 2000)], ids=["rooms", "orders"])
def test_indexing_and_flushing_need_fewer_python_calls_and_objects_than_there_are_runs(sessions, calls_max):
    """Each block and each bundle takes some calls. A long session has more, for the streams in each of its bundles."""
    log, heads, rng = Log([]), Counter(), random.Random(1)
    for _ in range(2):
        records = []
        for _ in range(3000):
            heads[name := f"s-{rng.randrange(sessions)}"] += 1
            n = 3000 * len(log.frames) + len(records)
            records.append([RUN, name, f"user-{rng.randrange(20)}/{STREAM_IDS[0]}", n, heads[name], NOW_US, [0], [b""]])
        log.append(as_stored(records))
    keeper = IndexManager(None, "mark", log.crc_at, SMALL)
    import trilogue.actors.index.columns  # noqa: F401  # The index imports it on first use, which is not to be counted.

    objects = len(gc.get_objects())
    with cProfile.Profile() as profile:
        log.index(keeper)
        assert len(gc.get_objects()) - objects < 100
        keeper.tidy(FOR_EVER, rest=True)
    assert sum(one.callcount for one in profile.getstats() if not isinstance(one.code, str)) < calls_max
    assert keeper.disk_index.database.total_changes < 400


@pytest.mark.parametrize("senders", [1, 5])
def test_queries_for_the_end_of_a_session_do_not_grow_with_its_length(senders):
    def function_calls(length):
        log = Log([])
        log.append([[RUN, "s", f"user-{k % senders}", 1 + k // senders, 1 + k, 5, [0], [b""]] for k in range(length)])
        index, n = log.index(), length // senders
        index.recall("s", "user-0", 1, 1, log.read)
        with cProfile.Profile() as profile:
            assert index.states([SessionStateQuery("s", [], [])], 64, LOTS)[2][0][1]["user-0"] == n
            assert len(index.runs("s", length - 20, 20, LOTS, log.read)) == 20
            assert len(index.recall("s", "user-0", n - 2, n, log.read)) == 3
        return sum(one.callcount for one in profile.getstats())

    assert function_calls(5000) < 2 * function_calls(500)


@pytest.mark.guarantee("G5")
def test_a_missing_row_does_not_hide_the_original_of_a_retry(tmp_path):
    log = Log([])
    log.append([[RUN, "s", f"user-{k % 3}", 1 + k // 3, 1 + k, 5, [0], [b""]] for k in range(30)])
    with contextlib.closing(log.keeper(tmp_path)) as keeper:
        log.index(keeper)
        keeper.tidy(FOR_EVER, rest=True)
    with contextlib.closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as database:
        assert database.execute("DELETE FROM entries WHERE id = 3").rowcount == 1
    with contextlib.closing(log.keeper(tmp_path)) as keeper, pytest.raises(DiskIndexDamaged, match="missing bundle"):
        keeper.of(0).recall("s", "user-0", 1, 10, log.read)


@pytest.mark.guarantee("G5")
def test_a_recall_in_a_long_session_needs_few_queries_whether_or_not_it_finds_the_number():
    log, senders = Log([]), ["rare", *(f"user-{k % 7}" for k in range(1, 5000))]
    log.append(as_stored([Batch("s", senders, f"/{STREAM_IDS[0]}", [*range(2, 10_001, 2)], 1, 5, 7, [b""] * 5000)]))
    index = log.index(keeper := log.keeper(limits=SMALL))
    keeper.tidy(FOR_EVER, rest=True)
    for sender, n, seqs in ("rare", 2, [1]), ("rare", 5000, []), ("user-0", 4902, [2451]), ("user-0", 4903, []):
        keeper.disk_index.database.set_trace_callback((statements := []).append)
        assert [run.first_seq for run in index.recall("s", f"{sender}/{STREAM_IDS[0]}", n, n, log.read)] == seqs
        assert len(statements) < 10


def test_repeated_lookups_of_new_keys_in_a_crowded_session_need_few_queries():
    log = Log([])
    log.append([[KEYED, "s", f"user-{k}", 1, 1 + k, NOW_US, [0], [b""], [f"key-{k}"]] for k in range(50)])
    index = log.index(keeper := log.keeper())
    keeper.tidy(FOR_EVER, rest=True)
    log.append([[KEYED, "s", "user-0", 2 + k, 51 + k, NOW_US, [0], [b""], [f"late-{k}"]] for k in range(70)])
    query = [SessionStateQuery("s", [], ["key-7", *(f"new-{k}" for k in range(500))])]
    first = log.index(keeper).states(query, 64, LOTS)
    keeper.disk_index.database.set_trace_callback((statements := []).append)
    assert index.states(query, 64, LOTS) == first
    assert [*first[2][0][3]] == ["key-7"]
    assert len(statements) < 25
