"""A backup includes the frames that have superseded whatever its compacted frames lack."""

import pytest

from in_process_system import PARTITIONS, in_system
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import Unavailable
from trilogue.cluster.admin import backup


async def copied(system, is_compacted):
    """Copy the partition of "room", and store a message after each page."""
    status = {"partitions": [{"address": address} for address in system.known.addresses]}

    async def gather(_):
        return status

    pages = []
    await system.client.send("room", b"message 0")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backup, "gather", gather)
        patch.setattr(backup, "is_compacted", is_compacted)
        async for frames, _ in backup._frames(system.known, status, partition_of("room", PARTITIONS)):
            pages.append(b"".join(frames))
            await system.client.send("room", b"message %d" % len(pages))
    return b"".join(pages)


@in_system
async def test_a_backup_ends_after_the_first_round_without_a_compacted_frame(system):
    frames = await copied(system, lambda frame: b"message 0" in frame)
    assert [b"message %d" % number in frames for number in range(3)] == [True, True, False]


@in_system
async def test_a_backup_that_never_overtakes_compaction_fails(system):
    with pytest.raises(Unavailable, match="compacted faster than it can be copied"):
        await copied(system, lambda frame: True)
