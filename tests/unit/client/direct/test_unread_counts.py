"""An unread count does not depend on the size of bodies, and does not fetch large ones."""

import pytest

from in_process_system import System, in_system
from trilogue.actors.journal.journal import Journal
from trilogue.client import Prefix
from trilogue.client.connection import queries

PICTURE = bytes(400_000)


@in_system
async def test_large_bodies_change_no_count(system: System) -> None:
    client = system.client
    for sender, body in [("bob", b"hi")] * 5 + [("bob", PICTURE), ("ann", PICTURE)] * 15:
        await client.send("room", body, sender=sender)
    await client.send_batch("room", [b"a", PICTURE, b"b", b"c"], sender="eve")
    await client.read("room", 2, member="ann")
    for seq in 30, 31, 37:
        await client.erase("room", seq)
    await client.replace("room", 32, b"small")
    await client.send("room", PICTURE, sender="bob", headers={"trilogue-quiet": "true"})
    await client.history("room", last=5)  # The SessionActor's cache must neither serve bodies nor lose them.
    received, read, page, read_part = [], [], queries.MessagePage, Journal.read_part
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(queries, "MessagePage", lambda batches: received.extend(batches) or page(batches))
        patch.setattr(Journal, "read_part", lambda *asked: read.append(part := read_part(*asked)) or part)
        assert await client.unread_counts("ann", read=[Prefix("")]) == {"room": (3 + 14 + 3, False)}
    assert 0 < sum(batch.size_bytes for batch in received) < len(PICTURE) // 10
    assert sum(map(len, read)) < 2 * len(PICTURE)  # The store reads only the picture that has headers.
    assert [one.body for one in await client.history("room", last=5)] == [b"a", b"", b"b", b"c", PICTURE]
    await client.trim("room", before=38)
    assert await client.unread_counts("ann", read=[Prefix("")]) == {"room": (2, False)}
