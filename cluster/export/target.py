"""Where an export goes: a directory, or a place in an object store (`s3://…`, `gs://…`), by `pyarrow.fs`.

A file has its name only when it is whole. Rules:

1. On a local disk a file is written without a name, synced, and then gets its name: so other programs see whole files only, and
   a process that is killed leaves nothing. Where that is not possible (object stores, some network file systems), the file is
   written as `_writing-…`, and then moved.
2. Only files with a name that an export gives are ever removed (`manifest.is_ours`).
3. An export locks the directory while it writes, if the file system has locks. The lock ends with the process.
"""

from __future__ import annotations

import contextlib
import errno
import os
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from typing import Any, Final

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from trilogue.actors.locks import lock_directory
from trilogue.actors.protocol.errors import DirectoryInUse, UsageError
from trilogue.client.tables import SCHEMA
from trilogue.cluster.export.manifest import UNFINISHED, is_ours, is_read
from trilogue.cluster.files import sync

NOTE: Final = b"trilogue"
"""The key in a note's metadata (``manifest``) for its content, in base64: some readers accept only text there."""
NO_LOCKS = (errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
"""The errors of a file system without locks."""


class Target:
    """The place of one export. All methods block, and raise `OSError` when the place cannot be used."""

    def __init__(self, system: Any, root: str, name: str) -> None:
        self.system, self.root, self.name = system, root.rstrip("/"), name
        self.is_local = isinstance(system, fs.LocalFileSystem)

    @classmethod
    def open(cls, where: str) -> Target:
        """The place at `where`: a directory, which need not exist yet, or a URL. Raises `UsageError`."""
        if not where:
            raise UsageError("an export needs a directory or a URL to go to: give --to DIR")
        if "://" not in where:
            system, root = fs.LocalFileSystem(), os.path.abspath(where)
        else:
            try:
                system, root = fs.FileSystem.from_uri(where)
            except (pa.lib.ArrowException, UnicodeError) as error:
                raise UsageError(f"{where!a} is no place that can be written to: {error}") from None
        try:
            root.encode()
        except UnicodeError:
            raise UsageError(f"{where!a} is no place that can be written to: its name is not UTF-8") from None
        if not root.strip("/"):
            raise UsageError(f"{where} names no directory, and no bucket: give --to DIR")
        return cls(system, root, where)

    @contextlib.contextmanager
    def lock(self) -> Iterator[bool]:
        """Lock the place for this export; gives whether it has locks. Raises `DirectoryInUse` while another export writes."""
        lock = None
        if self.is_local:
            self.system.create_dir(self.root, recursive=True)
            try:
                lock = lock_directory(self.root)
            except DirectoryInUse:
                raise DirectoryInUse(f"another export writes to {self.name} now: wait for its end") from None
            except OSError as error:
                if error.errno not in NO_LOCKS:
                    raise
        try:
            yield lock is not None
        finally:
            if lock is not None:
                lock.release()

    def read(self, path: str) -> bytes | None:
        """The content of a note; None if there is none. Raises `pyarrow.ArrowInvalid` if the file is no note."""
        try:
            with self.open_input(path) as stream:
                says = (pq.read_metadata(stream).metadata or {}).get(NOTE)
        except FileNotFoundError:
            return None
        if says is None:
            raise pa.ArrowInvalid(f"{path} says nothing of an export")
        try:
            return b64decode(says)
        except ValueError as error:
            raise pa.ArrowInvalid(f"{path} is damaged: {error}") from None

    def open_input(self, path: str) -> Any:
        """Open a file for reading at any position. Raises `FileNotFoundError`."""
        try:
            return self.system.open_input_file(self._at(path))
        except OSError:
            # S3 reports a missing object as "access denied" to credentials that may not list the whole bucket.
            if not self.is_local and not self.has_file(path):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self._at(path)) from None
            raise

    def write(self, path: str, data: bytes) -> None:
        """Write a note; one of the same name is replaced."""
        with self.writing(path) as stream, pq.ParquetWriter(stream, SCHEMA) as note:
            note.add_key_value_metadata({NOTE: b64encode(data)})

    @contextlib.contextmanager
    def writing(self, path: str, verify: Callable[[Any], None] | None = None) -> Iterator[Any]:
        """A stream to a new file, which gets its name when the block ends.

        `verify` is given the finished file to read before that. If it or the block raises, the new file is discarded.
        """

        def check(written: str) -> None:
            if verify is not None:
                with self.system.open_input_file(written) as file:
                    verify(file)

        folder, _, name = path.rpartition("/")
        meanwhile = f"{folder}/{UNFINISHED}{name}"
        self._create_folder(folder)
        descriptor = _nameless_file(self._at(folder)) if self.is_local else None
        if descriptor is not None:
            try:
                with self.system.open_output_stream(f"/proc/self/fd/{descriptor}") as stream:
                    yield stream
                os.fsync(descriptor)
                check(f"/proc/self/fd/{descriptor}")
                _name(descriptor, self._at(meanwhile), self._at(path))
            finally:
                os.close(descriptor)
        else:
            try:
                with self.system.open_output_stream(self._at(meanwhile)) as stream:
                    yield stream
                check(self._at(meanwhile))
            except BaseException:
                with contextlib.suppress(OSError):
                    self.system.delete_file(self._at(meanwhile))
                raise
            if self.is_local:
                sync(self._at(meanwhile))
            self.system.move(self._at(meanwhile), self._at(path))
        if self.is_local:
            sync(self._at(folder))

    def has_folder(self, name: str) -> bool:
        """Whether the export has a folder of this name."""
        if not self.is_local:
            return (name, True) in self._list("")
        return bool(self.system.get_file_info(self._at(name)).type == fs.FileType.Directory)

    def has_file(self, path: str) -> bool:
        """Return whether the file exists. Needs only the right to list the export."""
        return (path, False) in self._list(path.rpartition("/")[0])

    def _create_folder(self, folder: str) -> None:
        try:
            self.system.create_dir(self._at(folder), recursive=True)
        except OSError:
            # An object store needs no folders. Creating one accesses the bucket and every parent, which credentials for one
            # prefix may not do. Any real problem fails the write that follows.
            if self.is_local:
                raise

    def files(self) -> set[str]:
        """The names of all files that exports have written here, whole or not, and of others that readers would read, too."""
        root = self._list("")
        folders = [name for name, is_folder in root if is_folder and name.startswith("partition=")]
        inside = [one for folder in folders for one in self._list(folder, recursive=True)]
        return {name for name, is_folder in root + inside if not is_folder and (is_ours(name) or is_read(name))}

    def _list(self, folder: str, *, recursive: bool = False) -> list[tuple[str, bool]]:
        """What is in the folder: (name, whether it is a folder)."""
        at = self._at(folder) if folder else self.root
        found = self.system.get_file_info(fs.FileSelector(at, allow_not_found=True, recursive=recursive))
        return [(info.path.removeprefix(self.root).lstrip("/"), info.type == fs.FileType.Directory) for info in found]

    def remove(self, path: str) -> None:
        """Remove the file if an export has written it."""
        if is_ours(path):
            with contextlib.suppress(FileNotFoundError):
                self.system.delete_file(self._at(path))

    def _at(self, path: str) -> str:
        return f"{self.root}/{path}"


def _nameless_file(folder: str) -> int | None:
    """A new file without a name, which is gone when it is closed so; None if the file system has no such files."""
    if not hasattr(os, "O_TMPFILE"):
        return None
    try:
        return os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o666)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT, errno.EINVAL):
            return None
        raise


def _name(descriptor: int, meanwhile: str, path: str) -> None:
    """Give a file without a name its name; another file of that name is replaced."""

    def link(name: str) -> None:  # Python follows the link in /proc only if it gets `src_dir_fd`, which is not used
        os.link(f"/proc/self/fd/{descriptor}", name, src_dir_fd=descriptor, follow_symlinks=True)

    try:
        link(path)
    except FileExistsError:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(meanwhile)
        link(meanwhile)
        os.rename(meanwhile, path)
