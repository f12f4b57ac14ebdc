"""Opens the input of an import, recognizes its format by its content, and yields its records. The input is never changed.

A folder is read as Spark, Hive, Ray Data, DuckDB and pyarrow write it. A compressed file may have several streams, and all of
its bytes must belong to one, or be padding.
"""

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import pyarrow as pa
from pyarrow import fs

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import KIB
from trilogue.data_tools.export.formats import read_manifest, read_ranges
from trilogue.data_tools.export.manifest import ExportManifest, deletions_in, is_read
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.external_files.file_trees import file_system_at
from trilogue.data_tools.external_files.urls import has_unescaped_secret
from trilogue.data_tools.importing.arrow_records import PARQUET, arrow_records, typed_format
from trilogue.data_tools.importing.columns import Columns
from trilogue.data_tools.importing.csv_records import DIALECTS, csv_records
from trilogue.data_tools.importing.findings import InputFindings, Unreadable, short
from trilogue.data_tools.importing.json_records import START, json_records
from trilogue.data_tools.importing.reading import Blocks, FileRecords, Reading, Text

SIGNATURE_BYTES: Final = 64
PIECE_BYTES: Final = 128 * KIB
_SKIPPABLE_FRAME: Final = rb"[\x50-\x5f]\x2a\x4d\x18"  # Both zstd and LZ4 may begin with it.
_FORMATS: Final[dict[bytes, Callable[[Any], Any]]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9](1AY&SY|\x17rE8P)": lambda file: _PieceFile(_streams(file, bz2.BZ2Decompressor)),
    rb"\xfd7zXZ": lambda file: _PieceFile(_streams(file, partial(lzma.LZMADecompressor, lzma.FORMAT_XZ))),
    rb"\x28\xb5\x2f\xfd": lambda file: pa.CompressedInputStream(file, "zstd"),
    rb"\x04\x22\x4d\x18": lambda file: pa.CompressedInputStream(file, "lz4"),
}
"""By the signature that each format prescribes, because a pipe has no name."""


class _PieceFile(io.RawIOBase):
    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = filter(None, pieces)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        piece = self._rest or memoryview(next(self._pieces, b""))
        count = min(len(buffer), len(piece))
        buffer[:count], self._rest = piece[:count], piece[count:]
        return count


def is_compressed(start: bytes) -> bool:
    return any(re.match(signature, start) for signature in (_SKIPPABLE_FRAME, *_FORMATS))


def decompressed(file: io.BufferedReader[Any]) -> io.BufferedReader[Any]:
    """Return the content of a compressed file. Both are as `with_signature` returns them. Use it within `naming_damage`."""
    while re.match(_SKIPPABLE_FRAME, file.peek()):
        left_bytes = int.from_bytes(_exactly(file, 8)[4:], "little")
        while left_bytes:
            left_bytes -= len(_exactly(file, min(left_bytes, PIECE_BYTES)))
        file = with_signature(file)
    for signature, decompress in _FORMATS.items():
        if re.match(signature, file.peek()):
            return with_signature(io.BufferedReader(decompress(file)))
    raise EOFError("no frame follows the skippable one")


@contextmanager
def naming_damage(where: str) -> Iterator[None]:
    """Turn the errors of a decompressor into `Unreadable`."""
    try:
        yield
    except (EOFError, OSError, zlib.error, lzma.LZMAError, pa.ArrowException) as error:
        if getattr(error, "errno", None):
            raise
        raise Unreadable(where, f"its compressed data is incomplete or damaged ({error})") from None


def with_signature(file: io.BufferedReader[Any]) -> io.BufferedReader[Any]:
    """Return the file such that `peek` shows its signature. That reads only once, and so may get a single byte of a pipe."""
    if len(file.peek()) >= SIGNATURE_BYTES:
        return file
    return io.BufferedReader(_PieceFile(chain([file.read(SIGNATURE_BYTES)], iter(file.read1, b""))))


def _exactly(file: io.BufferedReader[Any], size_bytes: int) -> bytes:
    if len(data := file.read(size_bytes)) < size_bytes:
        raise EOFError("it ends within a frame")
    return data


