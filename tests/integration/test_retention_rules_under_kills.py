"""Retention by session name while real processes are killed, and with a store of the previous release."""

import asyncio
from pathlib import Path

import pytest

from local_system.bare import NEW, PATIENCE_S, BareSystem
from retention_model import RetentionModel
from sizes import full_size
from trilogue.actors.protocol.limits import tuned
from trilogue.client import RetentionRule

LOOKS_OFTEN = tuned(retention_look_ms=50, member_grace_ms=500)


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
