"""A wake-up whose ack was lost is written again, and a worker may have trimmed it meanwhile."""

import asyncio

import pytest

from trilogue.client import ConflictingRetry
from trilogue.client.client import parts_of
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


def test_a_write_under_an_id_of_its_own_is_a_duplicate_even_after_a_trim():
    async def main(system):
        async with system.async_client() as client:
            writes = parts_of(client).writes
            await writes.write("alarms", "operator", 1, b"wake", "a" * 32)
            await client.write("alarms", b"shared", n=1)
            await client.trim("alarms", before=3)
            assert (await writes.write("alarms", "operator", 1, b"wake", "a" * 32)).seq == 1
            with pytest.raises(ConflictingRetry):
                await client.write("alarms", b"shared", n=1)

    with TestSystem() as system:
        asyncio.run(main(system))
