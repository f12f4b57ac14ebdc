"""Erases all of one sender's messages in a session. The stores find them, because only they know who sent a trimmed message."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.client.reading.bulk import BulkReader, PartitionStores

ERASURES_AT_ONCE_MAX: Final = 32


async def erase_sent_by(bulk: BulkReader, session: str, author: str, erase: Callable[[int], Awaitable[None]]) -> int:
    """Call `erase` with the seq of each of the author's messages that is not erased yet, and return their number."""

    async def page(after: int, stores: PartitionStores) -> tuple[list[int], int | None]:
        def read(response: tuple[list[int], int | None]) -> tuple[list[int], int | None]:
            _, next_after = response
            if next_after is not None and next_after <= after:
                raise ProtocolError("the response to SENT_BY does not advance")
            return response

        return await stores.ask(read, wire.SentBy(session, author, after))

    erased = 0
    after: int | None = 0
    while after is not None:
        seqs, after = await bulk.with_stores_of(session, partial(page, after))
        for at in range(0, len(seqs), ERASURES_AT_ONCE_MAX):
            for error in await asyncio.gather(*map(erase, seqs[at : at + ERASURES_AT_ONCE_MAX]), return_exceptions=True):
                if error is not None:
                    raise error
        erased += len(seqs)
    return erased
