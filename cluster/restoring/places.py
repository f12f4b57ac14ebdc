"""The *place* of a backup: a directory, or a prefix in an object store (``remote_place``)."""

import contextlib
import errno
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Protocol

from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, DirectoryUnusable
from trilogue.actors.runtime.locks import holder_of, lock_directory
from trilogue.cluster.files import make_directory, write_whole
from trilogue.cluster.restoring.manifest import (
    FOLDER,
    RECORD,
    BackupManifest,
    backed_up_cluster,
    decode_manifest,
    run_of,
)

BLOCK_BYTES: Final = 4 << 20
_NO_LOCKS: Final = errno.ENOLCK, errno.ENOTSUP, errno.EINVAL, errno.ENOSYS, errno.EROFS
_OF_A_FILE_SYSTEM: Final = re.compile(r"lost\+found|\.lock|\.snapshots?|\.zfs|\.nfs\w+|@eaDir|#recycle|#snapshot|\.DS_Store")
"""What file systems, file servers and their clients add to a directory."""


class BackupPlace(Protocol):
    """All methods block, and raise `DirectoryUnusable` if the place is unusable. Paths are relative to the place."""

    name: str
    """The place's name for messages, without credentials."""

    def files(self) -> dict[str, int]:
        """Return {path: size in bytes} for the content of the place and of its `FOLDER`. Other folders have size 0."""

    def free_bytes(self) -> int | None:
        """Return the free space, or None if it is unknown."""

    def blocks(self, path: str) -> Iterator[bytes]:
        """Yield the content of a file. Raises `FileNotFoundError`."""

    def write(self, path: str, content: bytes) -> None:
        """Create or replace a file, atomically and durably."""

    def remove(self, path: str) -> None:
        """Remove a file if it exists."""

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        """Create and lock the place, and yield whether it supports locks. Raises `DirectoryInUse`."""


class Directory:
    """A `BackupPlace` on a disk. Only its owner can read the files, because they hold the token and the messages."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.name = str(path)

    def files(self) -> dict[str, int]:
        found: dict[str, int] = {}
        for prefix in ("", f"{FOLDER}/"):
            with self._reporting("list", prefix), contextlib.suppress(FileNotFoundError):
                for entry in list(os.scandir(self.path / prefix)):
                    with contextlib.suppress(FileNotFoundError):
                        found[prefix + entry.name] = 0 if entry.is_dir() else entry.stat().st_size
        return {path: size for path, size in found.items() if is_content(path)}

    def free_bytes(self) -> int | None:
        with self._reporting("measure", ""):
            disk = shutil.disk_usage(self.path)
        return disk.free if disk.total else None

    def blocks(self, path: str) -> Iterator[bytes]:
        with self._reporting("read", path), open(self.path / path, "rb") as file:
            while block := file.read(BLOCK_BYTES):
                yield block

    def write(self, path: str, content: bytes) -> None:
        make_directory((self.path / path).parent)
        write_whole(self.path / path, content)

    def remove(self, path: str) -> None:
        with self._reporting("remove", path):
            (self.path / path).unlink(missing_ok=True)

    @contextlib.contextmanager
    def lock(self) -> Iterator[bool]:
        make_directory(self.path)
        with contextlib.ExitStack() as stack:
            is_locked = False
            try:
                stack.callback(lock_directory(self.path).release)
                is_locked = True
            except DirectoryInUse:
                raise DirectoryInUse(f"{self.name} is in use by {holder_of(self.path)}: wait for it to finish") from None
            except OSError as error:
                if error.errno not in _NO_LOCKS:
                    raise DirectoryUnusable(f"cannot lock {self.name}: {error.strerror}") from None
            yield is_locked

    @contextlib.contextmanager
    def _reporting(self, verb: str, path: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except OSError as error:
            raise DirectoryUnusable(f"cannot {verb} {self.path / path}: {error.strerror}") from None


def is_content(path: str) -> bool:
    """Return whether `BackupPlace.files` lists this entry."""
    return path != FOLDER and not _OF_A_FILE_SYSTEM.fullmatch(path.rpartition("/")[2])


def read_file(place: BackupPlace, path: str) -> bytes | None:
    """Return the content of a file, or None if it is missing."""
    try:
        return b"".join(place.blocks(path))
    except FileNotFoundError:
        return None


def is_backup(place: BackupPlace, files: dict[str, int]) -> bool:
    """Return whether the place has a backup with a manifest, or any part of one."""
    return any(map(run_of, files)) or (RECORD in files and backed_up_cluster(read_file(place, RECORD)) is not None)


def read_manifest(place: BackupPlace, path: str) -> BackupManifest:
    """Read a manifest. `path` is empty if the place has none. Raises `Corrupt` or `NewerFormat`."""
    if not path:
        raise Corrupt(
            f"{FOLDER}/manifest-*.json is missing: the first backup to {place.name} did not finish, or this copy is incomplete"
        )
    if (content := read_file(place, path)) is None:
        raise Corrupt(f"{path} is missing")
    return decode_manifest(content, path)
