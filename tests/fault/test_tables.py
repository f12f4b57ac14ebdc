"""Bulk reads go directly to a store, and continue from another store if that one is killed."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from local_system.bare import NO_TIMEOUTS, BareSystem
from trilogue.client import Client, Overloaded
from trilogue.client.client import parts_of
from trilogue.client.reading.bulk import SeqRange

MESSAGES = 60_000
DEADLINE_S = 600.0


@pytest.mark.guarantee("G2")
def test_table_is_complete_when_its_store_is_killed_during_the_read(tmp_path: Path) -> None:
    async def talk(client: Client, system: BareSystem) -> None:
        for number in range(MESSAGES):
            while True:
                try:
                    client.post("big", b"%0256d" % number)
                    break
                except Overloaded:
                    await client.drain()
        await client.flush()
        killed = set()
        for _ in range(2):
            stores, bodies = parts_of(client).tables.stores_of(0), list[bytes]()
            async for runs in parts_of(client).tables.batches(stores, all_of("big", MESSAGES)):
                if not bodies:  # Further pages are in flight.
                    killed.add(stores.serving)
                    system.kill(name_of(system, stores.serving))
                bodies += [body for run in runs for body in run.bodies]
            assert [int(body) for body in bodies] == list(range(MESSAGES))
        assert len(killed) == 2

    in_system(tmp_path, talk)


@pytest.mark.fault("A store is paused")
@pytest.mark.guarantee("G11")
def test_table_does_not_wait_for_a_store_that_is_paused(tmp_path: Path) -> None:
    async def talk(_: Client, system: BareSystem) -> None:
        async with system.client("bob", limits=NO_TIMEOUTS) as client, system.client("carol", limits=NO_TIMEOUTS) as fresh:
            await asyncio.gather(*(client.send("small", b"%d" % number) for number in range(100)))
            stores = parts_of(client).tables.stores_of(0)
            async for _ in parts_of(client).tables.batches(stores, all_of("small", 100)):
                pass
            system.pause(name_of(system, stores.serving))
            for reader in (client, fresh):  # The fresh client has no connection to the store yet.
                for _ in range(2):
                    assert (await reader.table("small")).num_rows == 100

    in_system(tmp_path, talk)


async def all_of(session: str, messages: int) -> AsyncIterator[SeqRange]:
    """Yield one span that covers the whole session."""
    yield SeqRange(session, 0, messages)


def name_of(system: BareSystem, address: str) -> str:
    """Return the name of the actor that listens on `address`."""
    return next(name for name in (*system.stores, *system.sessions) if system.address_of(name) == address)


def in_system(directory: Path, talk: Callable[[Client, BareSystem], Awaitable[None]]) -> None:
    """Run `talk` against a system with four stores and a spare SessionActor."""

    async def bounded(system: BareSystem) -> None:
        async with asyncio.timeout(DEADLINE_S), system.client("ann") as client:
            await talk(client, system)

    with BareSystem(directory, stores=4) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        system.until("session-0", state="open", spares=lambda spares: len(spares) == 1)
        asyncio.run(bounded(system))
