"""A backup's place in an object store, accessed through the same file systems as an export."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa

from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.cluster.restoring.manifest import FOLDER
from trilogue.cluster.restoring.places import BLOCK_BYTES, BackupPlace, Directory, is_content
from trilogue.data_tools.external_files.file_trees import FileTree
from trilogue.data_tools.external_files.urls import without_secrets

_ATOMIC_WRITES = "s3", "gcs", "abfs"
"""The file systems on which a file appears only once it is whole."""


def place_at(url: str) -> BackupPlace:
    """Return the place that a URL names. Raises `UsageError`."""
    target = FileTree.open(url)
    return Directory(Path(target.root)) if target.is_local else RemotePlace(target, url)


class RemotePlace:
    """A `BackupPlace` without locks."""

    def __init__(self, target: FileTree, url: str) -> None:
        self.name = target.name
        self._target = target
        self._system = target.system
        self._root = target.root
        self._url = url

    def files(self) -> dict[str, int]:
        with self._reporting("list"):
            found = self._target.entries("") | self._target.entries(FOLDER)
        return {path: info.size or 0 for path, info in found.items() if is_content(path)}

    def free_bytes(self) -> int | None:
        return None

    def blocks(self, path: str) -> Iterator[bytes]:
        with self._reporting(f"read {path} in", FileNotFoundError), self._target.open_input(path) as file:
            while block := file.read(BLOCK_BYTES):
                yield block

    def write(self, path: str, content: bytes) -> None:
        with self._reporting(f"write {path} to"):
            if self._system.type_name in _ATOMIC_WRITES:  # There, a rename would copy the file.
                self._target.request(lambda: self._put(path, content))
            else:
                with self._target.writing(path) as stream:
                    stream.write(content)

    def _put(self, path: str, content: bytes) -> None:
        with self._system.open_output_stream(f"{self._root}/{path}", compression=None) as stream:
            stream.write(content)

    def remove(self, path: str) -> None:
        with self._reporting(f"remove {path} from"):
            self._target.delete(path)

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        return contextlib.nullcontext(False)

    @contextlib.contextmanager
    def _reporting(self, action: str, *expected: type[Exception]) -> Iterator[None]:
        try:
            yield
        except expected:
            raise
        except (OSError, pa.lib.ArrowException) as error:
            raise DirectoryUnusable(f"cannot {action} {self.name}: {without_secrets(str(error), self._url)}") from None
