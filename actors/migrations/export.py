"""Reads and migrates exports of earlier formats.

Format number 1 was used for two layouts:

- The *JSON layout* has a folder `_trilogue` with `manifest.json`, one Arrow file `….ranges` for each data file, the file
  `lock`, and unfinished files `….writing`. Its data files declare the column `body` as not null.
- The *Parquet layout* keeps its metadata in Parquet files. So do the later formats.

Neither layout has the column `headers`, and format 2 lacks the column `text`. Every field of their manifests also exists in the
current manifest. A migration follows these rules:

- The new manifest is written only after all other files are written and verified. `manifest.json` is removed once the new
  manifest has been read back. The rest of the folder `_trilogue` is removed last. An interrupted migration is run again, and
  then skips the data files that are finished.
- While both manifests exist, `manifest.json` takes precedence if it names more files. That happens only if an earlier release
  continued the export after the new manifest was written.
- Each data file is rewritten under the same name with the current columns. All files need the same columns, because readers
  take a dataset's schema from one of its files. Most take the first, and ignore further columns in the others, so the files are
  rewritten last to first. The copy replaces the original only after their rows have been compared.
- A missing or damaged file stays missing or damaged, and `verify --export` reports it.
"""

import contextlib
import fcntl
import json
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final, Protocol

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from trilogue.actors.migrations.steps import MigrationStep, steps_between
from trilogue.actors.protocol.errors import DirectoryInUse, TrilogueError, UsageError
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.private_files import private

logger = logging.getLogger(__name__)

FOLDER: Final = "_trilogue"
JSON_MANIFEST: Final = f"{FOLDER}/manifest.json"
LOCK: Final = f"{FOLDER}/lock"
JSON_LAYOUT: Final = 0
"""The format number that `STEPS` uses for exports with a JSON manifest. This number is never written to a manifest."""
NOTE_OVERHEAD_BYTES: Final = 8 * 1024

type Fields = dict[str, Any]


class Location(Protocol):
    """The directory or object store prefix of an export. Paths are relative to `root`."""

    system: Any
    root: str
    name: str
    is_local: bool

    def read(self, path: str) -> bytes | None:
        """Return the content of a metadata file (a Parquet file without rows), or None if the file does not exist."""

    def write(self, path: str, data: bytes) -> None:
        """Atomically write a metadata file (a Parquet file without rows)."""

    def writing(self, path: str, verify: Callable[[Any], None] | None = None) -> AbstractContextManager[Any]:
        """Write a file atomically. `verify` is called to check the file before it is renamed into place."""


@dataclass(frozen=True, slots=True)
class Migration:
    """The functions and data of the current release that the migration steps need."""

    location: Location
    manifest_path: str
    current_format: int
    schema: pa.Schema
    with_current_columns: Callable[[pa.Table], pa.Table]
    parquet_writer: Callable[[Any], Any]
    progress: Callable[[str], object]


# ---------------------------------------------------------------------- reading without migrating


def read_file(location: Location, path: str) -> bytes | None:
    """Return the bytes of the old layout's `manifest.json` or of a `.ranges` file, or None if the file does not exist."""
    try:
        with location.system.open_input_stream(f"{location.root}/{path}") as stream:
            return bytes(stream.read())
    except FileNotFoundError:
        return None


def json_manifest_is_valid(location: Location, json_paths: set[str], parquet_paths: set[str]) -> bool:
    """Return True if the JSON manifest overrides the Parquet manifest. Raises `UsageError` if they conflict."""
    if json_paths - parquet_paths and parquet_paths - json_paths:
        text = f"{location.name} has two manifests that name different files"
        raise UsageError(f"{text}: remove {JSON_MANIFEST} and the files that it names, or name another directory")
    return bool(json_paths - parquet_paths)


# ---------------------------------------------------------------------- steps


def _leave_json_layout(migration: Migration, manifest: Fields) -> Fields:
    location = migration.location
    files = manifest["files"]

    def check_alone() -> None:
        """Raise if another export has changed or removed the manifest. This works even where there are no file locks."""
        stored = json.loads(read_file(location, JSON_MANIFEST) or "null")
        if stored is None or (stored.get("run_id", ""), len(stored.get("files", ()))) != (manifest["run_id"], len(files)):
            raise TrilogueError(f"another export writes to {location.name} now: this export stops; no data was lost")

    _check_free_space(location, files)
    moved = []
    for done, file in enumerate(files):
        migration.progress(f"migrating the export: file {done + 1} of {len(files)}")
        folder, _, name = file["path"].rpartition("/")
        note = f"{folder}/_{name}"
        if (ranges := read_file(location, file["ranges"])) is not None:
            _write_verified(location, note, ranges)
        _update_columns(migration, file["path"], check_alone)
        moved.append({**file, "ranges": note})
    check_alone()
    return {**manifest, "files": moved}


