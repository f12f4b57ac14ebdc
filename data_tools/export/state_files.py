"""The stored form of an export's states.

Each handled session has a `StateEntry` in the *index*. If it has a commit, it also has a `StateRecord` in the *data*. Both are
streams of msgpack arrays, which are cut into compressed notes at any byte. Nothing in them depends on the number of partitions.
Later versions may append fields.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack
import pyarrow as pa
from pydantic import TypeAdapter

from trilogue.data_tools.export.target import ExportTarget

DIGEST_BYTES: Final = 16

BUSY: Final = "busy"
CROWDED: Final = "crowded"
PARTIAL: Final = "partial"
PAUSES: Final = {
    BUSY: "workers of the old system were still working on it during the export, so unpausing it may repeat finished calls",
    CROWDED: "it had too many waiting calls for an export, so unpausing it runs the later ones without their sends",
    PARTIAL: "its unfinished call has called actors that may not have moved with it",
}
"""Why a state does not continue automatically. The keys are stored."""


class StateEntry(NamedTuple):
    """What an import must know about a handled session before it stores anything."""

    group: str
    session: str
    version: int  # The number of its commit.
    cursor: int
    head: int = 0  # The session's last seq after its messages were exported.
    digest: bytes = b""  # Of its record, if it has one.
    due_us: int = 0  # When its next timer, retry or sleep is due.
    is_suspended: bool = False
    has_children: bool = False  # Whether its unfinished call has called actors.
    failures: list[tuple[str, bytes]] = []  # noqa: RUF012  # The `Shelf` and the packed `ListedFailure` of each.
    arrivals: list[tuple[int, int, int]] = []  # noqa: RUF012  # As in `Moved`.
    pause: str = ""  # A key of `PAUSES`.


class StateRecord(NamedTuple):
    """A commit, and the bodies of the internal sessions that belong to it."""

    group: str
    session: str
    commit: bytes  # Its sends are only those that the export's messages lack.
    logs: dict[str, list[bytes]] = {}  # noqa: RUF012  # By `LogKind`: the chunks that the commit lists, and the events.
    results: list[bytes] = []  # noqa: RUF012  # The archive, up to the commit's own results.
    awaited: list[bytes] = []  # noqa: RUF012
    notes: dict[str, list[bytes]] = {}  # noqa: RUF012  # This and `work` are by `Shelf`.
    work: dict[str, dict[int, bytes]] = {}  # noqa: RUF012  # The chunks by their seqs.
    values: list[tuple[bytes, list[tuple[int, int, str, int]]]] = []  # noqa: RUF012  # Each with its `ValueNote`s.


def digest_of(data: bytes) -> bytes:
    """Return the digest by which an import recognizes what it has placed before."""
    return blake2b(data, digest_size=DIGEST_BYTES).digest()


class StreamWriter:
    """Writes one stream. `new_path` names each file. All methods block."""

    def __init__(self, target: ExportTarget, new_path: Callable[[], str], file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._target = target
        self._new_path = new_path
        self._waiting = bytearray()
        self._paths: list[str] = []

    def add(self, packed: Iterable[bytes]) -> None:
        for one in packed:
            self._waiting += one
            while len(self._waiting) >= self._file_bytes:
                self._write()

    def close(self) -> tuple[str, ...]:
        if self._waiting:
            self._write()
        return (*self._paths,)

    def _write(self) -> None:
        self._paths.append(self._new_path())
        self._target.write(self._paths[-1], zlib.compress(self._waiting[: self._file_bytes], 1))
        del self._waiting[: self._file_bytes]


def read_part(target: ExportTarget, path: str) -> bytes:
    """Return one file's part of its stream. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if it is damaged."""
    if (data := target.read(path)) is None:
        raise FileNotFoundError(f"{path} is missing")
    try:
        return zlib.decompress(data)
    except zlib.error:
        raise pa.ArrowInvalid(f"{path} is damaged") from None


def read_stream[Item: (StateEntry, StateRecord)](
    target: ExportTarget, paths: Iterable[str], kind: type[Item]
) -> Iterator[list[Item]]:
    """Yield the items that end in each file. Raises the errors of `read_part`."""
    shape: TypeAdapter[Any] = TypeAdapter(kind)
    unpacker = msgpack.Unpacker(max_buffer_size=0, strict_map_key=False)
    for path in paths:
        unpacker.feed(read_part(target, path))
        try:
            items = [shape.validate_python(item[: len(kind._fields)]) for item in unpacker]
        except ValueError, TypeError, msgpack.UnpackException:
            raise pa.ArrowInvalid(f"{path} has no valid states") from None
        yield items
