"""The destination of an export, which is a directory or an object store prefix (``file_trees``), and the columns of its files.

An export has the columns of `Client.table`, and then `text`: the body as a string, or a call as JSON. It is null for any other
body. All files of an export have the same columns, because readers take the schema from any one of them.

Some programs, such as Polars, read every file in a directory as data, regardless of its name. So all metadata is stored in
*notes*: Parquet files with those columns and no rows, whose content is in the Parquet metadata.
"""

import contextlib
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgpack
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.private_files import create_folder, make_private
from trilogue.client.calls.call_column import calls_of
from trilogue.client.pages.columns import SCHEMA, with_headers_column
from trilogue.cluster.files import locked
from trilogue.data_tools.export.manifest import is_ours, is_read
from trilogue.data_tools.external_files.file_trees import FileTree

FILE_SCHEMA: Final = SCHEMA.append(pa.field("text", pa.string()))
_NAMES: Final = ["session", "sender", "sender_id"]
_NUMBERS: Final = ["seq", "n", "sent_at", "stored_at"]


def file_rows(messages: pa.Table) -> pa.Table:
    """Convert a table of messages, or the rows of a file of any release, to `FILE_SCHEMA`."""
    messages = with_headers_column(messages)
    texts = text_of(messages["body"])
    if texts.null_count:
        texts = pc.coalesce(texts, calls_of(messages))
    return pa.table([*(messages[name] for name in SCHEMA.names), texts], schema=FILE_SCHEMA)


def text_of(bodies: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return these bodies as strings, or as nulls if they are not UTF-8."""
    return pa.chunked_array([*map(_as_text, bodies.chunks)], pa.string())


def _as_text(bodies: pa.Array) -> pa.Array:
    try:
        return bodies.cast(pa.string())  # This validates the bytes without copying them.
    except pa.ArrowInvalid:
        return pa.array([*map(_decoded, bodies.to_pylist())], pa.string())


def _decoded(body: bytes | None) -> str | None:
    try:
        return body.decode() if body is not None else None
    except UnicodeDecodeError:
        return None


def parquet_writer(stream: Any) -> Any:
    """Return a Parquet writer that compresses with zstd, which every reader supports.

    At level 1, zstd makes chat text a third smaller than snappy does. Compression takes at most half of the write time. Names
    are dictionary-encoded; numbers and times are delta-encoded.
    """
    return pq.ParquetWriter(
        stream,
        FILE_SCHEMA,
        compression="zstd",
        compression_level=1,
        use_dictionary=_NAMES,
        column_encoding=dict.fromkeys(_NUMBERS, "DELTA_BINARY_PACKED"),
        write_statistics=[*_NAMES, *_NUMBERS],
        write_page_index=True,
        sorting_columns=[pq.SortingColumn(FILE_SCHEMA.get_field_index(name)) for name in ("session", "seq")],
    )


NOTE: Final = b"trilogue"
"""The Parquet metadata key that holds the manifest or the seq ranges. The value is base64, since some readers require text."""
MARKER: Final = "partition=*"
"""The folders that show whose export a directory holds (``file_owners``)."""


class ExportTarget(FileTree):
    """The destination of one export. All methods block, and raise `OSError` if the destination is unusable."""

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        """Lock the destination, and yield whether it has locks. Raises `DirectoryInUse` while another export writes."""
        if not self.is_local:
            return contextlib.nullcontext(False)
        create_folder(self.root)
        make_private(*(one for one in Path(self.root).iterdir() if one.match(MARKER) or is_ours(one.name)))
        return locked(Path(self.root), f"another export writes to {self.name} now")

    def read(self, path: str) -> bytes | None:
        """Return the content of a note, or None if it is missing. Raises `pyarrow.ArrowInvalid` if it is invalid."""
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
        with self.writing(path) as stream, pq.ParquetWriter(stream, FILE_SCHEMA) as note:
            note.add_key_value_metadata({NOTE: b64encode(data)})

    @contextlib.contextmanager
    def unpacked(self, path: str, what: str) -> Iterator[Any]:
        """Yield a note's compressed msgpack. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if the block refuses it."""
        if (data := self.read(path)) is None:
            raise FileNotFoundError("it is missing")
        try:
            yield msgpack.unpackb(zlib.decompress(data))
        except ValueError, zlib.error, msgpack.UnpackException, UsageError:
            raise pa.ArrowInvalid(f"it has no valid {what}") from None

    def write_packed(self, path: str, content: object) -> None:
        self.write(path, zlib.compress(msgpack.packb(content)))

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
        if is_ours(path):
            self.delete(path)
