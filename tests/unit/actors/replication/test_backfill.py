"""Backfill: a writer copies missing frames between stores, and creates a placeholder for a frame that all have lost."""

import asyncio
import shutil
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of, items_of, lost_frame
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import GONE, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.replication.store_requests import StoreRequests, WriterIdentity
from trilogue.actors.store.reader import StoreReader
from trilogue.actors.store.write_queue import record_of
from trilogue.wire import SessionStateQuery
from trimmed_store import ANN, FILLER, LOG_ID, SMALL, Store, filled, run, seqs

FRAMES = 60
MEMBERS = tuple(Replica(f"store-{name}", name, 1) for name in "abc")
HEADER, PAYLOAD = 20, 100
"""Offsets within a frame at which to corrupt the header and the payload."""


class Peer:
    """A fake connection that serves a writer's requests directly from a store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)

    async def request(self, asked: Any) -> Any:
        if isinstance(asked, wire.Lacks):
            return self.store.held.state.lacks(0)
        if isinstance(asked, wire.Fill):
            return self.store.fill(*asked.frames)
        try:
            return self._reader.reading(asked)()
        except (Corrupt, Unavailable) as error:
            raise Refused(Code.UNAVAILABLE, str(error)) from None


class Stores:
    """Three stores with the same log, which a test can corrupt, and the writer that backfills them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        first = filled(directory / "a", FRAMES)
        first.write_index()
        self.frames = [first.frame(index) for index in range(1, FRAMES + 1)]
        self._places = [first.places.at(index) for index in range(1, FRAMES + 1)]
        first.close()
        for name in "bc":
            shutil.copytree(directory / "a", directory / name)
        self.peers: dict[str, Peer] = {}
        self.log = SimpleNamespace(record=PartitionRecord(2, "w", "", (Range(1, MEMBERS),)), committed=FRAMES, whole=["b"])
        machine: Any = SimpleNamespace(epoch=FILLER[0], log=self.log)
        links: Any = SimpleNamespace(by_key=self.peers, members=[])
        owner: Any = SimpleNamespace(is_current=lambda _: True)
        register: Any = None
        self.errands = StoreRequests(WriterIdentity(machine, 0, FILLER[1], ""), SMALL, links, register, owner)
        self._links = links

    def hit(self, name: str, index: int, at: int) -> None:
        """Flip a bit of a frame on one store."""
        place = self._places[index - 1]
        assert place is not None
        with (self.directory / name / f"journal-{place.segment:08d}.trl").open("r+b") as file:
            file.seek(place.offset + at)
            byte = file.read(1)[0]
            file.seek(place.offset + at)
            file.write(bytes([byte ^ 1]))

    def start(self, names: str) -> None:
        """Open these stores and mark them as connected."""
        for name in names:
            self.peers[name] = Peer(Store(self.directory / name))
        self._links.members = [member for member in MEMBERS if member.store in self.peers]

    def stop(self, name: str) -> None:
        self.peers.pop(name).store.close()
        self.start("")

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)

    def refill(self, name: str) -> int:
        """Backfill the store, and return the frame from which its log is complete."""
        return asyncio.run(self.errands.refill(name, 1, [other for other in self.peers if other != name]))

    def whole(self, name: str) -> bool:
        """Return whether the store has exactly the frames that were written."""
        store = self.peers[name].store
        return store.held.is_whole(0) and [store.frame(index) for index in range(1, FRAMES + 1)] == self.frames


@pytest.fixture
def stores(tmp_path: Path) -> Stores:
    return Stores(tmp_path)


@pytest.mark.guarantee("G2")
def test_stores_corrupted_at_different_frames_repair_each_other(stores: Stores) -> None:
    for name, damaged in {"a": (5, 6, 7, 41), "b": (1, 7, 8, 42), "c": (5, 9, 10, 55)}.items():
        for index in damaged:
            stores.hit(name, index, HEADER if index % 2 else PAYLOAD)
    stores.start("abc")
    assert not any(map(stores.whole, "abc"))
    assert [stores.refill(name) for name in "abc"] == [1, 1, 1]
    assert all(map(stores.whole, "abc"))


@pytest.mark.guarantee("G2")
def test_backfill_resumes_where_it_stopped_after_a_store_restart(stores: Stores) -> None:
    for index in (5, 20, 40):
        stores.hit("a", index, HEADER)
        stores.hit("c" if index == 20 else "b", index, HEADER)
    stores.start("ab")
    assert stores.refill("a") == 41
    assert stores.errands.stuck == "frame 40 is on no store that can be reached, and may be on store-c"
    stores.start("c")
    stores.stop("b")
    assert stores.refill("a") == 21
    stores.restart("a")
    assert stores.peers["a"].store.held.state.lacks(0)[:2] == [21, 20]
    stores.start("b")
    assert stores.refill("a") == 1
    stores.restart("a")
    assert stores.whole("a")


