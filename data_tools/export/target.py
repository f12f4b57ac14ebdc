"""The destination of an export: a directory or an object store prefix (``file_trees``). Rules:

1. Only files whose names match the export's pattern are ever removed (`manifest.is_ours`).
2. An export locks the directory while it writes, if the file system has locks. The lock is released when the process exits.
"""

import contextlib
import errno
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from trilogue.actors.protocol.errors import DirectoryInUse
from trilogue.actors.runtime.locks import lock_directory
from trilogue.actors.runtime.private_files import create_folder, make_private
from trilogue.data_tools.export.columns import FILE_SCHEMA
from trilogue.data_tools.export.manifest import is_ours, is_read
from trilogue.data_tools.external_files.file_trees import FileTree

NOTE: Final = b"trilogue"
"""The Parquet metadata key that holds the manifest or the seq ranges. The value is base64, since some readers require text."""
MARKER: Final = "partition=*"
"""The folders that show whose export a directory holds (``file_owners``)."""
NO_LOCKS = (errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
"""The errno values of a file system that does not support locks."""


class ExportTarget(FileTree):
    """The destination of one export. All methods block, and raise `OSError` if the destination is unusable."""

    @contextlib.contextmanager
    def lock(self) -> Iterator[bool]:
        """Lock the destination, and yield whether it supports locks. Raises `DirectoryInUse` while another export writes."""
        lock = None
        if self.is_local:
            create_folder(self.root)
            make_private(*(one for one in Path(self.root).iterdir() if one.match(MARKER) or is_ours(one.name)))
            try:
                lock = lock_directory(self.root)
            except DirectoryInUse:
                raise DirectoryInUse(f"another export writes to {self.name} now: wait for it to finish") from None
            except OSError as error:
                if error.errno not in NO_LOCKS:
                    raise
        try:
            yield lock is not None
        finally:
            if lock is not None:
                lock.release()

    def read(self, path: str) -> bytes | None:
        """Return the content of a metadata file, or None if it is missing. Raises `pyarrow.ArrowInvalid` if it is invalid."""
        try:
            with self.open_input(path) as stream:
                encoded = (pq.read_metadata(stream).metadata or {}).get(NOTE)
        except FileNotFoundError:
            return None
        if encoded is None:
            raise pa.ArrowInvalid(f"{path} has no export metadata")
        try:
            return b64decode(encoded)
        except ValueError as error:
            raise pa.ArrowInvalid(f"{path} is damaged: {error}") from None

    def write(self, path: str, data: bytes) -> None:
        """Write `data` as a metadata file (a Parquet file without rows), replacing any file at `path`."""
        with self.writing(path) as stream, pq.ParquetWriter(stream, FILE_SCHEMA) as note:
            note.add_key_value_metadata({NOTE: b64encode(data)})

    def has_folder(self, name: str) -> bool:
        if not self.is_local:
            return (name, True) in self._list("")
        return bool(self.system.get_file_info(self._at(name)).type == fs.FileType.Directory)

    def files(self) -> set[str]:
        """Return the paths of all export files, complete or not, and of any other Parquet files that would be read as data."""
        root = self._list("")
        folders = [name for name, is_folder in root if is_folder and name.startswith("partition=")]
        inside = [one for folder in folders for one in self._list(folder, recursive=True)]
        return {name for name, is_folder in root + inside if not is_folder and (is_ours(name) or is_read(name))}

    def remove(self, path: str) -> None:
        """Remove the file, but only if its name shows that an export wrote it."""
        if is_ours(path):
            self.delete(path)
