"""A directory belongs to one store, one cluster and one process at a time. Unsuitable ones are refused with a one-line
error."""

import errno
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from journal_backends import CLUSTER, IDENTITY, segment_name
from journal_harness import LOG_ID, STORE, Store, with_bytes
from trilogue.actors.journal import identity
from trilogue.actors.journal.control_records import SEGMENT_FORMAT, HeadRecord, encode_control
from trilogue.actors.journal.identity import open_identity, try_lock
from trilogue.actors.journal.medium import Identity, JournalBroken
from trilogue.actors.protocol.errors import (
    Corrupt,
    DirectoryInUse,
    DirectoryUnusable,
    NewerFormat,
    WrongCluster,
)
from trilogue.actors.protocol.format.frames import HEADER_BYTES


def reopen(store: Store, cluster: str = CLUSTER, log_id: int = LOG_ID) -> Identity:
    store.close()
    store.medium = store.place.medium(store.file_bytes)
    return open_identity(store.medium, cluster=cluster, log_id=log_id, fresh_store="cd" * 16, jump=1000)


def test_opening_empty_storage_creates_a_store_and_saves_its_identity(small: Store) -> None:
    assert reopen(small) == Identity(STORE, 1, CLUSTER, LOG_ID)
    written = json.loads(small.place.snapshot()[IDENTITY])
    assert {key: written[key] for key in ("format", "store", "incarnation", "cluster", "log_id")} == {
        "format": 3,
        "store": STORE,
        "incarnation": 1,
        "cluster": CLUSTER,
        "log_id": LOG_ID,
    }


@pytest.mark.parametrize(("cluster", "log_id"), [("cluster-b", LOG_ID), (CLUSTER, 5)])
def test_log_of_another_cluster_is_refused(small: Store, cluster: str, log_id: int) -> None:
    with pytest.raises(WrongCluster, match=r"cluster-a.*give this cluster another directory"):
        reopen(small, cluster, log_id)


@pytest.mark.guarantee("G2")
def test_bit_flip_in_the_identity_file_only_raises_the_incarnation(small: Store) -> None:
    files = small.place.snapshot()
    good = files[IDENTITY]
    for at in small.each(range(len(good.rstrip()))):
        small.restore({**files, IDENTITY: good[:at] + bytes([good[at] ^ 1 << at % 8]) + good[at + 1 :]})
        assert reopen(small) == Identity(STORE, 1002, CLUSTER, LOG_ID)


@pytest.mark.parametrize("said", [None, b"", b"[]", b'{"format": 1}'])
@pytest.mark.guarantee("G2")
def test_a_lost_identity_is_recovered_from_the_log_with_a_higher_incarnation(small: Store, said: bytes | None) -> None:
    small.restore({name: data for name, data in small.place.snapshot().items() if name != IDENTITY})
    if said is not None:
        small.restore({**small.place.snapshot(), IDENTITY: said})
    for _ in range(2):
        assert small.open() == [*small.keys, ("incarnation", 1002)], "one that was never used, and only once"
        assert small.opened.identity.store == STORE


@pytest.mark.guarantee("G2")
def test_a_store_without_a_log_is_treated_as_a_new_store(small: Store) -> None:
    small.restore({IDENTITY: small.place.snapshot()[IDENTITY]})
    assert reopen(small) == Identity("cd" * 16, 0, CLUSTER, LOG_ID)


@pytest.mark.guarantee("G2")
def test_an_unidentifiable_log_is_refused_and_not_treated_as_a_new_store(small: Store) -> None:
    files = with_bytes(small.place.snapshot(), 10, b"??")
    small.restore({**files, IDENTITY: b"{}"})
    damaged = small.place.snapshot()
    with pytest.raises(Corrupt, match="the store cannot be identified; move it away"):
        small.open()
    assert small.place.snapshot() == damaged


@pytest.mark.guarantee("G2")
def test_a_segment_of_another_store_is_skipped(make_store: Callable[..., Store], small: Store) -> None:
    other = make_store()
    reopen(other)
    assert other.medium is not None
    other.medium.write_identity(Identity("ef" * 16, 0, CLUSTER, LOG_ID))
    other.open()
    other.fill_small()
    small.restore({**small.place.snapshot(), segment_name(1): other.place.snapshot()[segment_name(1)]})
    for _ in range(2):
        assert small.open() == [("incarnation", 2)]
        assert "of store efef" in small.opened.damage[0].what


@pytest.mark.guarantee("G2")
def test_restoring_an_old_identity_file_increases_the_incarnation(small: Store) -> None:
    old = small.place.snapshot()[IDENTITY]
    small.overwrite(1, small.book[-1].position.offset + 70, b"\xff")
    small.open()
    assert small.opened.incarnation == 2
    small.restore({**small.place.snapshot(), IDENTITY: old})
    for _ in range(2):
        assert small.open()[-1] == ("incarnation", 3)


