"""Opens the input of an import, recognizes its format by its content, and yields its records. The input is never changed."""

import codecs
import io
import os
import re
from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa
from pyarrow import fs

from trilogue.actors.protocol.errors import UsageError
from trilogue.data_tools.export.formats import read_manifest, read_ranges
from trilogue.data_tools.export.manifest import ExportManifest, deletions_in, is_read
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.external_files.object_stores import file_system_at
from trilogue.data_tools.external_files.urls import has_unescaped_secret
from trilogue.data_tools.importing.arrow_records import PARQUET, arrow_records, typed_format
from trilogue.data_tools.importing.columns import Columns
from trilogue.data_tools.importing.compressed import SIGNATURE_BYTES, decompressed, is_compressed, naming_damage, with_signature
from trilogue.data_tools.importing.csv_records import csv_records
from trilogue.data_tools.importing.dialects import DIALECTS
from trilogue.data_tools.importing.findings import InputFindings, Unreadable
from trilogue.data_tools.importing.folders import parts_in
from trilogue.data_tools.importing.json_records import START, json_records
from trilogue.data_tools.importing.reading import Blocks, FileRecords, Reading, Text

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
