"""Atomic batches on real processes, while their writer and its stores are killed."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from pathlib import Path
from random import Random
from threading import Event

import pytest

from batch_load import KINDS, BatchLoad
from local_system.bare import PATIENCE_S, BareSystem, serving
from local_system.campaign import seed_of_this_run
from local_system.waiting import eventually
from sizes import full_size
from trilogue.actors.protocol.limits import MIB

VICTIMS = ("writer", "store", "writer", "writer and store", "writer", "store", "everything")


def kill(system: BareSystem, victims: str, writer: str, rng: Random) -> str:
    """`kill -9` the victims at once, and restart them. Return the partition's writer, once the partition is open."""
    epoch, store = system.until(writer, state="open")["epoch"], rng.choice(system.stores)
    names = {"writer": [writer], "store": [store], "writer and store": [writer, store], "everything": [writer, *system.stores]}
    system.kill(*names[victims])
    system.start(*names[victims])
    if victims != "store":
        writer = next(name for name in system.sessions if name != writer)

    def is_open() -> bool:
        if (status := system.status(writer)).get("state") == "spare":  # The Supervisor also repeats a failed takeover.
            system.take(writer, epoch=epoch)
        return status.get("state") == "open" and all(map(system.status, names[victims]))

    eventually(is_open, PATIENCE_S, lambda: f"the partition is open: {system.status(writer)}")
    return writer


@pytest.mark.parametrize("kills", [1, full_size(50)])
@pytest.mark.guarantee("G19")
def test_no_batch_is_partly_visible_or_stored_twice_while_processes_are_killed(tmp_path: Path, kills: int) -> None:
    seed, is_over = seed_of_this_run(), Event()
    print(f"TRILOGUE_FAULT_SEED={seed}")
    load, rng = BatchLoad(Random(seed), is_over.is_set, 0.05, 3 * MIB // 2), Random(seed)

    def inject_faults(system: BareSystem) -> None:
        writer = system.sessions[0]
        for victims in itertools.islice(itertools.cycle(VICTIMS), kills):
            await_progress()
            writer = kill(system, victims, writer, rng)
        await_progress()
        is_over.set()

    def await_progress() -> None:
        wanted = load.counts["plain"] + 5
        eventually(lambda: load.counts["plain"] >= wanted, PATIENCE_S, lambda: f"batches are stored: {load.counts}")

    async def run(system: BareSystem) -> list[str]:
        async with asyncio.timeout(4 * PATIENCE_S), contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(system.client("ann")) for _ in range(3)]
            return (await asyncio.gather(load.run(clients), asyncio.to_thread(inject_faults, system)))[0]

    with serving(tmp_path) as system:
        anomalies = asyncio.run(run(system))
    print(f"{kills} kills: {dict(load.counts)}")
    assert anomalies[:10] == []
    assert min(load.counts[what] for what in (*KINDS, "refused", "repeated")) >= kills // 10