def _streams(file: io.BufferedReader[Any], new_decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """`bz2.open` and `lzma.open` take padding, and damage at the start of a later stream, for the end of the file."""
    data = b""
    while data or (data := file.read1()):
        if data := data.lstrip(b"\0"):
            decompressor = new_decompressor()
            yield decompressor.decompress(data, PIECE_BYTES)
            while not decompressor.eof:
                data = (file.read1() or _exactly(file, 1)) if decompressor.needs_input else b""
                yield decompressor.decompress(data, PIECE_BYTES)
            data = decompressor.unused_data


_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
_TABLE_METADATA: Final = re.compile(r"(^|/)(_delta_log/|\.hoodie/|metadata/[^/]*\.metadata\.json$)")
_BOOKKEEPING: Final = re.compile(r"(^|/)(_SUCCESS|_(common_)?metadata|_(started|committed)_[0-9]+|\..*\.crc)$|_\$folder\$$")


class FolderFile(NamedTuple):
    """A data file. `partition` has the columns that folders named `COLUMN=VALUE` give to its rows."""

    path: str
    partition: dict[str, str | None]


def parts_in(system: Any, root: str, findings: InputFindings) -> list[FolderFile]:
    """Return the data files below `root`, sorted by name, with `part-2` before `part-10`. Raises `Unreadable` or `OSError`."""
    parts = []
    for info in _entries(system, root):
        path = info.path.removeprefix(root).lstrip("/")
        *folders, _ = names = path.split("/")
        if info.type == fs.FileType.Directory or _BOOKKEEPING.search(path):
            continue
        if _TABLE_METADATA.search(path):
            cause = "this is a Delta, Hudi or Iceberg table, whose files include deleted rows: write its rows to a new folder"
            raise Unreadable(path, cause)
        if "_temporary" in folders:
            raise Unreadable(path, "the job that writes this folder has not finished: wait for it, or remove _temporary")
        if any(name.startswith(".") or (name.startswith("_") and "=" not in name) for name in names):
            findings.note(f"the hidden file {short(path)} is not imported")
        elif info.type != fs.FileType.File:
            raise Unreadable(path, "it is a link without a target, or no regular file: restore or remove it")
        else:
            pairs = (folder.split("=", 1) for folder in folders if "=" in folder)
            parts.append(FolderFile(path, {unquote(name): None if value == _NULL else unquote(value) for name, value in pairs}))
    return sorted(parts, key=lambda part: (_numbers_by_value(part.path), part.path))


def _entries(system: Any, root: str) -> list[fs.FileInfo]:
    if not isinstance(system, fs.LocalFileSystem):
        return [*system.get_file_info(fs.FileSelector(root, recursive=True))]
    # pyarrow's listing omits a link whose target is missing.
    found = system.get_file_info([entry.path for entry in os.scandir(root)])
    return [one for info in found for one in (_entries(system, info.path) if info.type == fs.FileType.Directory else [info])]


def _numbers_by_value(path: str) -> list[str | int]:
    return [int(text) if index % 2 else text for index, text in enumerate(re.split("([0-9]+)", path))]


_UNSUPPORTED: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet: unpack it, or save it as CSV",
    b"\xd0\xcf\x11\xe0": "a spreadsheet: save it as CSV",
    b"Obj\x01": "an Avro file: convert it to Parquet",
    b"SQLite format 3": "a database: write its messages to CSV or JSON",
    b"FEA1\0": "a Feather file of version 1: write it as version 2",
}
_JSON_NAME: Final = re.compile(r"\.(jsonl?|ndjson)(\.(gz|bz2|xz|zst|lz4))?$", re.IGNORECASE)


