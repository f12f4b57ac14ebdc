"""A directory lock stays exclusive across file deletions, renames and forks."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import DirectoryInUse
from trilogue.actors.runtime import locks
from trilogue.actors.runtime.locks import holder_of, lock_directory


def test_directory_stays_locked_when_its_files_are_deleted(tmp_path: Path) -> None:
    lock = lock_directory(tmp_path)
    for left in tmp_path.iterdir():
        left.unlink()
    with pytest.raises(DirectoryInUse, match=f"in use by process {os.getpid()}"):
        lock_directory(tmp_path)
    lock.release()
    lock.release()
    lock_directory(tmp_path).release()


def test_lock_follows_a_renamed_directory_instead_of_its_old_path(tmp_path: Path) -> None:
    there, elsewhere = tmp_path / "there", tmp_path / "elsewhere"
    there.mkdir()
    first = lock_directory(there)
    there.rename(elsewhere)
    there.mkdir()
    second = lock_directory(there)
    for directory in (there, elsewhere):
        with pytest.raises(DirectoryInUse):
            lock_directory(directory)
    first.release()
    second.release()


def test_directory_that_is_replaced_during_locking_still_ends_up_locked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there, flock = tmp_path / "there", fcntl.flock
    there.mkdir()

    def replaced(descriptor: int, operation: int) -> None:
        flock(descriptor, operation)
        monkeypatch.undo()
        shutil.move(there, tmp_path / "elsewhere")
        there.mkdir()

    monkeypatch.setattr(fcntl, "flock", replaced)
    lock = lock_directory(there)
    with pytest.raises(DirectoryInUse):
        lock_directory(there)
    lock.release()


def test_forked_child_neither_holds_nor_releases_the_lock(tmp_path: Path) -> None:
    program = """if True:
        import os, sys
        from trilogue.actors.runtime.locks import lock_directory
        from trilogue.actors.protocol.errors import DirectoryInUse
        def is_free():
            try:
                lock_directory(sys.argv[1]).release()
            except DirectoryInUse:
                return False
            return True
        lock = lock_directory(sys.argv[1])
        (child_looked, child_says), (parent_looked, parent_says) = os.pipe(), os.pipe()
        child = os.fork()
        if child == 0:
            lock.release()
            was_free = is_free()
            os.write(child_says, b".")
            os.read(parent_looked, 1)
            os._exit(was_free)
        os.read(child_looked, 1)
        lock.release()
        print(is_free())
        os.write(parent_says, b".")
        print(os.waitpid(child, 0)[1])
    """
    done = subprocess.run([sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True)
    assert done.stdout.split() == ["True", "0"], done.stderr


def test_on_a_network_file_system_a_file_in_the_directory_is_locked_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "filesystem_of", lambda directory: "nfs4")
    lock = lock_directory(tmp_path)
    with open(tmp_path / ".lock", "rb") as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock.release()
    lock_directory(tmp_path).release()


def test_unknown_lock_holder_is_described_as_another_process(tmp_path: Path) -> None:
    assert holder_of(tmp_path) == "another process"
    assert holder_of(tmp_path / "nowhere") == "another process"
