"""Trims many internal sessions, such as the commits of a removed group."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing

from trilogue.client.commit_io.partition_io import PartitionAccess


async def trim_each(access: PartitionAccess, firsts: Mapping[str, int]) -> None:
    """Trim each of these sessions before its seq."""
    trims, count = [*firsts.items()], access.limits.trims_at_once_max
    for at in range(0, len(trims), count):
        await asyncio.gather(*(access.history.trim(*one) for one in trims[at : at + count]))


async def trim_all(access: PartitionAccess, prefix: str, is_still_due: Callable[[], Awaitable[bool]] | None = None) -> int:
    """Trim all messages of the sessions whose names start with `prefix`, and return the number of trimmed sessions.

    `is_still_due` can end the work early. Only messages that were stored before it returned True are trimmed.
    """
    count = 0
    async with aclosing(access.with_messages(prefix, access.limits.trims_at_once_max)) as pages:
        async for page in pages:
            if is_still_due is not None and not await is_still_due():
                break
            await trim_each(access, {one.session: one.last_seq + 1 for one in page})
            count += len(page)
    return count