def test_crash_before_the_identity_is_first_written_does_not_count_as_data_loss(
    make_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make_store()
    reopen(store)

    def fails(*_: object) -> None:
        raise JournalBroken("the process ends here")

    monkeypatch.setattr(type(store.medium), "write_identity", fails)
    with pytest.raises(JournalBroken):
        store.open()
    assert store.segments == 1
    monkeypatch.undo()
    assert store.open() == []
    assert store.opened.incarnation == 1


@pytest.mark.parametrize(
    ("version", "error", "line"),
    [
        (4, NewerFormat, r"format 4.*upgrade"),
        (1, DirectoryUnusable, "has format 1, and the rest of the system has format 3"),
    ],
)
def test_identity_file_of_another_format_is_refused_with_a_one_line_error(
    small: Store, version: int, error: type[Exception], line: str
) -> None:
    files = small.place.snapshot()
    said = {**json.loads(files[IDENTITY]), "format": version}
    said["crc32"] = crc32(json.dumps({key: said[key] for key in sorted(said) if key != "crc32"}).encode())
    small.restore({**files, IDENTITY: json.dumps(said).encode()})
    with pytest.raises(error, match=line):
        reopen(small)


@pytest.mark.parametrize(
    ("step", "error", "line"), [(1, NewerFormat, "upgrade it"), (-1, DirectoryUnusable, "use the version that wrote it")]
)
def test_segment_of_another_format_is_refused_and_never_taken_for_damage(
    small: Store, step: int, error: type[Exception], line: str
) -> None:
    head = HeadRecord(SEGMENT_FORMAT + step, STORE, 1, 0, 0)
    small.overwrite(1, 0, encode_control(head, log_id=LOG_ID, segment=1, offset=0))
    before = small.place.snapshot()
    with pytest.raises(error, match=rf"segment 1 of .* has format {head.format}, .*: {line}"):
        small.open()
    assert small.place.snapshot() == before


def test_record_of_a_newer_version_is_refused_and_never_truncated(small: Store) -> None:
    files = small.place.snapshot()
    for at in [0, small.book[2].position.offset, small.book[-1].position.offset]:
        header = bytearray(files[segment_name(1)][at : at + HEADER_BYTES])
        header[4] = 3
        header[-4:] = crc32(header[:-4]).to_bytes(4, "little")
        small.restore(files)
        small.overwrite(1, at, bytes(header))
        newer = small.place.snapshot()
        with pytest.raises(NewerFormat, match=r"version 3.*upgrade"):
            small.open()
        assert small.place.snapshot() == newer


@pytest.mark.part("core")
def test_lock_error_names_the_process_that_holds_the_directory(tmp_path: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from trilogue.actors.journal.identity import try_lock\n"
        "lock = try_lock(Path(sys.argv[1]), allow_tmpfs=True); print('locked', flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, str(tmp_path / "store")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "locked\n"
        with pytest.raises(DirectoryInUse, match=f"in use by process {holder.pid}: stop it"):
            try_lock(tmp_path / "store", allow_tmpfs=True)
        holder.kill()
        holder.wait()
    lock = try_lock(tmp_path / "store", allow_tmpfs=True)
    with pytest.raises(DirectoryInUse, match=f"process {os.getpid()}"):
        try_lock(tmp_path / "store", allow_tmpfs=True)
    lock.release()
    lock.release()
    try_lock(tmp_path / "store", allow_tmpfs=True).release()


def test_tmpfs_is_refused_unless_it_is_allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "filesystem_of", lambda directory: "tmpfs")
    with pytest.raises(DirectoryUnusable, match="is on tmpfs"):
        try_lock(tmp_path)
    try_lock(tmp_path, allow_tmpfs=True).release()


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="NOT TESTED on a real tmpfs: there is no /dev/shm")
def test_real_tmpfs_mount_is_detected(make_store: Callable[..., Store], tmp_path: Path) -> None:
    with pytest.raises(DirectoryUnusable, match="tmpfs"):
        try_lock(make_store().directory)


@pytest.mark.parametrize("number", [errno.EROFS, errno.EACCES])
def test_directory_that_cannot_be_written_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    real = os.open

    def refuse(path: Any, flags: int, *mode: int, **options: Any) -> int:
        if flags & os.O_CREAT:
            raise OSError(number, os.strerror(number))
        return real(path, flags, *mode, **options)

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(DirectoryUnusable, match=r"cannot be written.*give another directory"):
        try_lock(tmp_path, allow_tmpfs=True)


def test_read_only_file_system_is_refused(tmp_path: Path) -> None:
    command = ["mount", "-t", "tmpfs", "-o", "ro,size=64k", "none", str(tmp_path)]
    if os.geteuid() != 0 or subprocess.run(command, capture_output=True).returncode != 0:
        pytest.skip("NOT TESTED on a real read-only file system: mounting one takes root")
    try:
        for directory in (tmp_path, tmp_path / "new"):
            with pytest.raises(DirectoryUnusable, match="Read-only file system"):
                try_lock(directory, allow_tmpfs=True)
    finally:
        subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def test_regular_file_is_refused_as_a_store_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DirectoryUnusable):
        try_lock(tmp_path / "file", allow_tmpfs=True)


def test_directory_on_a_full_disk_can_still_be_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try_lock(tmp_path, allow_tmpfs=True).release()
    real = os.open

    def full(path: Any, flags: int, *mode: int, **options: Any) -> int:
        if flags & os.O_CREAT:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(path, flags, *mode, **options)

    monkeypatch.setattr(os, "open", full)
    try_lock(tmp_path, allow_tmpfs=True).release()
