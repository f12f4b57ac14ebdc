"""A light user's reads while another client does bulk work."""

import pytest

from in_process_system import PARTITIONS, TOKEN, System, in_system
from trilogue import wire
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.store.reader import StoreReader
from trilogue.cluster.running.locate import ask


@pytest.mark.parametrize(("has_bulk", "store_reads"), [(False, 1), (True, 0)])
@in_system
async def test_beside_bulk_work_new_messages_are_read_without_an_index(
    system: System, has_bulk: bool, store_reads: int
) -> None:
    client = system.client
    if has_bulk:
        await ask(system.known.addresses[partition_of("room", PARTITIONS)], TOKEN, wire.Bulk())
    asked = []
    reading = StoreReader.reading
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoreReader, "reading", lambda self, read, *rest: asked.append(type(read)) or reading(self, read, *rest))
        await client.send("room", b"a")
        await client.send("room", b"b")
        assert [one.body for one in await client.history("room", last=20)] == [b"a", b"b"]
    assert asked.count(wire.Pages) == store_reads

    await client.trim("room", before=2)
    await client.send("room", b"c")
    assert [one.body for one in await client.history("room", last=20)] == [b"b", b"c"]
