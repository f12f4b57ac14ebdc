"""A summary is replayed instead of its closed segment, and never instead of a different segment."""

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from journal_backends import segment_name
from journal_harness import Store
from trilogue.actors.journal.control_records import FenceRecord
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.medium import SegmentReader
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.store.contents import StoreContents

FRAMES = 60
LOG_ID = 0x1122334455667788


@pytest.fixture
def store(make_store: Callable[..., Store]) -> Store:
    """A store with several segments, each closed one with a summary."""
    store = make_store(file_bytes=4096)
    store.open()
    for k in range(FRAMES):
        if k % 20 == 7:
            store.append(FenceRecord(0, 1 + k, f"writer-{k}", "127.0.0.1:9"))
        store.append(store.frame(k % 2, epoch=1 + k - k % 20, committed=k // 2, body=b"body %d" % k * 40))
    for number in store.opened.closed_segments():
        deque(store.opened.summarise(number))
    store.close()
    return store


def opened(store: Store, monkeypatch: pytest.MonkeyPatch, *, summaries: bool = True) -> tuple[StoreContents, list[int]]:
    """Open the journal, and return its contents and the numbers of the segments that were read."""
    read: list[int] = []

    class Noticed(SegmentReader):
        def view(self, offset: int, size: int) -> memoryview:
            if offset and self.number not in read:
                read.append(self.number)
            return super().view(offset, size)

    monkeypatch.setattr("trilogue.actors.journal.scan.SegmentReader", Noticed)
    contents = StoreContents(LOG_ID, DEFAULT_LIMITS)
    medium = store.place.medium(4096)
    identity = open_identity(medium, cluster="cluster-a", log_id=LOG_ID, fresh_store="x")
    Journal.open(medium, identity, contents.replay, summaries=summaries).close()
    return contents, read


def says(contents: StoreContents) -> Any:
    return [
        (state.last_index, state.last_crc, state.last_epoch, state.committed_upto, state.fence, list(state.chain.crcs.plain()),
         list(state.chain.epochs.plain()), [contents.places[p].at(i) for i in range(1, state.last_index + 1)])
        for p, state in contents.state.partitions.items()
    ]  # fmt: skip


def test_only_the_newest_segment_is_scanned_on_open(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, every = opened(store, monkeypatch, summaries=False)
    short, read = opened(store, monkeypatch)
    assert len(every) >= 4
    assert read == [every[-1]]
    assert says(short) == says(whole)


def summary_name(number: int) -> str:
    return segment_name(number).replace(".trl", ".sum")


def flipped(data: bytes) -> bytes:
    at = len(data) // 2
    return data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]


@pytest.mark.parametrize("damage", ["torn", "flipped", "missing", "empty"])
def test_segment_is_scanned_if_its_summary_is_damaged_or_missing(
    store: Store, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    files = store.place.snapshot()
    summary = files.pop(summary_name(2))
    if damage != "missing":
        files[summary_name(2)] = {"torn": summary[:-7], "flipped": flipped(summary), "empty": b""}[damage]
    store.restore(files)
    contents, read = opened(store, monkeypatch)
    assert 2 in read
    assert 3 not in read
    assert says(contents) == says(opened(store, monkeypatch, summaries=False)[0])


@pytest.mark.parametrize("other", ["a longer segment", "another segment's summary"])
def test_segment_is_scanned_if_it_does_not_match_its_summary(store: Store, monkeypatch: pytest.MonkeyPatch, other: str) -> None:
    files = store.place.snapshot()
    if other == "a longer segment":
        files[segment_name(2)] += bytes(8)
    else:
        files[summary_name(2)] = files[summary_name(3)]
    store.restore(files)
    assert 2 in opened(store, monkeypatch)[1]


@pytest.mark.guarantee("G8")
def test_damaged_segment_is_never_summarised(make_store: Callable[..., Store]) -> None:
    store = make_store(file_bytes=4096)
    store.open()
    for k in range(FRAMES):
        store.append(store.frame(body=b"body %d" % k * 40))
    store.overwrite(1, 2048, b"?")
    with pytest.raises(Corrupt):
        deque(store.opened.summarise(1))
    assert summary_name(1) not in store.place.snapshot()