class InputSource:
    """An export, a folder or a file, on a disk or at a URL. "-" is standard input."""

    def __init__(
        self, where: str, encoding: str | None, dialect: str | None, columns: Columns, findings: InputFindings
    ) -> None:
        if not where:
            raise UsageError("the path is empty: name an export or a file")
        if dialect not in (None, *DIALECTS):
            raise UsageError(f"there is no dialect {dialect!r}: the dialects are {', '.join(DIALECTS)}")
        try:
            self._encoding = codecs.lookup(encoding or "utf-8").name
            io.TextIOWrapper(io.BytesIO(), self._encoding)  # This refuses codecs that are not for text.
        except LookupError:
            raise UsageError(f"there is no text encoding {encoding!r}: name one such as utf-8 or cp1252") from None
        self._where = where
        self._dialect = dialect
        self._columns = columns
        self._findings = findings
        self._reading: Reading | None = None
        self._file_count = 1
        self._files_begun = 0
        self.export: tuple[ExportTarget, ExportManifest] | None = None

    @property
    def is_export(self) -> bool:
        """True once `files` has found an export's manifest."""
        return self.export is not None

    @property
    def fraction(self) -> float:
        """How much of the input is read, from 0 to 1."""
        return 0 if self._reading is None else (self._files_begun - 1 + self._reading.fraction()) / self._file_count

    def find_export(self) -> tuple[ExportTarget, ExportManifest] | None:
        """Return the input if it is an export. Raises `UsageError`, `NewerFormat` or `OSError`."""
        if "://" not in self._where and not os.path.isdir(self._where):
            return None
        target = _target(self._where)
        manifest = read_manifest(target) if _kind_of(target) != fs.FileType.File else None
        return None if manifest is None else (target, manifest)

    def files(self) -> Iterator[FileRecords]:
        """Yield the files. The caller must finish each one before the next. Raises `Unreadable`, `UsageError` or `OSError`."""
        where = self._where
        if "://" not in where and not os.path.isdir(where):
            with open(0 if where == "-" else where, "rb", closefd=where != "-") as file:
                yield from self._file(file, self._begin(where, is_alone=True))
            return
        target = _target(where)
        if _kind_of(target) == fs.FileType.File:
            with io.BufferedReader(target.system.open_input_file(target.root)) as file:
                yield from self._file(file, self._begin(target.root, is_alone=True))
        elif (manifest := read_manifest(target)) is not None:
            self.export = target, manifest
            yield from self._export_files(target, manifest)
        else:
            yield from self._folder_files(target)

    def deletions(self) -> Iterator[tuple[str, int]]:
        """Yield (session, last deleted seq) for the deletions that have removed rows from the export. Call `files` first."""
        if self.export is None:
            return
        target, manifest = self.export
        for entry in manifest.files:
            try:
                yield from deletions_in(read_ranges(target, entry)).items()
            except OSError, pa.ArrowInvalid:
                self._findings.note("some of the export's metadata is unreadable, so its deleted sessions are not all known")

    def _begin(self, name: str, *, is_alone: bool, partition: dict[str, str | None] | None = None) -> Reading:
        self._files_begun += 1
        outer = partition | self._columns.named_in(partition) if partition else {}
        self._reading = Reading(self._columns, self._findings, name, is_alone, outer)
        return self._reading

    def _export_files(self, target: ExportTarget, manifest: ExportManifest) -> Iterator[FileRecords]:
        for path in sorted(filter(is_read, target.files() - manifest.names)):
            self._findings.note(f"{path} is not imported, because the export's manifest does not list it")
        self._file_count = len(manifest.files)
        for entry in manifest.files:
            try:
                file = target.open_input(entry.path)
            except FileNotFoundError:
                raise Unreadable(entry.path, "this file of the export is missing: export into a new directory") from None
            with file:
                reading = self._begin(entry.path, is_alone=False)
                yield FileRecords(reading.at("row"), arrow_records(file, PARQUET, reading, expected_rows=entry.rows))

    def _folder_files(self, target: ExportTarget) -> Iterator[FileRecords]:
        parts = target.request(lambda: parts_in(target.system, target.root, self._findings))
        if not parts:
            raise UsageError(f"{target.name} has no manifest and no data files: name an export, a folder of parts or a file")
        self._file_count = len(parts)
        for path, partition in parts:
            with io.BufferedReader(target.open_input(path)) as file:
                yield from self._file(file, self._begin(path, is_alone=False, partition=partition))

    def _file(self, file: io.BufferedReader[Any], reading: Reading) -> Iterator[FileRecords]:
        """Yield the file's records, or nothing for an empty file of a folder."""
        if file.seekable():
            at = file.tell()
            size_bytes = max(file.seek(0, os.SEEK_END), 1)
            file.seek(at)
            reading.fraction = lambda: 1 if file.closed else file.tell() / size_bytes
        whole = with_signature(file)
        if not is_compressed(whole.peek()):
            yield from self._content(whole, reading, is_seekable=whole.seekable())
            return
        with naming_damage(reading.at()):
            for found in self._content(decompressed(whole), reading, is_seekable=False):
                yield found._replace(blocks=_checked(found.blocks, reading))

    def _content(self, file: io.BufferedReader[Any], reading: Reading, *, is_seekable: bool) -> Iterator[FileRecords]:
        start = file.peek()[:SIGNATURE_BYTES]
        for magic, what in _UNSUPPORTED.items():
            if start.startswith(magic):
                raise Unreadable(reading.at(), f"it is {what}")
        if (kind := typed_format(start)) is not None:
            yield FileRecords(reading.at("row"), arrow_records(file, kind, reading, is_seekable=is_seekable))
            return
        with io.TextIOWrapper(file, self._encoding, newline="") as decoded:
            if not (text := Text(decoded, reading)).start:
                if reading.is_alone:
                    raise Unreadable(reading.at(), "it is empty")
            elif _JSON_NAME.search(reading.name) or START.match(text.start):
                yield json_records(text, reading)
            else:
                yield FileRecords(reading.at("line"), csv_records(text.lines(), reading, self._dialect), is_typed=False)


def _checked(blocks: Blocks, reading: Reading) -> Blocks:
    with naming_damage(reading.at()):
        yield from blocks


def _target(where: str) -> ExportTarget:
    if "://" not in where:
        return ExportTarget.open(where)
    if has_unescaped_secret(where):
        raise UsageError(f"the secret in {where} has a /, ? or #: write these as %2F, %3F and %23")
    try:
        system, root = file_system_at(where)
    except (pa.ArrowException, ValueError, ImportError) as error:
        raise UsageError(f"{where} cannot be read ({error}): name a path, or a URL such as s3://bucket/folder") from None
    return ExportTarget(system, root, where)


def _kind_of(target: ExportTarget) -> fs.FileType:
    if target.is_local:
        return target.system.get_file_info(target.root).type
    try:
        return target.request(lambda: target.system.get_file_info(target.root)).type
    except OSError:  # Credentials that are limited to a folder's files may not look at the folder itself.
        return fs.FileType.Directory
