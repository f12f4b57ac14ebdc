"""Retention by session name while real processes are killed, and with a store of the previous release."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import releases
from local_system.bare import NEW, PATIENCE_S, BareSystem
from retention_model import RetentionModel, first_available
from sizes import full_size
from trilogue.actors.protocol.limits import Limits
from trilogue.client import RetentionRule

LOOKS_OFTEN = Limits(retention_look_ms=50, member_grace_ms=500)


@pytest.mark.guarantee("G18")
@pytest.mark.parametrize("kills", [1, full_size(10)])
def test_each_new_writer_deletes_only_what_its_rules_allow(tmp_path: Path, kills: int) -> None:
    model = RetentionModel(kills)
    model.rules, model.keep_bytes = [["order-*", 0, 0], ["log-*", 0, 2]], 1

    def start_writer(number: int) -> None:
        rules = tuple(map(RetentionRule._make, model.rules))
        system.record = system.record._replace(keep_rules=rules, keep_s=model.keep_s, keep_bytes=model.keep_bytes)
        system.start(f"session-{number}")
        system.take(f"session-{number}", epoch=number)
        system.until(f"session-{number}", state="open")

    async def send_and_check() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            await model.send(client)
            await model.check(client)

    record = NEW._replace(copies=1, min_copies=1)
    with BareSystem(tmp_path, stores=1, sessions=kills + 1, record=record, limits=LOOKS_OFTEN) as system:
        system.start("store-1")
        for number in range(kills + 1):
            if number:
                system.kill(f"session-{number - 1}")
                system.restart("store-1")
                model.change()
            start_writer(number)
            asyncio.run(send_and_check())


@pytest.mark.long
def test_retention_rules_wait_until_an_old_store_is_upgraded(tmp_path: Path) -> None:
    async def firsts(*, sends: bool) -> list[int]:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            for session in ("order-1", "other") * sends:
                await client.send(session, b"body")
            while not sends and await first_available(client, "other") == 1:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            return [await first_available(client, session) for session in ("order-1", "other")]

    record = NEW._replace(keep_bytes=1, keep_rules=(RetentionRule("order-*"),), copies=1, min_copies=1)
    with BareSystem(tmp_path, stores=1, sessions=1, record=record, limits=LOOKS_OFTEN) as system:
        system.start("store-1", code=releases.install(releases.PREVIOUS, tmp_path / "old"))
        system.start("session-0")
        system.take("session-0")
        system.until("session-0", retention_waits_for=["store-1"])
        assert asyncio.run(firsts(sends=True)) == [1, 1]
        system.restart("store-1")
        assert asyncio.run(firsts(sends=False)) == [1, 2]
        assert system.parse_errors() == []
