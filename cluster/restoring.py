"""What a start does with data that `trilogue restore` has written (``data_tools.backups``), and how it refuses a backup itself.

A restore builds its result in the subdirectory `BUILDING`, and renames that to `BUILT` once it is whole. Until then, the
directory does not start. From then on, any start finishes the move.

The result is one store in the data directory. Suppose that its first start has `--store redis://a`:

- *No former stores.* No location that the settings name may have a store of this system. Compaction has removed from it
  what later frames superseded, and the restored logs will not have those frames.
- The restored store is copied to that server, or to another disk, with its identity. The original stays until the record names
  the new location, so a failed start can be repeated, also with other settings. Its copy is recognized by its identity and
  incarnation, and is made again.
- Retention by age follows the clock, and could empty the restored data. So the start needs the user's consent, unless no
  message can be that old. A limit among the options is no consent, because a service passes it at every start.
"""

import contextlib
import json
import os
import re
import shutil
import uuid
from pathlib import Path
from typing import Final

from trilogue.actors.config import Credentials
from trilogue.actors.journal.control_records import Entry, FrameFound, Position
from trilogue.actors.journal.identity import parse_identity, read_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import IDENTITY, FilesMedium
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, ServerUnusable, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.retention_policy import RetentionRule
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.private_files import copy_file
from trilogue.actors.runtime.system_calls import sync_path
from trilogue.cluster.config import keep_rules, placement
from trilogue.cluster.config.quantities import FOREVER, time_text
from trilogue.cluster.files import APPS, BACKUP_FORMAT, RECORD, ClusterRecord, store_name, store_names, time_of
from trilogue.cluster.terminal import shell_command_line

FOLDER: Final = store_name(1)
"""The folder of the restored store, and of a backup's own files."""
BUILDING, BUILT = ".restoring", ".restored"
REGISTER: Final = "register.db"
RUN_FILE: Final = re.compile(
    rf"{FOLDER}/(manifest|journal|claim)-([0-9]{{10}}-[0-9a-f]{{8}})"
    r"(\.json|-[0-9]+\.frames|-([0-9]+)-([0-9]+)-[0-9a-f]{32}\.frames|)"
)
"""The files that only a backup has (``backups.manifest``)."""
_FORMATS_IN_A_BACKUP: Final = 8, BACKUP_FORMAT  # A manifest of format 1 or 2 has a record of format 8 beside it.
FORMER_STORE_ADVICE: Final = "a restored system must never meet its former stores, so move them away, or name others"


def backed_up_cluster(content: bytes | None) -> str | None:
    """Return the system that the content of `RECORD` names, or None if that is not the record in a backup."""
    with contextlib.suppress(ValueError, RecursionError):
        match json.loads(content or b""):
            case {"format": int(version), "cluster": str(cluster)} if version in _FORMATS_IN_A_BACKUP:
                return cluster
    return None


def check_no_backup(data: Path) -> None:
    """Raise `DirectoryUnusable` if `data` is a backup, which a start would consume, or a restore that is not whole.

    A whole restore is moved into place. The caller locks `data`.
    """
    finish_move(data)
    has_run_files = any(RUN_FILE.fullmatch(f"{FOLDER}/{path.name}") for path in data.glob(f"{FOLDER}/*"))
    if has_run_files or backed_up_cluster(_content_of(data / RECORD)) is not None:
        command = shell_command_line("restore", data, "--data", "DIR")
        raise DirectoryUnusable(f"{data} is a backup, which a start there would destroy: run `{command}`, and start DIR")
    if os.path.exists(data / BUILDING):
        command = shell_command_line("restore", "FROM", "--data", data)
        raise DirectoryUnusable(f"the restore into {data} was interrupted: repeat `{command}`")


