"""The temporary directories of benchmarks.

Only directories that a benchmark created are removed. If a benchmark is killed, the next benchmark removes its directories.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, TrilogueError
from trilogue.actors.runtime.locks import filesystem_of, lock_directory
from trilogue.cluster.files import data_run_file, read_run_file
from trilogue.cluster.on_ray.startup import clean

MEMORY_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
SCRATCH_MARK: Final = "made-by-trilogue-bench"  # marker file that allows a directory to be removed


@contextlib.contextmanager
def temporary_directory(directory: Path) -> Iterator[None]:
    """Create and lock `directory` for the `with` block. On exit, remove it and the parents that were created for it.

    If it exists, it is left to the process that created it: several machines may share a file system. Raises
    `DirectoryUnusable` if it cannot be created or is on an in-memory file system, where fdatasync has no effect.
    """
    base = directory.parent
    made = [path for path in directory.parents if not os.path.exists(path)]
    if not _create(directory):
        yield
        return
    lock = lock_directory(directory)
    try:
        (directory / SCRATCH_MARK).touch()
        if (kind := filesystem_of(directory)) in MEMORY_FILE_SYSTEMS:
            raise DirectoryUnusable(f"{base} is on {kind}, where fdatasync means nothing: give --data a directory on a disk")
        _remove_leftovers(base)
        yield
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        lock.release()
        for path in made:
            with contextlib.suppress(OSError):
                path.rmdir()


def _create(directory: Path) -> bool:
    """Create the directory, and return whether it is new."""
    try:
        directory.mkdir(parents=True, mode=0o700)
    except OSError as error:
        if os.path.isdir(directory):
            return False
        raise DirectoryUnusable(f"{directory} cannot be made: {error.strerror}; give --data another directory") from None
    return True


def _remove_leftovers(base: Path) -> None:
    """Remove the directories and leftover processes of killed benchmarks. A running benchmark's directory is locked."""
    for directory in base.glob("bench-*"):
        if not (directory / SCRATCH_MARK).exists():
            continue  # the directory is still being created, or does not belong to a benchmark
        try:
            lock = lock_directory(directory)
        except DirectoryInUse, OSError:
            continue
        with contextlib.suppress(TrilogueError):
            if (known := read_run_file(data_run_file(directory / "data"))) is not None:
                clean(known)
        shutil.rmtree(directory, ignore_errors=True)
        lock.release()
