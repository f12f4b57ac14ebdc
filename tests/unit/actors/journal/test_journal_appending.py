"""An append is durable, ordered and uses one write and one sync, or it raises an error."""

import errno
import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from journal_backends import segment_name
from journal_harness import Store
from trilogue.actors.journal.control_records import FenceRecord, Position
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable
from trilogue.actors.protocol.invariants import InvariantBroken

ON_FILES = pytest.mark.parametrize("kind", ["files"], indirect=True)


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    """A private 256 KiB file system."""
    directory = tmp_path / "disk"
    directory.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=256k", "none", str(directory)]
    if os.geteuid() != 0 or subprocess.run(command, capture_output=True).returncode != 0:
        pytest.skip("NOT TESTED on a real full disk: mounting a small tmpfs takes root")
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def fill(write: Callable[[], object], until: type[Exception]) -> None:
    """Write repeatedly until space runs out."""

    def write_on() -> None:
        for _ in range(10_000):
            write()

    with pytest.raises(until, match="No space"):
        write_on()


def fails_with(number: int, calls: list[int] | None = None) -> Callable[..., int]:
    """Return a fake system call that fails with errno `number` and records each attempt."""

    def call(*_: object) -> int:
        if calls is not None:
            calls.append(number)
        raise OSError(number, os.strerror(number))

    return call


def test_replay_returns_the_appended_frames_and_fences_in_order(small: Store) -> None:
    assert small.open() == small.keys
    assert small.places == [w.position for w in small.book if w.key[0] == "frame"]


def test_reading_a_frame_returns_the_bytes_that_were_appended(store: Store) -> None:
    frames = [store.frame(body=bytes([k]) * k) for k in range(20)]
    positions = store.append(*frames[:7]) + store.append(*(memoryview(f) for f in frames[7:]))
    assert [store.opened.read(position) for position in positions] == frames