def retention_danger(record: ClusterRecord) -> str:
    """Return how this record's retention could delete restored messages, or "" if it cannot."""

    def is_due(keep_s: int) -> bool:
        # A move brings messages that were stored before the system was created.
        return keep_s > 0 and (record.moved_us > 0 or record.created <= time_of(max(0, wall_us() // 1000 - 1000 * keep_s)))

    due = [rule for rule in record.keep_rules if is_due(rule.keep_s)]
    limits_s = [rule.keep_s for rule in due]
    options = [keep_rules.options_text(RetentionRule(rule.pattern) for rule in due)] if due else []
    if is_due(record.keep_s):
        limits_s.append(record.keep_s)
        options.append(f"--keep-for {FOREVER}")
    if not limits_s:
        return ""
    return (
        f"retention would delete the restored messages that are older than {time_text(min(limits_s))}, so the first start "
        f"needs a decision: `trilogue up` with `{' '.join(options)}` keeps them, and with `--expire-restored` deletes them"
    )


def check_directories(data: str, record: ClusterRecord) -> bool:
    """Refuse former stores on this machine with a `DataError`. Return whether it has the restored store."""
    restored = Path(data, FOLDER)
    for name in store_names(record):
        directory = Path(placement.own_directory(record, name, Path(data)))
        if directory == restored:
            continue
        has_store = any(directory.glob("journal-*.trl")) or any((directory / one).exists() for one in (IDENTITY, REGISTER))
        if has_store and not (name == FOLDER and _is_copy(_content_of(directory / IDENTITY), restored)):
            raise DirectoryInUse(f"{directory} already holds a store: {FORMER_STORE_ADVICE}")
    return restored.is_dir()


def check_servers(data: Path, record: ClusterRecord, credentials: Credentials) -> None:
    """Refuse former stores on the Redis servers with a `DataError`."""
    for name in filter(record.server_of, store_names(record)):
        from trilogue.actors.journal.media.redis import RedisMedium, store_key

        medium = RedisMedium(parse_redis_url(record.server_of(name)), credentials, data / name, record.cluster, name)
        with contextlib.closing(medium):
            identity = medium.read_identity()
        if identity is not None and not (name == FOLDER and _is_copy(identity, data / FOLDER)):
            keys = f"{store_key(record.cluster, name)}*"
            raise DirectoryInUse(f"{medium.name} already holds {name}, in the keys {keys}: {FORMER_STORE_ADVICE}")


def _content_of(path: Path) -> bytes:
    with contextlib.suppress(OSError):
        return path.read_bytes()
    return b""


def _is_copy(identity: bytes, restored: Path) -> bool:
    parsed = parse_identity(identity)
    return parsed is not None and parsed == parse_identity(_content_of(restored / IDENTITY))


def copy_restored_store(data: str, record: ClusterRecord, credentials: Credentials, allow_tmpfs: bool) -> None:
    """Copy the restored store, which is on this machine, to where the record says. Raises `DataError`."""
    restored = Path(data, FOLDER)
    if not (restored / IDENTITY).exists():
        raise DirectoryUnusable(f"{data} is from a backup, but lacks {FOLDER}/{IDENTITY}: restore the backup again")
    check_servers(Path(data), record, credentials)
    if record.server_of(FOLDER):
        try:
            _copy_to_server(restored, record, credentials)
        except (JournalFull, JournalBroken, Unavailable) as error:
            raise ServerUnusable(f"cannot copy the restored store to its Redis server: {error}") from None
    elif (directory := Path(placement.own_directory(record, FOLDER, Path(data)))).resolve() != restored.resolve():
        lock = try_lock(directory, allow_tmpfs=allow_tmpfs)
        try:
            _copy_files(restored, directory)
        except OSError as error:
            raise DirectoryUnusable(f"cannot copy the restored store to {directory}: {error.strerror}") from None
        finally:
            lock.release()


def _copy_files(restored: Path, directory: Path) -> None:
    # The identity comes first, and atomically, because it marks the other files as a copy.
    temporary = directory / f"{IDENTITY}.tmp"
    copy_file(restored / IDENTITY, temporary)
    sync_path(temporary)
    temporary.rename(directory / IDENTITY)
    sync_path(directory)
    for path in restored.iterdir():
        if path.is_file() and path.name != IDENTITY and not path.name.startswith("."):
            copy_file(path, directory / path.name)
            sync_path(directory / path.name)
    sync_path(directory)
    sync_path(directory.parent)


def _copy_to_server(restored: Path, record: ClusterRecord, credentials: Credentials) -> None:
    """Copy the frames. The register stays, because a Redis store keeps it in the same directory."""
    from trilogue.actors.journal.media.redis import RedisMedium

    address, files = parse_redis_url(record.server_of(FOLDER)), FilesMedium(restored)
    identity = read_identity(files, cluster=record.cluster, log_id=record.log_id)
    if identity is None:
        raise DirectoryUnusable(f"{restored} is empty: restore the backup again")
    positions: list[Position] = []

    def note(entry: Entry) -> None:
        if isinstance(entry, FrameFound):
            positions.append(entry.position)

    with (
        contextlib.closing(Journal.open(files, identity, note)) as source,
        contextlib.closing(
            RedisMedium(address, credentials, restored, record.cluster, FOLDER, owner=uuid.uuid4().hex)
        ) as medium,
    ):
        if source.damage:
            raise DirectoryUnusable(f"{restored} is damaged: restore the backup again")
        medium.lock(None)
        medium.write_identity(identity)
        medium.empty()  # A start that failed may have left a copy.
        target = Journal.create(medium, identity)
        batch: list[bytes] = []
        batch_bytes = 0
        for position in positions:
            batch.append(source.read(position))
            batch_bytes += position.size
            if batch_bytes >= DEFAULT_LIMITS.frame_bytes_target or position is positions[-1]:
                target.copy(batch)
                batch.clear()
                batch_bytes = 0
        medium.write_identity(identity)  # This brings the witness up to date.


def remove_restored_store(data: str, record: ClusterRecord) -> None:
    """Remove the original of a store that was copied, once the record is written."""
    restored = Path(data, FOLDER)
    if record.server_of(FOLDER):
        for path in [restored / IDENTITY, *restored.glob("journal-*")]:
            path.unlink(missing_ok=True)
    elif not os.path.samefile(placement.own_directory(record, FOLDER, Path(data)), restored):
        shutil.rmtree(restored, ignore_errors=True)


def finish_move(data: Path) -> None:
    """Move the content of `BUILT`, if any, into the locked directory `data`. It replaces an earlier attempt there."""
    built = data / BUILT
    if not built.is_dir():
        return
    try:
        if (built / FOLDER).exists():
            (data / APPS).unlink(missing_ok=True)  # An interrupted backup may have left it.
            if (data / FOLDER).exists():
                shutil.rmtree(data / FOLDER)
            (built / FOLDER).rename(data / FOLDER)
            sync_path(data)
        for path in sorted(built.iterdir(), key=lambda path: path.name == RECORD):
            path.rename(data / path.name)
        sync_path(data)
        built.rmdir()
    except OSError as error:
        raise DirectoryUnusable(f"cannot finish the restore into {data}: {error}") from None
