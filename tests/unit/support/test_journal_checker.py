"""The checker's independent journal parser, tested against journals that trilogue wrote."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from history_checker import Holding, Kind, read_register, read_store, truth_of
from trilogue import wire
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.journal.control_records import (
    SEGMENT_FORMAT,
    FenceRecord,
    FillRecord,
    HeadRecord,
    JoinRecord,
    control_bytes,
    encode_control,
)
from trilogue.actors.journal.identity import open_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.protocol.format.compacted_frame import compact_frame, encode_at_location
from trilogue.actors.protocol.format.frames import HEADER_BYTES, encode_frame
from trilogue.actors.protocol.format.records import TRIM, pack_records
from trilogue.actors.protocol.limits import KIB, tuned
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica, encode_record
from trilogue.actors.store.acceptor import Acceptor
from trimmed_store import Store, filled

LOG_ID = 4711
LIMITS = tuned(
    body_bytes_max=4 * KIB,
    submit_bytes_max=8 * KIB,
    frame_bytes_target=8 * KIB,
    frame_bytes_max=96 * KIB,
    journal_file_bytes=160 * KIB,
    wire_bytes_max=8192 * KIB,
)
SENDER = "alice/" + "0" * 32
HEAD = HeadRecord(SEGMENT_FORMAT, "f" * 32, 1, 0, 0)


def run_of(n: int, seq: int, *bodies: bytes) -> list[Any]:
    return [1, "room", SENDER, n, seq, 5, [4] * len(bodies), list(bodies)]


class Writer:
    """Builds chained frames, as a SessionActor does."""

    def __init__(self) -> None:
        self.crcs: dict[int, list[int]] = {}

    def frame(self, partition: int, *records: Any, epoch: int = 1, upto: int = 0, at: int | None = None) -> bytes:
        crcs = self.crcs.setdefault(partition, [0])
        index = at or len(crcs)
        del crcs[index:]
        data, crc = encode_frame(
            log_id=LOG_ID, partition=partition, epoch=epoch, index=index, prev_crc=crcs[index - 1], count=len(records),
            committed_upto=upto, payload=pack_records(list(records)),
        )  # fmt: skip
        crcs.append(crc)
        return data


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    lock = try_lock(tmp_path, allow_tmpfs=True)
    medium = FilesMedium(tmp_path, LIMITS.journal_file_bytes)
    identity = open_identity(medium, cluster="c" * 32, log_id=LOG_ID, fresh_store="f" * 32)
    try:
        return Journal.open(medium, identity, lambda entry: None)
    finally:
        lock.release()


def test_appended_frames_are_read_with_their_partitions_and_commit_indexes(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    journal.append([FenceRecord(0, 1, "w" * 32, "127.0.0.1:1"), writer.frame(0, run_of(1, 1, b"a", b"b"))])
    journal.append([writer.frame(3, [2, "other", SENDER, 1, 5]), writer.frame(0, run_of(3, 3, b"c"), upto=1)])
    contents = read_store(tmp_path)
    assert (contents.damage, contents.torn) == ([], "")
    assert {partition: len(holding.chain) for partition, holding in contents.partitions.items()} == {0: 2, 3: 1}
    assert (contents.partitions[0].committed_upto, contents.partitions[0].fence) == (1, 1)
    assert contents.identity == ("f" * 32, 1)
    truth, anomalies = truth_of([contents], copies=1)
    assert anomalies == []
    assert [(one.seq, one.n, one.mark.split("#")[0]) for one in truth.sessions["room"]] == [
        (1, 1, "a"),
        (2, 2, "b"),
        (3, 3, "c"),
    ]
    assert truth.skips == [("other", SENDER, 1)]


def test_a_journal_of_several_files_is_read_to_its_end(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    for k in range(100):
        journal.append([writer.frame(0, run_of(k + 1, k + 1, bytes(4 * KIB)), upto=k)])
    assert len(list(tmp_path.glob("journal-*.trl"))) > 2
    contents = read_store(tmp_path)
    assert (len(contents.partitions[0].chain), contents.damage, contents.torn) == (100, [], "")


def test_a_frame_of_a_higher_epoch_replaces_the_frame_at_its_index(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    journal.append([writer.frame(0, run_of(1, 1, b"kept")), writer.frame(0, run_of(2, 2, b"gone")), writer.frame(0)])
    journal.append([FenceRecord(0, 2, "v" * 32, "127.0.0.1:1"), writer.frame(0, run_of(2, 2, b"new"), epoch=2, at=2)])
    contents = read_store(tmp_path)
    assert contents.damage == []
    bodies = [record[7] for frame in contents.partitions[0].chain for record in frame.records]
    assert bodies == [[b"kept"], [b"new"]]


@pytest.mark.parametrize("what", ["header", "payload", "zeros"])
def test_damage_ends_the_valid_part_of_the_log(journal: Journal, tmp_path: Path, what: str) -> None:
    writer = Writer()
    journal.append([writer.frame(0, run_of(1, 1, b"a"))])
    [position] = journal.append([writer.frame(0, run_of(2, 2, b"b"))])
    [path] = tmp_path.glob("journal-*.trl")
    data = bytearray(path.read_bytes())
    if what == "zeros":
        data[position.offset : position.offset + position.size] = bytes(position.size)
    else:
        data[position.offset + (20 if what == "header" else HEADER_BYTES + 3)] ^= 1
    path.write_bytes(data)
    contents = read_store(tmp_path)
    assert len(contents.partitions[0].chain) == 1
    assert bool(contents.torn) == (what != "zeros")


def test_damage_in_an_older_file_is_not_a_torn_write(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    for k in range(60):
        journal.append([writer.frame(0, run_of(k + 1, k + 1, bytes(4 * KIB)))])
    first = tmp_path / "journal-00000001.trl"
    data = bytearray(first.read_bytes())
    data[5000] ^= 1
    first.write_bytes(data)
    contents = read_store(tmp_path)
    assert any("segment 1 at byte" in damage for damage in contents.damage)
    assert contents.partitions[0].last == 60, "parsing must resume after the hole"


def test_a_missing_file_is_detected(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    for k in range(60):
        journal.append([writer.frame(0, run_of(k + 1, k + 1, bytes(4 * KIB)))])
    (tmp_path / "journal-00000001.trl").unlink()
    assert read_store(tmp_path).damage


def test_a_frame_that_replaces_a_committed_one_is_rejected(tmp_path: Path) -> None:
    """trilogue's journal refuses to write such a frame, so the test writes the bytes directly."""
    writer = Writer()
    frames = [writer.frame(0, run_of(1, 1, b"a")), writer.frame(0, upto=1), writer.frame(0, run_of(1, 1, b"z"), epoch=2, at=1)]
    write_journal(tmp_path, frames)
    contents = read_store(tmp_path)
    assert "replaces one that is known to be committed" in contents.torn
    assert contents.partitions[0].last == 2


