"""`trilogue backup`: copy all messages while the system runs. `trilogue up` can start a system from the backup.

The backup is a data directory with one store. Rules:

1. For each partition, the backup has every frame that was committed before the copy of that partition began. Each frame is
   checked, and must follow the previous frame in the CRC chain.
2. The backup has its own metadata quorum, whose voter set supersedes the original one (see `protocol.register.voter_set`). So a
   restored system never waits for the original system's stores, and ignores their votes.
3. Each partition's replicas are the backup's store and a placeholder. Nothing is acked until a real store replaces the
   placeholder.
4. `cluster.json` is written last. A directory without that file is an interrupted backup.
5. A compacted frame may lack what a later frame has superseded, such as an actor's state. So after a *round* that has copied
   one, another round copies the frames that were committed meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, TrilogueError, Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of, is_compacted
from trilogue.actors.protocol.format.inherited_frames import marker_in
from trilogue.actors.protocol.format.marks import BACKUP_WRITER, EPOCH_STEP
from trilogue.actors.protocol.format.records import Sealed
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.layout import partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.voter_set import VoterSet, rescued
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica, encode_record, record_key
from trilogue.actors.store.acceptor import Acceptor
from trilogue.cluster.admin.rescue_plan import VACANT
from trilogue.cluster.files import (
    MEMORY_DEFAULT,
    ClusterRecord,
    make_directory,
    store_name,
    write_record,
    write_whole,
)
from trilogue.cluster.locate import LocatedSystem, ask, connection_to
from trilogue.cluster.status import gather, layout_in, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Bars

BACKUP_STORE, VACANT_STORE = store_name(1), store_name(2)
ROUNDS_MAX: Final = 32
DIVIDED: Final = "partitions have just been added: make the backup again, in an empty directory"


async def write_backup(system: LocatedSystem, to: Path, bars: Bars) -> dict[str, Any]:
    """Write a backup to `to`. Return the `--json` report. Raises `Unavailable` or `DataError`."""
    system.trust.need_all_rights("make a backup")
    make_directory(to)
    if any(to.iterdir()):
        raise DirectoryInUse(f"{to} is not empty: a backup needs a directory of its own")
    status = await gather(system)
    record = record_in(status)
    if record is None:
        raise Unavailable("no Supervisor responds, and a backup needs its record of the system: try again shortly")
    if record.layouts.serving != layout_in(status):
        raise Unavailable(DIVIDED)
    if record.layouts.beside is not None:  # The backup has only the logs that serve.
        record = record.with_layouts(record.layouts.ended())
    directory = to / BACKUP_STORE
    make_directory(directory)
    medium = FilesMedium(directory, DEFAULT_LIMITS.journal_file_bytes)
    identity = open_identity(medium, cluster=record.cluster, log_id=record.log_id, fresh_store=uuid.uuid4().hex)
    journal = await asyncio.to_thread(Journal.open, medium, identity, lambda _: None)
    copied: dict[int, int] = {}
    try:
        for partition, log in enumerate(record.layouts.serving.logs):
            copied[partition] = 0
            async for frames, upto in _frames(system, status, log):
                await asyncio.to_thread(journal.copy, frames)
                copied[partition] += len(frames)
                bars.advance(f"partition {partition}", copied[partition], upto)
    finally:
        journal.close()
    replica = Replica(BACKUP_STORE, identity.store, journal.incarnation)
    await _create_register(directory, record, status, replica)
    write_whole(to / "token", "\n".join(system.trust.tokens()).encode() + b"\n", mode=0o600)
    write_record(to, record._replace(places=None, urls=(), drained=(), gone=(), on=(), cpus=0, memory=MEMORY_DEFAULT))
    return {"to": str(to), "partitions": copied, "bytes": journal.bytes_written}


async def _frames(system: LocatedSystem, status: SystemStatus, log: int) -> AsyncIterator[tuple[list[bytes], int]]:
    """Yield (page of committed frames, total frame count) for the log."""
    index, crc, partition = 1, 0, partition_number(log)
    for number in range(ROUNDS_MAX):
        status = await gather(system) if number else status  # The partition may have moved during a long round.
        owner = status["partitions"][partition]["address"]
        has_compacted = False
        async for frames, upto in _round(system, owner, log, index, crc):
            if isinstance(marker_in(frames[-1]), Sealed):
                raise Unavailable(DIVIDED)
            has_compacted = has_compacted or any(map(is_compacted, frames))
            index, crc = index + len(frames), header_of(frames[-1], DEFAULT_LIMITS.frame_bytes_max).header_crc
            yield frames, upto
        if not has_compacted:
            return
    raise Unavailable(f"partition {partition} is compacted faster than it can be copied: try again under less load")


async def _round(
    system: LocatedSystem, owner: str, partition: int, index: int, crc: int
) -> AsyncIterator[tuple[list[bytes], int]]:
    """Yield the committed frames from `index` on, which must follow `crc`. If a store fails, continue from another store."""
    upto, holders = await ask(owner, system.trust, MessageType.HOLDERS, partition)
    problem: Exception = Unavailable(f"no store has all of partition {partition} yet: try again later")
    for holder in holders:
        try:
            async with connection_to(holder, system.trust) as connection:
                while index <= upto:
                    frames = await connection.request(MessageType.FRAMES, partition, index, upto)
                    if not frames:
                        raise Unavailable(f"{holder} returns no frame {index} of partition {partition}")
                    for frame in frames:
                        header = header_of(frame, DEFAULT_LIMITS.frame_bytes_max)
                        if (header.index, header.prev_crc) != (index, crc):
                            raise Corrupt(f"frame {index} of partition {partition} on {holder} breaks the CRC chain")
                        index, crc = index + 1, header.header_crc
                    yield frames, upto
                return
        except (TrilogueError, Refused) as error:
            problem = error
        if holder == holders[-1]:  # The replicas may have moved to other stores meanwhile.
            with contextlib.suppress(TrilogueError, Refused):
                _, current = await ask(owner, system.trust, MessageType.HOLDERS, partition)
                holders += [address for address in current if address not in holders]
    raise Unavailable(f"partition {partition} was copied up to frame {index - 1} of {upto}: {problem}")


async def _create_register(directory: Path, record: ClusterRecord, status: SystemStatus, replica: Replica) -> None:
    """Create the backup's metadata quorum and write the partition records to it (rules 2 and 3)."""
    name = uuid.uuid4().hex
    acceptor = Acceptor.open(directory, cluster=record.cluster, fresh_acceptor=name, limits=DEFAULT_LIMITS)
    try:
        voter_set = rescued(status["register"]["charter"], {BACKUP_STORE: name})
        await acceptor.answer(MessageType.FOUND, [voter_set.number, voter_set.acceptors])
        vacant = Replica(VACANT_STORE, VACANT + uuid.uuid4().hex, 0)
        replicas = (replica, vacant) if record.min_copies > 1 else (replica,)
        for partition, log in enumerate(record.layouts.serving.logs):
            # Add a margin, so that the epoch also exceeds those of writers that started during the backup.
            epoch = status["partitions"][partition]["epoch"] + EPOCH_STEP
            written = encode_record(PartitionRecord(epoch, BACKUP_WRITER + name, "", (Range(1, replicas),)))
            await _vote(acceptor, voter_set, record_key(log), written)
    finally:
        await asyncio.to_thread(acceptor.close)


async def _vote(acceptor: Acceptor, voter_set: VoterSet, key: str, data: bytes) -> None:
    ballot = 1, acceptor.id
    await acceptor.answer(MessageType.PREPARE, [voter_set.number, key, *ballot])
    await acceptor.answer(MessageType.ACCEPT, [voter_set.number, key, *ballot, [1, data, False]])
