"""Reads an export's manifest and seq ranges in any released format, and migrates an export before it is resumed.

Formats 4 and 5 only add files to format 3. Releases up to 0.8.0 could skip the first seqs of each session, and noted that as
`after`. Such an export counts as unfinished.

``actors.migrations.export`` handles the earlier formats, and is imported only when one of them is found.
"""

import json
from dataclasses import asdict, replace
from typing import Any, Final, NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.cluster.terminal import Progress
from trilogue.data_tools.export.manifest import MANIFEST, RANGES, DataFile, ExportManifest, is_ours, messages_in
from trilogue.data_tools.export.target import FILE_SCHEMA, ExportTarget, file_rows, parquet_writer

EARLIER_FOLDER: Final = "_trilogue"
"""Only exports of an earlier format have this folder."""
_MIGRATED_FORMAT: Final = 3
DAMAGED: Final = (OSError, pa.lib.ArrowException, UnicodeDecodeError)
"""The errors that reading a damaged file may raise."""


class _StoredManifest(NamedTuple):
    manifest: ExportManifest
    format: int  # the export's format version on disk


def read_manifest(target: ExportTarget) -> ExportManifest | None:
    """Return the manifest of an export, or None if there is none. Changes nothing. Raises `NewerFormat` or `UsageError`."""
    stored = _stored_manifest(target)
    return stored.manifest if stored is not None else None


def read_ranges(target: ExportTarget, file: DataFile) -> pa.Table:
    """Read the seq ranges that a data file covers. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` for damage."""
    data = _ranges_bytes(target, file)
    if data is None:
        raise FileNotFoundError(f"{file.ranges}, which lists its seq ranges, is gone")
    try:
        ranges = pa.ipc.open_file(data).read_all()
        ranges.validate(full=True)
    except pa.lib.ArrowException as error:
        raise pa.ArrowInvalid(str(error)) from None
    if not ranges.schema.equals(RANGES) or any(column.null_count for column in ranges.columns):
        raise pa.ArrowInvalid("it has no valid table of seq ranges")
    if (messages := messages_in(ranges)) != file.rows:
        raise pa.ArrowInvalid(f"its seq ranges cover {counted(messages, 'message')}, but the manifest lists {file.rows}")
    return ranges


def write_ranges(target: ExportTarget, path: str, ranges: pa.Table) -> None:
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_file(buffer, ranges.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as file:
        file.write_table(ranges, max_chunksize=64 * 1024)
    target.write(path, buffer.getvalue().to_pybytes())


def _ranges_bytes(target: ExportTarget, file: DataFile) -> bytes | None:
    """Return the seq ranges that a data file covers, as the bytes of an Arrow file, or None if they are missing."""
    if not file.ranges.startswith(f"{EARLIER_FOLDER}/"):
        return target.read(file.ranges)
    from trilogue.actors.migrations import export as earlier

    return earlier.read_file(target, file.ranges)


def migrate(target: ExportTarget, progress: Progress) -> None:
    """Migrate the export to the current format, if it has an earlier one. The caller holds `ExportTarget.lock`."""

    def fields_and_format() -> tuple[dict[str, Any], int] | None:
        stored = _stored_manifest(target)
        return (asdict(stored.manifest), stored.format) if stored is not None else None

    if target.has_folder(EARLIER_FOLDER) or (
        (stored := _stored_manifest(target)) is not None and stored.format < _MIGRATED_FORMAT
    ):
        from trilogue.actors.migrations import export as earlier

        migration = earlier.Migration(target, MANIFEST, _MIGRATED_FORMAT, FILE_SCHEMA, file_rows, parquet_writer, progress)
        earlier.migrate(migration, fields_and_format)


def _stored_manifest(target: ExportTarget) -> _StoredManifest | None:
    """Return the manifest that is in effect and the export's format version on disk. Return None if there is no manifest."""
    try:
        data = target.read(MANIFEST)
    except pa.ArrowInvalid as error:
        raise UsageError(f"{target.name} has a {MANIFEST} that is no manifest: {error}; name another directory") from None
    stored = None
    if data is not None:
        stored = _StoredManifest(_manifest_of(data, target, MANIFEST), json.loads(data)["trilogue_export"])
    if not target.has_folder(EARLIER_FOLDER):
        return stored
    from trilogue.actors.migrations import export as earlier

    if (data := earlier.read_file(target, earlier.JSON_MANIFEST)) is None:
        return stored
    manifest = _manifest_of(data, target, earlier.JSON_MANIFEST)
    if foreign := [file.path for file in manifest.files if not is_ours(file.path)]:
        text = f"{earlier.JSON_MANIFEST} in {target.name} names {foreign[0]!r}, which is not a data file of an export"
        raise UsageError(f"{text}; name another directory")
    if stored is None or earlier.json_manifest_is_valid(target, _paths(manifest), _paths(stored.manifest)):
        return _StoredManifest(manifest, earlier.JSON_LAYOUT)
    return stored


def _manifest_of(data: bytes, target: ExportTarget, path: str) -> ExportManifest:
    manifest = ExportManifest.of_json(data, target.name, path)
    return replace(manifest, is_unfinished=True) if json.loads(data).get("after") else manifest


def _paths(manifest: ExportManifest) -> set[str]:
    return {file.path for file in manifest.files}