# ---------------------------------------------------------------------- stores that joined later


WRITER, WHERE = "w" * 32, "127.0.0.1:1"


def frames_of(count: int) -> list[bytes]:
    """Return frames 1 … `count`. Each marks all earlier frames as committed."""
    writer = Writer()
    return [writer.frame(0, run_of(k, k, b"m%d" % k), upto=k - 1) for k in range(1, count + 1)]


def crc_of(frame: bytes) -> int:
    return int.from_bytes(frame[HEADER_BYTES - 4 : HEADER_BYTES], "little")


def join(epoch: int, first: int, prev_crc: int, *intervals: tuple[int, int]) -> JoinRecord:
    return JoinRecord(0, epoch, WRITER, WHERE, 1, first, prev_crc, intervals)


def held(tmp_path: Path) -> Holding:
    contents = read_store(tmp_path)
    assert (contents.damage, contents.torn) == ([], "")
    return contents.partitions[0]


def test_a_store_added_as_a_replica_holds_frames_from_its_join_index_onwards(journal: Journal, tmp_path: Path) -> None:
    frames = frames_of(6)
    journal.append([join(3, 4, crc_of(frames[2])), *frames[3:]])
    holding = held(tmp_path)
    assert (holding.base, holding.last, holding.older, holding.fence, holding.committed_upto) == (4, 6, {}, 3, 5)
    assert holding.at(3) is None
    assert holding.at(5) is not None


def test_backfilled_frames_extend_the_chain_once_no_gap_remains_before_it(journal: Journal, tmp_path: Path) -> None:
    frames = frames_of(6)
    journal.append([FenceRecord(0, 1, WRITER, WHERE), frames[0], join(2, 4, crc_of(frames[2]), (1, 1)), *frames[3:]])
    holding = held(tmp_path)
    assert (holding.base, sorted(holding.older)) == (4, [1])
    journal.append([FillRecord(0, frames[2]), FillRecord(0, frames[1])])
    holding = held(tmp_path)
    assert (holding.base, holding.last, holding.older) == (1, 6, {})
    assert [frame.crc for frame in holding.chain] == [crc_of(frame) for frame in frames]


