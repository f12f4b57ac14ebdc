"""Storage backends for test logs: files, memory and a real Redis server. A test that uses one runs on all three.

A `Place` outlives its journal. On every backend, tests read and modify its bytes as "files", under the names that they would
have in a directory.
"""

import contextlib
import itertools
import json
from pathlib import Path
from typing import Any, Protocol

from redis_process import RedisServer
from trilogue.actors.config import Credentials
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.media.redis import RedisMedium, Witness, store_key, write_witness
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.medium import Medium
from trilogue.testing.memory_medium import MemoryDisk, MemoryMedium

Files = dict[str, bytes]
IDENTITY = "store.json"
CLUSTER = "cluster-a"
KINDS = ("files", "memory", "redis")
_numbers = itertools.count(1)


def segment_name(number: int) -> str:
    """The name of a segment in `Files`."""
    return f"journal-{number:08d}.trl"


def number_of(name: str) -> int:
    """Return the segment number in this file name, or 0 if the file is not a segment."""
    return int(name[8:16]) if name.endswith(".trl") else 0


class Place(Protocol):
    """The storage of one log."""

    directory: Path
    step: int
    """The stride for tests that try each byte: 1 in memory, and larger on backends where opening a journal is slow."""

    def medium(self, segment_bytes: int) -> Medium:
        """Return a new handle to the log, like the one another process would open."""
        ...

    def snapshot(self) -> Files:
        """Return all bytes of the log, including its identity and summaries."""
        ...

    def restore(self, files: Files) -> None:
        """Replace the log's bytes with `files`."""
        ...


class FilesPlace:
    """A log in a directory."""

    step = 7

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def medium(self, segment_bytes: int) -> Medium:
        return FilesMedium(self.directory, segment_bytes)

    def snapshot(self) -> Files:
        return {path.name: path.read_bytes() for path in self.directory.iterdir() if path.is_file()}

    def restore(self, files: Files) -> None:
        for path in self.directory.iterdir():
            if path.name not in files:
                path.unlink()
        for name, data in files.items():
            (self.directory / name).write_bytes(data)


class _WithSummaries:
    """Keeps summaries in the store's directory, regardless of the log's storage backend."""

    directory: Path

    def _summaries(self) -> Files:
        return {path.name: path.read_bytes() for path in self.directory.glob("*.sum")}

    def _restore_summaries(self, files: Files) -> None:
        for path in self.directory.glob("*.sum"):
            path.unlink()
        for name, data in files.items():
            if name.endswith(".sum"):
                (self.directory / name).write_bytes(data)


class MemoryPlace(_WithSummaries):
    """A log on an in-memory disk."""

    step = 1

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.disk = MemoryDisk()

    def medium(self, segment_bytes: int) -> Medium:
        return MemoryMedium(self.disk, self.directory, segment_bytes)

    def snapshot(self) -> Files:
        files = {segment_name(number): bytes(data) for number, data in self.disk.segments.items()} | self._summaries()
        return files | ({IDENTITY: self.disk.identity} if self.disk.identity is not None else {})

    def restore(self, files: Files) -> None:
        self.disk.segments = {number: bytearray(data) for name, data in files.items() if (number := number_of(name))}
        self.disk.identity = files.get(IDENTITY)
        self._restore_summaries(files)


class RedisPlace(_WithSummaries):
    """A log on a shared Redis server. Redis strings are not preallocated, so snapshots pad them like files."""

    step = 31

    def __init__(self, directory: Path, server: RedisServer) -> None:
        self.directory = directory
        self.name = f"store-{next(_numbers)}"
        self._server = server
        self._client: Any = server.admin()
        self._key = store_key(CLUSTER, self.name)
        self._segment_bytes = 0
        self._prefix = ""  # The prefix of the segments' keys.

    def medium(self, segment_bytes: int) -> Medium:
        self._segment_bytes = segment_bytes
        place = parse_redis_url(f"redis://{self._server.address}/0")
        medium = RedisMedium(place, Credentials(), self.directory, CLUSTER, self.name, owner=f"owner-{next(_numbers)}")
        medium.segment_bytes = segment_bytes
        return medium

    def _keys(self) -> dict[int, str]:
        keys = (key.decode() for key in self._client.keys(f"{self._key}:*"))
        return {int(key.rpartition(":")[2]): key for key in keys}

    def snapshot(self) -> Files:
        segments = {number: self._client.get(key) for number, key in self._keys().items()}
        files = {segment_name(number): data for number, data in segments.items()}
        if files:
            last = segment_name(max(segments))
            files[last] = files[last].ljust(self._segment_bytes, b"\0")
        identity = self._client.hget(self._key, "identity")
        return files | self._summaries() | ({IDENTITY: identity} if identity is not None else {})

    def restore(self, files: Files) -> None:
        for key in self._keys().values():
            self._prefix = key.rpartition(":")[0]
            self._client.delete(key)
        segments = {number: data for name, data in files.items() if (number := number_of(name))}
        for number, data in segments.items():
            self._client.set(f"{self._prefix}:{number}", data)
        self._client.hset(self._key, "segments", max(segments, default=0))
        self._restore_summaries(files)
        self._client.hdel(self._key, "identity")
        if IDENTITY in files:
            self._client.hset(self._key, "identity", files[IDENTITY])
            self._vouch(files[IDENTITY])

    def _vouch(self, identity: bytes) -> None:
        """Make the store believe that its server has lost no data."""
        owner, changes = self._client.hmget(self._key, "owner", "changes")
        with contextlib.suppress(ValueError, KeyError, TypeError):
            said = json.loads(identity)
            witness = Witness(said["store"], said["incarnation"], (owner.decode(),), int(changes))
            write_witness(self.directory, witness, durably=False)

    def close(self) -> None:
        self._client.close()