def _add_columns(migration: Migration, manifest: Fields) -> Fields:
    location = migration.location
    files = manifest["files"]
    if (before := location.read(migration.manifest_path)) is None:
        return manifest  # The previous step has just converted the JSON layout, and has already added the columns.

    def check_alone() -> None:
        if location.read(migration.manifest_path) != before:
            raise TrilogueError(f"another export writes to {location.name} now: this export stops; no data was lost")

    _check_free_space(location, files)
    data_paths = {file["path"] for file in files}
    paths = sorted({migration.manifest_path, *data_paths, *(file["ranges"] for file in files)}, reverse=True)
    done = 0
    for path in paths:
        if path in data_paths:
            done += 1
            migration.progress(f"migrating the export: file {done} of {len(files)}")
            _update_columns(migration, path, check_alone)
            continue
        with contextlib.suppress(pa.ArrowInvalid):  # A damaged file stays damaged.
            if (content := location.read(path)) is not None:  # The metadata files need the new columns too.
                check_alone()
                _write_verified(location, path, content)
    check_alone()
    return manifest


STEPS: Final[tuple[MigrationStep[Callable[[Migration, Fields], Fields]], ...]] = (
    MigrationStep(JSON_LAYOUT, 1, _leave_json_layout),
    MigrationStep(1, 2, lambda _, manifest: manifest),  # The next step adds `headers` too, so each file is rewritten only once.
    MigrationStep(2, 3, _add_columns),
)


def migrate(migration: Migration, read_manifest: Callable[[], tuple[Fields, int] | None]) -> None:
    """Bring an export to the current format, and remove leftover JSON layout files. The caller holds the export's lock.

    `read_manifest` returns the validated manifest and its format number, as used in `STEPS`. Raises `DirectoryInUse` if an
    earlier release is writing to the export. May also raise `TrilogueError` or `OSError`. After an error the export is still
    complete, and the next call continues the migration.
    """
    location = migration.location
    with _lock_file_held(location):
        manifest, found = read_manifest() or ({}, migration.current_format)
        if found < migration.current_format:  # The later formats only add files.
            steps = steps_between(STEPS, found, migration.current_format)
            assert steps is not None, found
            for step in steps:
                manifest = step.apply(migration, manifest)
            manifest = {**manifest, "trilogue_export": migration.current_format}
            _write_verified(location, migration.manifest_path, json.dumps(manifest, indent=1).encode())
            logger.warning("migrated the export %s from format %d to format %d", location.name, found or 1, steps[-1].target)
        _remove_folder(location)


@contextlib.contextmanager
def _lock_file_held(location: Location) -> Iterator[None]:
    """Hold the lock that an export in the JSON layout takes on a local file system. Raises `DirectoryInUse`."""
    if not location.is_local or not os.path.isdir(f"{location.root}/{FOLDER}"):
        yield
        return
    with open(f"{location.root}/{LOCK}", "ab", opener=private) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DirectoryInUse(f"another export writes to {location.name} now: wait for it to finish") from None
        except OSError:
            pass  # The file system has no locks. A concurrent export is then detected when it changes the manifest.
        yield


def _check_free_space(location: Location, files: list[Fields]) -> None:
    """Raise unless there is space for the column `text`, a copy of the largest data file, and all ranges in base64."""
    if not location.is_local:
        return

    def sizes(field: str) -> list[int]:
        return [info.size or 0 for info in location.system.get_file_info([f"{location.root}/{one[field]}" for one in files])]

    def lacks_text(file: Fields) -> bool:
        with contextlib.suppress(_UnreadableFile), _reading_original():
            return "text" not in pq.read_schema(f"{location.root}/{file['path']}").names
        return False

    old_sizes = [size for file, size in zip(files, sizes("path"), strict=True) if lacks_text(file)]
    needed_bytes = (
        sum(old_sizes) + max(old_sizes, default=0) + 2 * sum(sizes("ranges")) + (len(files) + 1) * NOTE_OVERHEAD_BYTES
    )
    free_bytes = shutil.disk_usage(location.root).free
    if free_bytes < needed_bytes:
        text = f"migrating the export {location.name} needs {needed_bytes:,} bytes of disk space, and {free_bytes:,} are free"
        raise TrilogueError(f"{text}: free some space there (the export is not migrated)")