def test_a_join_record_beyond_the_end_of_the_log_drops_uncommitted_frames(journal: Journal, tmp_path: Path) -> None:
    frames = frames_of(6)
    journal.append([FenceRecord(0, 1, WRITER, WHERE), *frames[:5]])
    journal.append([join(2, 3, crc_of(frames[1]))])
    assert held(tmp_path).last == 5
    journal.append([join(3, 8, 77)])
    holding = held(tmp_path)
    assert (holding.base, holding.last, sorted(holding.older)) == (8, 7, [1, 2, 3, 4]), "frame 5 is not known to be committed"


def test_a_join_record_keeps_the_older_frame_ranges_that_it_lists(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    journal.append([writer.frame(0, run_of(k, k, b"m"), upto=0) for k in range(1, 7)])
    journal.append([join(3, 8, 77, (2, 3))])
    assert sorted(held(tmp_path).older) == [2, 3]


def test_invalid_backfills_and_fence_violations_are_detected(tmp_path: Path) -> None:
    frames = frames_of(6)
    other = Writer().frame(0, run_of(1, 1, b"another"), epoch=9)
    write_journal(tmp_path, frames[:5], join(3, 8, 77), FillRecord(0, other))
    assert any("was backfilled, but was not missing" in damage for damage in read_store(tmp_path).damage)
    write_journal(tmp_path, [], FenceRecord(0, 3, WRITER, WHERE), other)
    assert any("above the fence of epoch 3" in damage for damage in read_store(tmp_path).damage)
    write_journal(tmp_path, [], FenceRecord(0, 3, WRITER, WHERE), FenceRecord(0, 2, WRITER, WHERE))
    assert "after that of epoch 3" in read_store(tmp_path).torn


def write_journal(directory: Path, frames: list[bytes], *records: Any) -> None:
    """Write a journal directly, because trilogue's own writer refuses invalid records."""
    data = b"".join([encode_control(HEAD, log_id=LOG_ID, segment=1, offset=0), *frames])
    for record in records:
        data += record if isinstance(record, bytes) else encode_control(record, log_id=LOG_ID, segment=1, offset=len(data))
    (directory / "store.json").write_text(f'{{"log_id": {LOG_ID}}}')
    (directory / "journal-00000001.trl").write_bytes(data + bytes(640))


# ---------------------------------------------------------------------- compacted files


def trimmed(directory: Path) -> Store:
    """Return a store in which session "s" is trimmed to its last hundred messages and session "t" is untrimmed."""
    store = filled(directory)
    store.append((TRIM, "s", 301, 9))
    store.thin()
    assert store.compactor.segments_compacted >= 2
    store.journal.close()
    store.indexes.close()
    return store


def test_compacted_frames_are_read_and_trimmed_messages_keep_their_seqs(tmp_path: Path) -> None:
    trimmed(tmp_path)
    contents = read_store(tmp_path)
    assert (contents.damage, contents.torn) == ([], "")
    truth, anomalies = truth_of([contents], copies=1)
    assert anomalies == []
    assert truth.trims == {"s": 301}
    for session in "st":
        assert [(one.seq, one.n) for one in truth.sessions[session]] == [(k, k) for k in range(1, 401)]
    given_up = [one.seq for one in truth.sessions["s"] if one.is_gone]
    assert given_up
    assert given_up[-1] <= 300
    assert not [one for one in truth.sessions["t"] if one.is_gone]


def test_a_message_compacted_on_one_store_is_read_from_another(tmp_path: Path) -> None:
    trimmed(tmp_path / "thin")
    whole = filled(tmp_path / "whole")
    whole.append((TRIM, "s", 301, 9))
    whole.journal.close()
    whole.indexes.close()
    truth, anomalies = truth_of([read_store(tmp_path / name) for name in ("thin", "whole")], copies=2)
    assert anomalies == []
    assert not [one for one in truth.sessions["s"] if one.is_gone]


def test_compaction_of_untrimmed_messages_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The planted bug treats every run in a compacted file as trimmed."""
    monkeypatch.setattr(PartitionIndex, "gone", lambda _: lambda *_: True)
    trimmed(tmp_path)
    _, anomalies = truth_of([read_store(tmp_path)], copies=1)
    assert anomalies
    assert {one.kind for one in anomalies} == {Kind.NOT_TRIMMED}


def test_a_compacted_frame_inside_a_backfill_record_is_read(journal: Journal, tmp_path: Path) -> None:
    writer = Writer()
    frames = [writer.frame(0, run_of(k, k, b"m%d" % k * 100), upto=k - 1) for k in range(1, 7)]
    thin = compact_frame(frames[2], lambda item: True, 0)
    journal.append(
        [join(1, 4, crc_of(frames[2])), *frames[3:], FillRecord(0, thin), *(FillRecord(0, f) for f in frames[1::-1])]
    )
    holding = held(tmp_path)
    assert (holding.base, holding.last, holding.older) == (1, 6, {})
    assert [frame.thin for frame in holding.chain] == [False, False, True, False, False, False]
    assert holding.chain[2].records == [[7, "room", SENDER, 3, 3, 5, 1, []]]


def test_a_truncated_compacted_file_is_damage(tmp_path: Path) -> None:
    trimmed(tmp_path)
    path = tmp_path / "journal-00000001.trl"
    data = path.read_bytes()
    path.write_bytes(data[:-8])
    assert read_store(tmp_path).damage
    at = data.rindex((0x4C52547F).to_bytes(4, "little"), 0, -8)
    while at % 8 or data[at + 6] not in (0, 32):
        at = data.rindex((0x4C52547F).to_bytes(4, "little"), 0, at)
    path.write_bytes(data[:at])
    assert any("should extend to byte" in damage for damage in read_store(tmp_path).damage)


def test_a_compacted_frame_at_the_wrong_offset_is_damage(tmp_path: Path) -> None:
    writer = Writer()
    thin = compact_frame(writer.frame(0, run_of(1, 1, bytes(500))), lambda item: True, 0)
    at = control_bytes(HEAD)
    write_journal(tmp_path, [encode_at_location(thin, 1, at)])
    assert len(held(tmp_path).chain) == 1
    write_journal(tmp_path, [encode_at_location(thin, 1, at + 8)])
    contents = read_store(tmp_path)
    assert f"belongs in segment 1 at byte {at + 8}" in contents.torn
    assert contents.partitions == {}


# ---------------------------------------------------------------------- the register


MEMBERS = tuple(Replica(f"store-{k}", f"{k}" * 32, 1) for k in (1, 2, 3))
ACCEPTORS = {f"store-{k}": f"acceptor {k}" for k in (1, 2, 3)}


def found(tmp_path: Path, votes: dict[int, list[tuple[int, str, int, PartitionRecord | None]]]) -> list[Path]:
    """Create acceptors 1, 2 and 3 of voter set 1, with the accepted values (n, key, version, record) in `votes`."""
    for k, accepted in votes.items():
        directory = tmp_path / f"store-{k}"
        directory.mkdir()
        acceptor = Acceptor.open(directory, cluster="c" * 32, fresh_acceptor=f"acceptor {k}", limits=LIMITS)

        async def vote(acceptor: Acceptor = acceptor, accepted: Any = accepted) -> None:
            await acceptor.answer(wire.Found(1, ACCEPTORS))
            for n, key, version, record in accepted:
                data = encode_record(record) if record is not None else b""
                await acceptor.answer(wire.Prepare(1, key, n, "p"))
                await acceptor.answer(wire.Accept(1, key, n, "p", [version, data, False]))

        asyncio.run(vote())
        acceptor.close()
    return [tmp_path / f"store-{k}" for k in votes]


def test_the_record_with_the_highest_ballot_is_current(tmp_path: Path) -> None:
    old = PartitionRecord(1, WRITER, WHERE, (Range(1, MEMBERS),))
    new = PartitionRecord(2, WRITER, WHERE, (Range(1, MEMBERS), Range(8, MEMBERS[:2])))
    ours, other = "partition/0", "partition/1"
    votes = {1: [(1, ours, 1, old), (2, ours, 2, new)], 2: [(2, ours, 2, new)], 3: [(1, ours, 1, old), (1, other, 0, None)]}
    register = read_register(found(tmp_path, votes))
    assert (register.voter_set, register.acceptors, register.problems) == (1, ACCEPTORS, [])
    assert list(register.partitions) == [0]
    declared = register.partitions[0]
    assert declared.epoch == 2
    assert [(one.first, sorted(one.members)) for one in declared.ranges] == [
        (1, ["store-1", "store-2", "store-3"]),
        (8, ["store-1", "store-2"]),
    ]
    assert declared.ranges[0].members["store-3"] == ("3" * 32, 1)
    assert [declared.of(index).first for index in (1, 7, 8, 9)] == [1, 1, 8, 8]


def test_a_register_without_a_majority_is_reported(tmp_path: Path) -> None:
    record = PartitionRecord(1, WRITER, WHERE, (Range(1, MEMBERS),))
    directories = found(tmp_path, {k: [(1, "partition/0", 1, record)] for k in (1, 2)})
    assert read_register(directories).problems == []
    assert "no majority" in read_register(directories[:1]).problems[0]
