"""Records that workers have dropped errors which could still be resumed, so that the operator hears of it."""

from datetime import timedelta
from typing import Final, NamedTuple

from trilogue.client.commits.commits import GroupSessionNames, pack, unpack
from trilogue.client.commits.failures.kept import append
from trilogue.client.commits.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange

REPORTED_HOURS: Final = 24
KEPT_RECORDS_MAX: Final = 256


class Drop(NamedTuple):
    """How many errors a worker has dropped since its last record. The order of the fields is the stored format."""

    calls: int
    log: int  # A division copies the record, and this tells its copies from other records.


async def record_drop(access: PartitionAccess, names: GroupSessionNames, calls: int) -> None:
    """Add a record, and trim the oldest."""
    seq = await append(access, names.dropped, pack(Drop(calls, access.log)))
    if seq > KEPT_RECORDS_MAX:
        await access.history.trim(names.dropped, seq + 1 - KEPT_RECORDS_MAX)


async def recent_drops(access: PartitionAccess, names: GroupSessionNames) -> dict[tuple[int, int], int]:
    """Return how many calls each record of the last `REPORTED_HOURS` has, by its original log and its seq."""
    since = (await access.history.seek([names.dropped], timedelta(hours=REPORTED_HOURS)))[names.dropped]
    found = {}
    async for run in access.runs(SeqRange(names.dropped, since.seq - 1, since.last_seq)):
        for seq, body in enumerate(run.bodies, run.first_seq):
            drop = Drop(*unpack(body)[: len(Drop._fields)])
            found[drop.log, seq] = drop.calls
    return found
