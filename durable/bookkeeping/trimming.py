"""Trims many internal sessions, such as the commits of a removed group."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing

from trilogue.client.commits.partition_io import PartitionAccess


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
    trims: list[tuple[str, int]] = []

    async def trim() -> bool:
        nonlocal count
        if trims and is_still_due is not None and not await is_still_due():
            return False
        await asyncio.gather(*(access.history.trim(*one) for one in trims))
        count += len(trims)
        trims.clear()
        return True

    async with aclosing(access.named(prefix)) as sessions:
        async for session, first_seq, last_seq in sessions:
            if first_seq <= last_seq:
                trims.append((session, last_seq + 1))
            if len(trims) == access.limits.trims_at_once_max and not await trim():
                return count
    await trim()
    return count
