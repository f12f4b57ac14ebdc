"""The *place* of a backup: a directory, or a prefix in an object store, which is reached through ``file_trees`` like an export.

Paths are relative to the place. All methods block, and raise `DirectoryUnusable` if the place is unusable. A write is atomic
and durable.
"""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.cluster.files import locked, make_directory, write_whole
from trilogue.cluster.restoring import FOLDER
from trilogue.data_tools.external_files import destinations, urls

if TYPE_CHECKING:
    from trilogue.data_tools.external_files.file_trees import FileTree

BLOCK_BYTES: Final = 4 << 20
_OF_A_FILE_SYSTEM: Final = re.compile(r"lost\+found|\.lock|\.snapshots?|\.zfs|\.nfs\w+|@eaDir|#recycle|#snapshot|\.DS_Store")
"""What file systems, file servers and their clients add to a directory."""


class Directory:
    """A place on a disk. Only its owner can read the files, because they hold the token and the messages."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.name = str(path)

    def files(self) -> dict[str, int]:
        """Return {path: size in bytes} for the content of the place and of its `FOLDER`. Other folders have size 0."""
        found: dict[str, int] = {}
        for prefix in ("", f"{FOLDER}/"):
            with self._reporting("list", prefix), contextlib.suppress(FileNotFoundError):
                for entry in list(os.scandir(self.path / prefix)):
                    with contextlib.suppress(FileNotFoundError):
                        found[prefix + entry.name] = 0 if entry.is_dir() else entry.stat().st_size
        return {path: size for path, size in found.items() if _is_content(path)}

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

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        return locked(self.path)

    @contextlib.contextmanager
    def _reporting(self, verb: str, path: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except OSError as error:
            raise DirectoryUnusable(f"cannot {verb} {self.path / path}: {error.strerror}") from None


class RemotePlace:
    """A place in an object store, with the methods of `Directory`. It has no locks, and its free space is unknown."""

    def __init__(self, tree: FileTree, url: str) -> None:
        self.name = tree.name
        self._tree = tree
        self._url = url

    def files(self) -> dict[str, int]:
        with self._reporting("list"):
            found = self._tree.entries("") | self._tree.entries(FOLDER)
        return {path: info.size or 0 for path, info in found.items() if _is_content(path)}

    def free_bytes(self) -> int | None:
        return None

    def blocks(self, path: str) -> Iterator[bytes]:
        with self._reporting(f"read {path} in", FileNotFoundError), self._tree.open_input(path) as file:
            while block := file.read(BLOCK_BYTES):
                yield block

    def write(self, path: str, content: bytes) -> None:
        with self._reporting(f"write {path} to"):
            self._tree.put(path, content)

    def remove(self, path: str) -> None:
        with self._reporting(f"remove {path} from"):
            self._tree.delete(path)

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        return contextlib.nullcontext(False)

    @contextlib.contextmanager
    def _reporting(self, action: str, *expected: type[Exception]) -> Iterator[None]:
        from pyarrow import ArrowException

        try:
            yield
        except expected:
            raise
        except (OSError, ArrowException) as error:
            raise DirectoryUnusable(f"cannot {action} {self.name}: {urls.without_secrets(str(error), self._url)}") from None


type BackupPlace = Directory | RemotePlace


def open_place(where: str) -> BackupPlace:
    """Return the place that a directory's name or a URL names. Raises `UsageError`."""
    if (path := destinations.local_path(where)) is not None:
        return Directory(path)
    from trilogue.data_tools.external_files.file_trees import FileTree  # pyarrow is slow to import.

    tree = FileTree.open(where)
    return Directory(Path(tree.root)) if tree.is_local else RemotePlace(tree, where)


def _is_content(path: str) -> bool:
    return path != FOLDER and not _OF_A_FILE_SYSTEM.fullmatch(path.rpartition("/")[2])


def read_file(place: BackupPlace, path: str) -> bytes | None:
    try:
        return b"".join(place.blocks(path))
    except FileNotFoundError:
        return None