@ON_FILES
@pytest.mark.guarantee("G1")
def test_one_append_is_one_write_and_one_sync(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    write, sync = os.pwritev, os.fdatasync

    def counted_write(fd: int, buffers: list[bytes], at: int) -> int:
        calls.append("write")
        return write(fd, buffers, at)

    def counted_sync(fd: int) -> None:
        calls.append("sync")
        sync(fd)

    monkeypatch.setattr(os, "pwritev", counted_write)
    monkeypatch.setattr(os, "fdatasync", counted_sync)
    store.append(store.frame(), FenceRecord(0, 2, "writer-b", "127.0.0.1:2"), store.frame(1), store.frame(2))
    assert calls == ["write", "sync"]


@ON_FILES
@pytest.mark.parametrize(
    ("filesystem", "size", "zeroes"), [("ext4", 5000, True), ("ext4", 60_000, False), ("btrfs", 5000, False)]
)
def test_zeros_ahead_of_small_appends_are_written_once_and_stay_in_the_segment(
    make_store, monkeypatch, filesystem, size, zeroes
):
    ranges, write = [], os.pwritev

    def noted_write(fd, buffers, at):
        ranges.append(range(at, at + sum(map(len, buffers))))
        return write(fd, buffers, at)

    monkeypatch.setattr("trilogue.actors.journal.media.files.filesystem_of", lambda _: filesystem)
    store = make_store(file_bytes=600_000)
    store.open()
    monkeypatch.setattr(os, "pwritev", noted_write)
    for _ in range(2):
        for _ in range(1_500_000 // size):
            store.append(store.frame(body=b"x" * size))
        assert store.open() == store.keys
    assert max(one.stop for one in ranges) <= 600_000
    assert round(sum(map(len, ranges)) / 3_000_000) == 1 + zeroes


@ON_FILES
@pytest.mark.parametrize("piece", [1, 7, 64, 100])
def test_short_writes_are_continued(store: Store, monkeypatch: pytest.MonkeyPatch, piece: int) -> None:
    monkeypatch.setattr(os, "pwritev", lambda fd, buffers, at: os.pwrite(fd, b"".join(buffers)[:piece], at))
    store.fill_small()
    assert store.open() == store.keys


def test_one_append_may_have_more_buffers_than_a_system_call_accepts(make_store: Callable[..., Store]) -> None:
    store = make_store(file_bytes=1 << 20)
    store.open()
    store.append(*[store.frame() for _ in range(2500)])
    assert store.open() == store.keys
    assert store.opened.status()["files"] == 1


def test_segment_rollover_keeps_all_records(make_store: Callable[..., Store]) -> None:
    """The new segment starts with a copy of the current fences."""
    store = make_store(file_bytes=2048)
    store.open()
    store.append(FenceRecord(0, 1, "writer-a", "127.0.0.1:1"))
    store.append(FenceRecord(1, 5, "writer-b", "127.0.0.1:2"), FenceRecord(0, 2, "writer-c", "127.0.0.1:3"))
    for k in range(60):
        store.append(store.frame(k % 2, body=bytes(k * 7)), store.frame(2, committed=k))
    files = store.opened.status()["files"]
    assert files > 8
    assert store.open() == store.keys, "a repeated fence is not replayed again"
    newest = store.place.snapshot()[segment_name(files)]
    assert max(newest.index(b"writer-b"), newest.index(b"writer-c")) < 64 * 6
    assert b"writer-a" not in newest
    assert [store.opened.read(w.position)[:4] for w in store.book if w.key[0] == "frame"] == [b"\x7fTRL"] * 120


def test_append_larger_than_the_segment_size_gets_a_larger_segment_file(make_store: Callable[..., Store]) -> None:
    store = make_store(file_bytes=1024)
    store.open()
    store.append(FenceRecord(0, 1, "writer-a", "127.0.0.1:1"))
    store.append(store.frame(body=bytes(5000)), store.frame(1, body=bytes(5000)))
    assert store.open() == store.keys
    assert store.opened.status()["files"] == 2


def test_appending_a_stale_fence_raises_invariant_broken_and_writes_nothing(store: Store) -> None:
    store.append(FenceRecord(0, 2, "writer-a", "127.0.0.1:1"))
    store.append(FenceRecord(0, 2, "writer-a", "127.0.0.1:9"))
    for lower in (FenceRecord(0, 1, "writer-a", "127.0.0.1:1"), FenceRecord(0, 2, "writer-b", "127.0.0.1:1")):
        with pytest.raises(InvariantBroken):
            store.opened.append([lower])
    assert store.open() == store.keys


def test_reading_a_control_record_or_an_out_of_range_position_is_refused(small: Store) -> None:
    fence = small.book[0].position
    frame = small.book[2].position
    for wrong in (fence, frame._replace(size=frame.size + 8), frame._replace(segment=7), Position(1, 1 << 20, 72)):
        with pytest.raises(Corrupt, match="is damaged"):
            small.opened.read(wrong)


@ON_FILES
def test_disk_read_error_is_raised_as_corruption(small: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pread", fails_with(errno.EIO))
    with pytest.raises(Corrupt, match="cannot be read"):
        small.opened.read(small.book[2].position)


def test_other_threads_can_read_during_segment_rollover(make_store: Callable[..., Store]) -> None:
    store = make_store(file_bytes=2048)
    store.open()
    known: list[tuple[Position, bytes]] = []
    failures: list[BaseException] = []
    done = threading.Event()

    def read_all() -> None:
        try:
            while not done.is_set():
                for position, frame in known[-20:]:
                    assert store.opened.read(position) == frame
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=read_all) for _ in range(3)]
    for thread in threads:
        thread.start()
    for k in range(400):
        frame = store.frame(body=k.to_bytes(4, "little") * 30)
        known.append((store.append(frame)[0], frame))
    done.set()
    for thread in threads:
        thread.join()
    assert not failures
    assert store.opened.status()["files"] > 20


@pytest.mark.case("5-files", marks=pytest.mark.fault("An fdatasync fails"))
@ON_FILES
@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS])
@pytest.mark.guarantee("G1")
def test_failed_sync_breaks_the_journal_and_is_never_retried(
    small: Store, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    calls: list[int] = []
    monkeypatch.setattr(os, "fdatasync", fails_with(number, calls))
    frame = small.frame(0, epoch=2, committed=4)
    for _ in range(3):
        with pytest.raises(JournalBroken, match="cannot sync"):
            small.opened.append([frame])
    assert len(calls) == 1
    assert issubclass(JournalBroken, InvariantBroken), "whoever runs effects ends the process on it"


@ON_FILES
def test_failed_write_breaks_the_journal(small: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwritev", fails_with(errno.EIO))
    for _ in range(2):
        with pytest.raises(JournalBroken, match="cannot write"):
            small.opened.append([small.frame(0, epoch=2, committed=4)])


@ON_FILES
def test_failed_sync_while_opening_breaks_the_journal(small: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", fails_with(errno.EIO))
    with pytest.raises(JournalBroken, match="cannot sync"):
        small.open()


@ON_FILES
def test_each_file_is_synced_and_evicted_from_the_page_cache_before_replay(
    small: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    small.close()
    calls: list[str] = []
    sync, advise, read = os.fsync, os.posix_fadvise, os.pread

    def counted_sync(fd: int) -> None:
        calls.append("sync")
        sync(fd)

    def counted_advise(fd: int, offset: int, size: int, advice: int) -> None:
        assert (offset, size, advice) == (0, 0, os.POSIX_FADV_DONTNEED)
        calls.append("drop")
        advise(fd, offset, size, advice)

    def counted_read(fd: int, size: int, offset: int) -> bytes:
        calls.append("read")
        return read(fd, size, offset)

    monkeypatch.setattr(os, "fsync", counted_sync)
    monkeypatch.setattr(os, "posix_fadvise", counted_advise)
    monkeypatch.setattr(os, "pread", counted_read)
    assert small.open() == small.keys
    assert calls[:3] == ["sync", "drop", "read"]


@ON_FILES
def test_failed_sync_during_segment_rollover_breaks_the_journal(
    make_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make_store(file_bytes=512)
    store.open()
    monkeypatch.setattr(os, "fsync", fails_with(errno.EIO))
    frame = store.frame(body=bytes(400))
    for _ in range(2):
        with pytest.raises(JournalBroken, match="cannot make"):
            store.opened.append([frame])
    monkeypatch.undo()
    assert store.open() == [("incarnation", 2)], "nobody knows whether the next one was there"


@ON_FILES
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("written", [0, 1, 50, 100])
def test_write_on_a_full_disk_leaves_the_journal_intact_and_readable(
    small: Store, monkeypatch: pytest.MonkeyPatch, number: int, written: int
) -> None:
    room = [written]

    def some_then_full(fd: int, buffers: list[bytes], at: int) -> int:
        size, room[0] = room[0], 0
        if not size:
            raise OSError(number, os.strerror(number))
        return os.pwrite(fd, b"".join(buffers)[:size], at)

    monkeypatch.setattr(os, "pwritev", some_then_full)
    with pytest.raises(JournalFull, match="free some"):
        small.opened.append([bytes([9]) * 64, small.frame(0, epoch=2, committed=4)])
    assert small.opened.full
    assert small.opened.read(small.book[2].position)
    monkeypatch.undo()
    assert small.open() == small.keys
    assert small.opened.incarnation == 1, "nothing was torn"


@ON_FILES
def test_full_disk_during_a_sync_stops_all_writes(small: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []
    monkeypatch.setattr(os, "fdatasync", fails_with(errno.ENOSPC, calls))
    for _ in range(3):
        with pytest.raises(JournalFull, match="cannot sync"):
            small.opened.append([small.frame(1, committed=3)])
    assert len(calls) == 1
    assert small.opened.read(small.book[2].position)


@ON_FILES
def test_segment_rollover_on_a_full_disk_succeeds_once_space_is_freed(
    make_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make_store(file_bytes=512)
    store.open()
    store.append(store.frame(body=bytes(200)))
    frame = store.frame(body=bytes(300))
    monkeypatch.setattr(os, "posix_fallocate", fails_with(errno.ENOSPC))
    for _ in range(2):
        with pytest.raises(JournalFull):
            store.opened.append([frame])
    assert store.opened.full
    monkeypatch.undo()
    assert store.open() == store.keys, "no segment is missed"
    store.append(frame)
    assert not store.opened.full
    assert store.open() == store.keys


@ON_FILES
def test_journal_on_a_real_full_disk_opens_read_only_with_all_its_data(
    tiny_disk: Path, make_store: Callable[..., Store]
) -> None:
    store = make_store(file_bytes=32 * 1024)
    store.directory = store.place.directory = tiny_disk / "store"
    store.directory.mkdir()
    store.open()
    fill(lambda: store.append(store.frame(body=os.urandom(3000))), JournalFull)
    store.chains[0].pop()
    assert len(store.book) > 50
    hog = tiny_disk / "hog"
    with open(hog, "wb", buffering=0) as file:
        fill(lambda: file.write(bytes(4096)), OSError)
    assert store.open() == store.keys
    with pytest.raises(JournalFull):
        store.opened.append([store.frame(body=bytes(30_000))])
    store.chains[0].pop()
    torn = store.book[-1].position
    with open((store.directory / segment_name(torn.segment)), "r+b") as newest:
        newest.seek(torn.offset + 70)
        newest.write(b"\xff\xff")
    on_disk = (store.directory / segment_name(torn.segment)).read_bytes()
    for _ in range(2):
        assert store.open() == [*store.keys[:-1], ("incarnation", 2)], "what cannot be cut now is read without"
        assert store.opened.full
        assert (store.directory / segment_name(torn.segment)).read_bytes() == on_disk
        with pytest.raises(JournalFull, match="after the damage"):
            store.opened.append([store.frame(body=b"small")])
        store.chains[0].pop()
        assert store.opened.read(store.book[0].position)
    hog.unlink()
    assert store.open() == [*store.keys[:-1], ("incarnation", 2)]
    store.book.pop()
    store.chains[0].pop()
    store.append(store.frame(body=b"there is space again"))
    assert [key for key in store.open() if key[0] != "incarnation"] == store.keys
    assert store.opened.incarnation == 2


@ON_FILES
def test_new_store_on_a_full_disk_is_refused(make_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_store()
    monkeypatch.setattr(os, "posix_fallocate", fails_with(errno.ENOSPC))
    with pytest.raises(DirectoryUnusable, match="no space"):
        store.open()
    monkeypatch.undo()
    assert store.open() == []
    assert store.opened.incarnation == 1


@ON_FILES
def test_leftover_temporary_files_are_removed(small: Store) -> None:
    leftover = small.directory / "journal-00000002.trl.tmp"
    leftover.write_bytes(b"half")
    assert small.open() == small.keys
    assert not leftover.exists()


@ON_FILES
def test_file_is_preallocated_and_closing_twice_is_harmless(small: Store) -> None:
    assert (small.directory / segment_name(1)).stat().st_size == small.file_bytes
    journal = small.opened
    assert journal.status()["bytes_written"] == sum(written.position.size for written in small.book)
    journal.close()
    journal.close()
    with pytest.raises(InvariantBroken):
        journal.append([small.frame(0)])


@ON_FILES
@pytest.mark.parametrize("step", ["store.json", "cut", "record"])
def test_crash_while_truncating_a_torn_write_loses_no_further_records(
    small: Store, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    last = small.book[-1].position
    with open((small.directory / segment_name(1)), "r+b") as file:
        file.seek(last.offset + 70)
        file.write(b"\xff")
    call = {"store.json": "ftruncate", "cut": "posix_fallocate", "record": "pwritev"}[step]
    monkeypatch.setattr(os, call, fails_with(errno.EIO))
    with pytest.raises(JournalBroken):
        small.open()
    monkeypatch.undo()
    incarnation = 3 if step == "store.json" else 2
    assert small.open() == [*small.keys[:-1], ("incarnation", incarnation)]
    assert small.open() == [*small.keys[:-1], ("incarnation", incarnation)], "it is written down where it was raised"
