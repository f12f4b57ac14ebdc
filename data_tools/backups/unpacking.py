"""Builds a data directory from a backup. ``cluster.restoring`` takes over at its first start.

The result has one store. Its register supersedes the original one (``register.votes``), so a restored system never
waits for the original system's stores, and ignores their votes. Each partition's replicas are that store and a placeholder, so
nothing is acked until a real store has replaced the placeholder.
"""

import asyncio
import contextlib
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from trilogue import wire
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable
from trilogue.actors.protocol.format.marks import BACKUP_WRITER, EPOCH_STEP
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.votes import rescued
from trilogue.actors.protocol.replication import partition_record
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.runtime.system_calls import sync_path
from trilogue.actors.store.acceptor import Acceptor
from trilogue.cluster.files import APPS, RECORD, TOKEN, make_directory, store_name, write_whole
from trilogue.cluster.restoring import BUILDING, BUILT, FOLDER, finish_move
from trilogue.cluster.terminal import Bars, run
from trilogue.data_tools.backups.manifest import BackupManifest, read_piece
from trilogue.data_tools.backups.places import BackupPlace
from trilogue.data_tools.backups.repeating import Repetition

OF_A_REFUSED_START: Final = frozenset({BUILDING, "logs"})
PROBLEMS_NAMED_MAX: Final = 10


def not_whole(place: BackupPlace, problems: list[str]) -> Corrupt:
    more = [f"{len(problems) - PROBLEMS_NAMED_MAX} more files"] if len(problems) > PROBLEMS_NAMED_MAX else []
    named = "; ".join([*problems[:PROBLEMS_NAMED_MAX], *more])
    return Corrupt(f"the backup in {place.name} is not whole: {named}; copy it again, or use another backup")


@contextlib.contextmanager
def building(data: Path) -> Iterator[Path]:
    """Yield an empty directory, whose content moves into the locked directory `data` if the block succeeds."""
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


def unpack(place: BackupPlace, manifest: BackupManifest, data: Path, bars: Bars, repetition: Repetition) -> None:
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
                    journal.copy([*map(repetition.without_erased, frames)])
                done += piece.size
                bars.advance("restoring", done, total)
            epochs[log.log] = max(log.writer_epoch, log.end.epoch)
            for end, frame in () if problems else repetition.last_frames(log):
                journal.copy([frame])
                epochs[log.log] = end.epoch
    if problems:
        raise not_whole(place, problems)
    run(_create_register(directory, manifest, epochs, Replica(FOLDER, identity.store, journal.incarnation)))
    for name in (RECORD, TOKEN, APPS):
        if name in manifest.files:
            write_whole(data / name, manifest.files[name].encode())


async def _create_register(directory: Path, manifest: BackupManifest, epochs: dict[int, int], replica: Replica) -> None:
    name, record = uuid.uuid4().hex, manifest.record
    acceptor = Acceptor.open(directory, cluster=record.cluster, fresh_acceptor=name, limits=DEFAULT_LIMITS)
    try:
        voter_set = rescued(manifest.voter_set, {FOLDER: name})
        await acceptor.answer(wire.Found(voter_set.number, voter_set.acceptors))
        vacant = Replica(store_name(2), partition_record.VACANT + uuid.uuid4().hex, 0)
        replicas = (replica, vacant) if record.min_copies > 1 else (replica,)
        for log in manifest.logs:
            # Add a margin, so that the epoch also exceeds those of writers that started after the backup.
            epoch = epochs[log.log] + EPOCH_STEP
            written = partition_record.encode_record(PartitionRecord(epoch, BACKUP_WRITER + name, "", (Range(1, replicas),)))
            ballot = voter_set.number, partition_record.record_key(log.log), 1, acceptor.id
            await acceptor.answer(wire.Prepare(*ballot))
            await acceptor.answer(wire.Accept(*ballot, (1, written, False)))
    finally:
        await asyncio.to_thread(acceptor.close)
