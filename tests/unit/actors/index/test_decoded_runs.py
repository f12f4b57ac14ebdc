"""Reading single messages of a burst costs the same, however long the burst is."""

import random
from collections.abc import Iterator

import pytest

from indexed_log import SENDERS, TINY, Log
from page_rows import messages_of
from trilogue.actors.index.entries import IndexPart, RecordLocation
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageQuery
from trilogue.actors.protocol.format.records import EDIT, RUN, SKIP
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.store.pattern_scan import PatternScan
from trilogue.wire import Batch, Block

LITTLE_ROOM = tuned(TINY, index_decoded_bytes_max=250_000)


class Bursts(Log):
    """One session's runs, and then an edit of each message in a random order. It counts the bytes that are read."""

    def __init__(self, runs: int, length: int, body_bytes: int) -> None:
        super().__init__([])
        self.read_bytes = 0
        self.bodies = {seq: b"%0*d" % (body_bytes, seq) for seq in range(1, runs * length + 1)}
        for first in range(1, runs * length, length):
            seqs = range(first, first + length)
            self.append([(RUN, "s", SENDERS[0], first, first, 5, [*seqs], [*map(self.bodies.get, seqs)])])
        self.order = random.Random(1).sample([*self.bodies], len(self.bodies))
        self.stored_bytes = sum(map(len, self.frames))

    def edit_all(self, body: bytes | None) -> None:
        self.append([(EDIT, "s", seq, revision, 5, body) for revision, seq in enumerate(self.order, 1)])
        self.stored_bytes += len(self.frames[-1])

    def read(self, session: str, place: RecordLocation) -> bytes:
        self.read_bytes += place.size
        return super().read(session, place)

    def one(self, index: PartitionIndex, seq: int) -> tuple[int, bytes, str]:
        [run] = index.runs("s", seq - 1, 1, 1, self.read)
        [message] = messages_of(run)
        return message.sent_at_us, message.body, message.edit


def test_a_burst_is_read_once_for_all_its_messages_and_later_edits_apply() -> None:
    log = Bursts(runs=1, length=600, body_bytes=10)
    index = log.index(keeper := log.keeper())
    assert [log.one(index, seq) for seq in log.order] == [(seq, log.bodies[seq], "") for seq in log.order]
    assert log.read_bytes <= log.stored_bytes
    log.append([(EDIT, "s", 7, 1, 5, None), (EDIT, "s", 8, 2, 5, b"new")])
    index = log.index(keeper)
    assert [log.one(index, seq) for seq in (7, 8, 9)] == [(7, b"", "erased"), (8, b"new", "replaced"), (9, log.bodies[9], "")]


def test_reading_a_message_does_not_pass_the_entries_of_later_edits(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Bursts(runs=1, length=100, body_bytes=10)
    for n, seq in enumerate(log.order, 1):
        log.append([(SKIP, "s", SENDERS[1], n, 5), (EDIT, "s", seq, n, 5, None)])
    index, passed, places = log.index(), [], IndexPart.places

    def noted(part: IndexPart, *start: int) -> Iterator[RecordLocation]:
        for location in places(part, *start):
            passed.append(location)
            yield location

    monkeypatch.setattr(IndexPart, "places", noted)
    assert log.one(index, 100) == (100, b"", "erased")
    assert len(passed) == 1


def test_a_block_is_read_once_for_all_its_sessions() -> None:
    log, names = Bursts(runs=0, length=1, body_bytes=0), [f"s{k}" for k in range(100)]
    log.append([Block.of(Batch(names, "ann", SENDERS[0][1:], [1] * 100, [1] * 100, 5, 7, [*map(str.encode, names)]))])
    index = log.index()
    assert [index.runs(name, 0, 9, 999, log.read)[0].bodies for name in names] == [[name.encode()] for name in names]
    assert log.read_bytes < len(log.frames[-1])


def test_the_kept_runs_are_bounded() -> None:
    log = Bursts(runs=3, length=100, body_bytes=1_000)
    index = log.index(log.keeper(limits=LITTLE_ROOM))
    reads = []
    for seq in 1, 101, 2, 201, 3, 102:
        before = log.read_bytes
        assert log.one(index, seq) == (seq, log.bodies[seq], "")
        reads.append(log.read_bytes > before)
    assert reads == [True, True, False, True, False, True]


@pytest.mark.parametrize("body", [None, b"new"])
def test_following_edits_reads_each_burst_once(body: bytes | None) -> None:
    log = Bursts(runs=4, length=100, body_bytes=1_000)
    before = len(log.frames)
    log.edit_all(body)
    query = PageQuery(LogPosition(before), [["s"]], 1 << 30, ChangePosition(expiry_known=before + 1))
    index = log.index()
    entries, *_ = PatternScan(index, log.read, query, (), lambda: True).page(before + 1, log.frame)
    changes = [(one.item.first_seq, one.item.sent_at_us, *one.item.bodies) for *_, one in entries]
    assert changes == [(seq, seq, body or b"") for seq in log.order]
    assert log.read_bytes <= log.stored_bytes
