"""Builds a data directory from a backup, for `trilogue restore`. Rules:

1. The result has one store. Its metadata quorum supersedes the original one (``protocol.register.voter_set``), so a restored
   system never waits for the original system's stores, and ignores their votes.
2. Each partition's replicas are that store and a placeholder. Nothing is acked until a real store replaces the placeholder.
3. Everything is built in the subdirectory `BUILDING`, which is renamed to `BUILT` once it is whole. Until then, the
   directory does not start. From then on, any start finishes the move.
"""

import asyncio
import contextlib
import shutil
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Protocol

from trilogue import wire
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable
from trilogue.actors.protocol.format.marks import BACKUP_WRITER, EPOCH_STEP
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.voter_set import rescued
from trilogue.actors.protocol.replication.partition_record import (
    VACANT,
    PartitionRecord,
    Range,
    Replica,
    encode_record,
    record_key,
)
from trilogue.actors.runtime.system_calls import sync_path
from trilogue.actors.store.acceptor import Acceptor
from trilogue.cluster.files import make_directory, store_name, write_whole
from trilogue.cluster.restoring.manifest import (
    APPS,
    FOLDER,
    RECORD,
    TOKEN,
    BackupManifest,
    ChainEnd,
    LogCopy,
)
from trilogue.cluster.restoring.pieces import read_piece
from trilogue.cluster.restoring.places import BackupPlace, Directory, is_backup
from trilogue.cluster.terminal import run, shell_command_line

BUILDING, BUILT = ".restoring", ".restored"
OF_A_REFUSED_START: Final = frozenset({BUILDING, "logs"})
PROBLEMS_NAMED_MAX: Final = 10
type OnBytes = Callable[[int, int], None]
"""Called with the number of bytes that are done, and the total."""


class Amendments(Protocol):
    """Changes the logs while they are unpacked. Each log's frames pass `without_erased` in order, before `last_frames`."""

    def without_erased(self, frame: bytes) -> bytes: ...

    def last_frames(self, log: LogCopy) -> Iterator[tuple[ChainEnd, bytes]]: ...


def check_no_backup(data: Path) -> None:
    """Raise `DirectoryUnusable` if `data` is a backup, which a start would consume, or a restore that is not whole.

    A whole restore is moved into place. The caller locks `data`.
    """
    finish_move(data)
    place = Directory(data)
    if is_backup(place, files := place.files()):
        command = shell_command_line("restore", data, "--data", "DIR")
        raise DirectoryUnusable(f"{data} is a backup, which a start there would destroy: run `{command}`, and start DIR")
    if BUILDING in files:
        command = shell_command_line("restore", "FROM", "--data", data)
        raise DirectoryUnusable(f"the restore into {data} was interrupted: repeat `{command}`")


def not_whole(place: BackupPlace, problems: list[str]) -> Corrupt:
    """Return the error for a backup with these problems."""
    more = [f"{len(problems) - PROBLEMS_NAMED_MAX} more files"] if len(problems) > PROBLEMS_NAMED_MAX else []
    named = "; ".join([*problems[:PROBLEMS_NAMED_MAX], *more])
    return Corrupt(f"the backup in {place.name} is not whole: {named}; copy it again, or use another backup")


@contextlib.contextmanager
def building(data: Path) -> Iterator[Path]:
    """Yield an empty directory, whose content moves into the locked directory `data` if the block succeeds (rule 3)."""
    directory = data / BUILDING
    try:
        _empty(directory)
        try:
            yield directory
        except BaseException:
            with contextlib.suppress(OSError):
                _empty(directory)
                if (data / FOLDER).exists():
                    directory.rmdir()
            raise
        directory.rename(data / BUILT)
        sync_path(data)
    except (OSError, JournalFull, JournalBroken, Refused) as error:
        raise DirectoryUnusable(f"cannot restore into {data}: {error}") from None
    finish_move(data)


def _empty(directory: Path) -> None:
    """Create or empty the directory. It never disappears meanwhile, because it keeps its parent from starting."""
    make_directory(directory)
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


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


def unpack(place: BackupPlace, manifest: BackupManifest, data: Path, on_bytes: OnBytes, amendments: Amendments) -> None:
    """Write the backup's data into the empty directory `data`. Raises `Corrupt` if a piece is damaged."""
    record, directory = manifest.record, data / FOLDER
    make_directory(directory)
    medium = FilesMedium(directory, DEFAULT_LIMITS.journal_file_bytes)
    identity = open_identity(medium, cluster=record.cluster, log_id=record.log_id, fresh_store=uuid.uuid4().hex)
    done, total = 0, manifest.size
    problems: list[str] = []
    epochs: dict[int, int] = {}  # The highest one of each log.
    with contextlib.closing(Journal.open(medium, identity, lambda _: None)) as journal:
        for log in manifest.logs:
            for piece in log.pieces:
                try:
                    frames = read_piece(place, piece)
                except Corrupt as error:
                    problems.append(str(error))
                if not problems:
                    journal.copy([*map(amendments.without_erased, frames)])
                done += piece.size
                on_bytes(done, total)
            epochs[log.log] = max(log.writer_epoch, log.end.epoch)
            for end, frame in () if problems else amendments.last_frames(log):
                journal.copy([frame])
                epochs[log.log] = end.epoch
    if problems:
        raise not_whole(place, problems)
    run(_create_register(directory, manifest, epochs, Replica(FOLDER, identity.store, journal.incarnation)))
    for name in (RECORD, TOKEN, APPS):
        if name in manifest.files:
            write_whole(data / name, manifest.files[name].encode())


async def _create_register(directory: Path, manifest: BackupManifest, epochs: dict[int, int], replica: Replica) -> None:
    """Create the metadata quorum, and write the partition records to it (rules 1 and 2)."""
    name, record = uuid.uuid4().hex, manifest.record
    acceptor = Acceptor.open(directory, cluster=record.cluster, fresh_acceptor=name, limits=DEFAULT_LIMITS)
    try:
        voter_set = rescued(manifest.voter_set, {FOLDER: name})
        await acceptor.answer(wire.Found(voter_set.number, voter_set.acceptors))
        vacant = Replica(store_name(2), VACANT + uuid.uuid4().hex, 0)
        replicas = (replica, vacant) if record.min_copies > 1 else (replica,)
        for log in manifest.logs:
            # Add a margin, so that the epoch also exceeds those of writers that started after the backup.
            epoch = epochs[log.log] + EPOCH_STEP
            written = encode_record(PartitionRecord(epoch, BACKUP_WRITER + name, "", (Range(1, replicas),)))
            ballot = voter_set.number, record_key(log.log), 1, acceptor.id
            await acceptor.answer(wire.Prepare(*ballot))
            await acceptor.answer(wire.Accept(*ballot, (1, written, False)))
    finally:
        await asyncio.to_thread(acceptor.close)