@pytest.mark.parametrize(
    ("commits", "whole", "step_s", "rest_s"),
    [(1, ["b"], 0.03, 0.03), (1, ["b"], 5, 0.1), (0, ["b"], 0.03, 0), (1, [], 0.03, 0)],
)
def test_backfill_slows_down_while_frames_are_being_committed_unless_reads_wait_for_the_backfill(
    stores: Stores, monkeypatch: pytest.MonkeyPatch, commits: int, whole: list[str], step_s: float, rest_s: float
) -> None:
    for index in (5, 20, 40):
        stores.hit("a", index, PAYLOAD)
    stores.start("abc")
    stores.log.whole, fills_s, request = whole, [], stores.peers["a"].request

    async def slow_request(asked: Any) -> Any:
        if isinstance(asked, wire.Fill):
            fills_s.append(asyncio.get_running_loop().time())  # the loop's time is virtual
            await asyncio.sleep(step_s)
            stores.log.committed += commits
        return await request(asked)

    monkeypatch.setattr(stores.peers["a"], "request", slow_request)
    assert stores.refill("a") == 1
    assert stores.whole("a")
    assert [later - earlier - step_s for earlier, later in pairwise(fills_s)] == pytest.approx([rest_s] * 2, abs=0.002)


def test_small_frames_are_copied_in_large_batches_even_after_large_frames(tmp_path: Path) -> None:
    limits, source, target = tuned(frame_bytes_target=16 * 1024), Store(tmp_path / "a"), Store(tmp_path / "b")
    for k in range(40):
        source.append(run("s", 4 * k + 1))
    for _ in range(272):
        source.append()
    frames = [source.frame(index) for index in range(1, 313)]
    join = wire.Join(0, *FILLER, "", 1, 313, source.held.crc_at(0, 312), [])
    write, _ = target.held.state.handle(join)
    target.held.stored([write], target.journal.append([record_of(write)]))
    writes, fill = [], target.fill
    target.fill = lambda *some: writes.append(len(some)) or fill(*some)
    attempt: Any = SimpleNamespace(epoch=FILLER[0], log=None)
    links: Any = SimpleNamespace(by_key={"a": Peer(source), "b": Peer(target)})
    owner: Any = SimpleNamespace(is_current=lambda _: True)
    requests = StoreRequests(WriterIdentity(attempt, 0, FILLER[1], ""), limits, links, None, owner)
    assert asyncio.run(requests.refill("b", 1, ["a"])) == 1
    assert writes[:5] == [16, 64, 64, 64, 64]
    assert [target.frame(index) for index in range(1, 313)] == frames


@pytest.mark.parametrize("at", [HEADER, PAYLOAD])
@pytest.mark.guarantee("G5", "G8")
def test_frame_lost_on_all_stores_is_reported_to_readers_and_its_seqs_are_never_reused(stores: Stores, at: int) -> None:
    """Frame 10 held the messages 17 to 20 of "t"."""
    for name in "abc":
        stores.hit(name, 10, at)
    stores.start("abc")
    assert [stores.refill(name) for name in "abc"] == [1, 1, 1]
    assert stores.errands.stuck == ""
    for name in "abc":
        stores.restart(name)
        store = stores.peers[name].store
        headers = [header_of(store.frame(index), SMALL.frame_bytes_max) for index in range(1, FRAMES + 1)]
        assert [header.header_crc for header in headers[9:11]] == [headers[10].prev_crc, headers[11].prev_crc]
        store.indexes.discard("to rebuild it from the remaining frames")
        store.catch_up()
        assert seqs(store.runs("s", 0)) == [*range(1, 121)]
        assert seqs(store.runs("t", 0)) == [*range(1, 17)]
        assert store.runs("t", 16) == store.runs("t", 18) == 21
        assert seqs(store.runs("t", 20)) == [*range(21, 121)]
        assert store.originals("t", 17, 24) == {n: n for n in range(17, 25)}, "a retry gets the seq that it had"
        [[last_seq, last_n, *_]] = store.indexes.of(0).states([SessionStateQuery("t", [], [])], 64, 1 << 20)[2]
        assert (last_seq, last_n) == (120, {ANN: 120})


@pytest.mark.guarantee("G5", "G8")
def test_backfill_reports_that_it_is_stuck_if_no_store_has_a_lost_frame_in_its_index(stores: Stores) -> None:
    for name in "abc":
        stores.hit(name, 10, HEADER)
        (stores.directory / name / "index.db").rename(stores.directory / name / "moved away")
    stores.start("abc")
    assert stores.refill("a") == 11
    assert "frame 10 is on no store any more, and no index knows" in stores.errands.stuck
    stores.stop("c")
    (stores.directory / "c" / "moved away").rename(stores.directory / "c" / "index.db")
    assert stores.refill("a") == 11
    assert "may be on store-c" in stores.errands.stuck
    stores.start("c")
    assert stores.refill("a") == 1
    assert stores.errands.stuck == ""


@given(st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1))
def test_placeholder_for_a_lost_frame_has_the_crc_that_the_next_frame_expects(crc: int, prev_crc: int) -> None:
    data, _ = encode_frame(
        log_id=LOG_ID, partition=0, epoch=4, index=9, prev_crc=crc, count=0, committed_upto=0, payload=pack_records([])
    )
    above = header_of(data, SMALL.frame_bytes_max)
    frame = lost_frame(above, crc, prev_crc, [[GONE, "s", ANN, 5, 7, 0, 3, []]])
    header = header_of(frame, SMALL.frame_bytes_max)
    assert (header.index, header.prev_crc, header.header_crc) == (8, prev_crc, crc)
    assert [item[4:7] for item, _, _ in items_of(frame)] == [[7, 0, 3]]
