"""Patterns, listings, times, batches, headers, retention rules and datasets together, while real processes are killed."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from random import Random
from threading import Event

import pytest

from features.checker import Policy, Record
from features.load import FeatureLoad
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from local_system.campaign import seed_of_this_run
from local_system.waiting import eventually
from sizes import full_size
from trilogue.client import Limits, RetentionRule

from .test_batches_under_kills import VICTIMS, kill

RULES = (RetentionRule("order-*"), RetentionRule("log-*", last=5), RetentionRule("token-*", keep_s=2))


@pytest.mark.long
@pytest.mark.guarantee("G15", "G17", "G18", "G19", "G20")
@pytest.mark.parametrize("kills", [7, full_size(50)])
def test_all_features_used_at_once_keep_their_guarantees_while_processes_are_killed(tmp_path: Path, kills: int) -> None:
    seed, is_over = seed_of_this_run(), Event()
    print(f"TRILOGUE_FAULT_SEED={seed}")
    record = Record([Policy(RULES, 0, began=0)], clock_error_s=1)
    load, rng = FeatureLoad(Random(seed), record, is_over.is_set, 0.2), Random(seed)

    def inject_faults() -> None:
        writer = system.sessions[0]
        for victims in itertools.islice(itertools.cycle(VICTIMS), kills):
            wanted = load.counts["post"] + 15
            eventually(lambda wanted=wanted: load.counts["post"] >= wanted, PATIENCE_S, "messages are stored")
            writer = kill(system, victims, writer, rng)
        is_over.set()

    async def run() -> list[str]:
        async with asyncio.timeout(4 * PATIENCE_S), system.client("ann") as writer, system.client("bob") as reader:
            work = load.run(writer, reader, ",".join(system.addresses), TOKEN, PATIENCE_S)
            return (await asyncio.gather(work, asyncio.to_thread(inject_faults)))[0]

    limits = Limits(retention_look_ms=300, erase_every_ms=2_000)
    with BareSystem(tmp_path, stores=3, sessions=2, record=NEW._replace(keep_rules=RULES), limits=limits) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        anomalies = asyncio.run(run())
    print(f"{kills} kills: {dict(load.counts)}")
    assert anomalies[:10] == []
    assert [what for what in ("followed", "dataset rows", "searches", "send_batch") if load.counts[what] < kills] == []
