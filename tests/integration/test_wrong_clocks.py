"""Real processes cope with server wall clocks that are briefly wrong, or were wrong in the past."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from local_system.bare import BareSystem
from trilogue.client import Ack, Message

YEAR_S = 365 * 24 * 3600
PATIENCE_S = 600


@pytest.fixture
def system(tmp_path: Path) -> Iterator[BareSystem]:
    """Three stores, a SessionActor that serves the partition, and a spare."""
    with BareSystem(tmp_path, stores=3, sessions=2) as system:
        start(system, "session-0")
        yield system


def start(system: BareSystem, session: str) -> None:
    system.start(*system.stores, *system.sessions)
    system.take(session)
    system.until(session, state="open")


def order(system: BareSystem, key: str) -> Ack:
    async def send() -> Ack:
        async with asyncio.timeout(PATIENCE_S), system.client("shop") as client:
            return await client.send("s", b"order", key=key)

    return asyncio.run(send())


def newest(system: BareSystem) -> Message:
    async def read() -> Message:
        async with asyncio.timeout(PATIENCE_S), system.client("shop") as client:
            return (await client.history("s", last=1))[0]

    return asyncio.run(read())


@pytest.mark.fault("Clocks are wrong")
@pytest.mark.guarantee("G5")
def test_clocks_briefly_a_year_ahead_have_no_effect_even_during_a_takeover(
    system: BareSystem,
) -> None:
    assert not order(system, "7").duplicate
    system.set_clocks(YEAR_S)
    assert order(system, "7").duplicate
    system.kill("session-0")
    system.take("session-1")
    system.until("session-1", state="open")
    assert order(system, "7").duplicate
    assert not order(system, "8").duplicate
    assert newest(system).stored_at_us < (time.time() + PATIENCE_S) * 1_000_000
    system.set_clocks(0)
    assert order(system, "7").duplicate
    assert order(system, "8").duplicate


@pytest.mark.guarantee("G5")
def test_idempotency_keys_survive_a_restart_with_all_clocks_a_year_ahead(system: BareSystem) -> None:
    order(system, "7")
    system.kill(*system.stores, *system.sessions)
    system.set_clocks(YEAR_S)  # All processes start with the wrong time, so none can detect it.
    start(system, "session-0")
    order(system, "8")
    system.kill(*system.stores, *system.sessions)
    system.set_clocks(0)
    start(system, "session-1")
    assert system.status("session-1")["clock_ahead_s"] > YEAR_S - 24 * 3600
    assert order(system, "7").duplicate
    assert order(system, "8").duplicate
