"""Acked bodies leave the outbox file and its WAL while the client stays open."""

import asyncio
import random
import re
import subprocess
from pathlib import Path

import pytest

from in_process_system import PARTITIONS, TOKEN, System, in_system
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import Client
from trilogue.client.connection.links import PartitionLink


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "outbox.db"


def secrets_in(path: Path) -> set[bytes]:
    """Another process reads the files, because closing them in this one would release SQLite's lock."""
    found = subprocess.run(["cat", *map(str, path.parent.glob(f"{path.name}*"))], capture_output=True, check=True)
    return set(re.findall(rb"secret-\w+", found.stdout))


def client_with(system: System, path: Path) -> Client:
    return Client("bob", outbox=path, address=",".join(system.known.addresses), token=TOKEN, close_timeout_s=0)


@pytest.mark.part("core")
@in_system
async def test_acked_bodies_of_any_size_leave_the_files(system: System, path: Path) -> None:
    sizes = random.Random(1)
    async with client_with(system, path) as client:
        for _ in range(10):
            acks = []
            for k in range(30):
                acks.append(client.post(f"s{k % 7}", b"secret-x " * sizes.choice((1, 10, 300, 5_000))))
                await asyncio.sleep(0)
            await asyncio.gather(*acks)
        assert secrets_in(path) == {b"secret-x"}
        await asyncio.sleep(10)
        assert secrets_in(path) == set()


@in_system
async def test_an_acked_body_is_erased_even_if_another_message_of_its_batch_is_stuck(system: System, path: Path) -> None:
    pump = PartitionLink.pump
    acked, stuck = (next(f"s{k}" for k in range(99) if partition_of(f"s{k}", PARTITIONS) == number) for number in (0, 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionLink, "pump", lambda link: pump(link) if link.partition == 0 else None)
        async with client_with(system, path) as client:
            pending = client.post(stuck, b"secret-stuck ")
            await client.post(acked, b"secret-acked ")
            await asyncio.sleep(15)
            assert not pending.done()
            assert secrets_in(path) == {b"secret-stuck"}
    async with client_with(system, path) as client:
        await client.send(acked, b"next")
        await client.flush()
    assert await system.bodies(stuck) == [b"secret-stuck "]
    assert await system.bodies(acked) == [b"secret-acked ", b"next"]