def _write_verified(location: Location, path: str, data: bytes) -> None:
    location.write(path, data)
    if location.read(path) != data:
        raise TrilogueError(
            f"{path} in {location.name} differs from what was just written: check the storage, then export again"
        )


class _UnreadableFile(Exception):
    """An original data file is damaged."""


@contextlib.contextmanager
def _reading_original() -> Iterator[None]:
    try:
        yield
    except (OSError, pa.lib.ArrowException, UnicodeDecodeError) as error:
        raise _UnreadableFile(" ".join(str(error).split())) from error


def _update_columns(migration: Migration, path: str, check_alone: Callable[[], None]) -> None:
    try:
        _rewrite(migration, path, check_alone)
    except _UnreadableFile as error:
        logger.warning("%s in %s cannot be read, and is left as it is: %s", path, migration.location.name, error)


def _rewrite(migration: Migration, path: str, check_alone: Callable[[], None]) -> None:
    """Rewrite one data file, one row group at a time. Raises `_UnreadableFile`."""
    location = migration.location
    schema = migration.schema
    if location.system.get_file_info(f"{location.root}/{path}").type == fs.FileType.NotFound:
        return  # Users may delete data files after loading them elsewhere. An export does not need them to continue.
    with location.system.open_input_file(f"{location.root}/{path}") as source:
        with _reading_original():
            original = pq.ParquetFile(source)
            stored_schema = original.schema_arrow
        previous = schema.remove(schema.get_field_index("text"))
        earlier = previous.remove(previous.get_field_index("headers"))
        earliest = earlier.set(earlier.get_field_index("body"), pa.field("body", pa.binary(), nullable=False))
        if not any(map(stored_schema.equals, (previous, earlier, earliest))):
            return  # The file is already migrated, or another program has rewritten it.

        def row_group(number: int) -> pa.Table:
            with _reading_original():
                rows = original.read_row_group(number)
            return migration.with_current_columns(rows)

        def verify(written: Any) -> None:
            copy = pq.ParquetFile(written)
            count = original.num_row_groups
            if copy.num_row_groups != count or not all(_same_rows(copy.read_row_group(k), row_group(k)) for k in range(count)):
                raise TrilogueError(
                    f"the copy of {path} in {location.name} differs from it: check the storage, then export again"
                )
            check_alone()

        with location.writing(path, verify) as stream, migration.parquet_writer(stream) as writer:
            for rows in map(row_group, range(original.num_row_groups)):
                writer.write_table(rows, row_group_size=rows.num_rows)


def _same_rows(first: pa.Table, second: pa.Table) -> bool:
    """Return whether both hold the same values, ignoring differences in Arrow's dictionary encoding."""
    plain = pa.schema(
        [(one.name, one.type.value_type if pa.types.is_dictionary(one.type) else one.type) for one in first.schema]
    )
    return bool(first.cast(plain).equals(second.cast(plain)))


def _remove_folder(location: Location) -> None:
    """Remove the files of the JSON layout, manifest first. The folder is kept if it contains other files."""
    system = location.system
    folder = f"{location.root}/{FOLDER}"
    if system.get_file_info(folder).type != fs.FileType.Directory:
        return
    _sync(location, location.root)  # Make the new manifest's folder durable before the old manifest is removed.
    listing = fs.FileSelector(folder, allow_not_found=True)
    names = [info.base_name for info in system.get_file_info(listing)]
    if "manifest.json" in names:
        system.delete_file(f"{location.root}/{JSON_MANIFEST}")
        _sync(location, folder)
    for name in names:
        if name == "lock" or name.endswith((".ranges", ".writing")):
            system.delete_file(f"{folder}/{name}")
    if not system.get_file_info(listing):
        with contextlib.suppress(FileNotFoundError):  # In an object store, a folder may vanish with its last file.
            system.delete_dir(folder)


def _sync(location: Location, directory: str) -> None:
    if location.is_local:
        system_calls.sync_path(directory)
