"""An outcome is kept for as long as an actor awaits it, and no longer."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue.actors.protocol.format.records import EXPIRY, Expiry, ExpiryRule
from trilogue.actors.session.retention import expiry_rules
from trilogue.client import CallFailed, NoResult
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import partition_for
from trilogue.cluster import App, Context
from trilogue.durable.bookkeeping.kept_outcomes import release_kept
from trilogue.durable.management import operator_commands
from trilogue.durable.replay.continuing import awaited_calls

labs, clinics = App("labs"), App("clinics")


@labs.actor
@dataclass
class Lab:
    def analyse(self, sample: str) -> str:
        if sample == "spoilt":
            raise ValueError("no result for spoilt")
        return f"result for {sample}"


@clinics.actor
@dataclass
class Patient:
    async def examine(self, ctx: Context, sample: str) -> str:
        try:
            return await ctx.actor(Lab, "l").analyse.options(timeout_s=None)(sample)
        except CallFailed as error:
            return str(error)


async def lab_partition(system):
    return await partition_for(parts_of(system.client), "labs", "Lab/l")


async def kept_bytes(system) -> bytes:
    access, names = await lab_partition(system)
    [(name, head)] = (await access.heads([names.kept_outcomes("Lab/l")])).items()
    return b"".join(body for run in await access.whole(name, head) for body in run.bodies)


async def pause_until_expired(system, id: str, sample: str):
    """Pause a caller while its call ends, many others end too, and retention deletes all but the patients' messages."""
    async with system.working(clinics):
        handle = await system.client.actor(Patient, id).examine.start(sample)
        await asyncio.sleep(1)
        await operator_commands.order(system.client, "clinics", f"Patient/{id}", "pause")
        await asyncio.sleep(1)
        async with system.working(labs):
            for k in range(35):
                await system.client.actor(Patient, k).examine("others")
    for actor in system.session_actors:
        partition = actor._services.partition
        rules = expiry_rules(partition.log.committed, partition.log.committed, [ExpiryRule("Patient/*", 0)])
        await partition.append(Expiry(EXPIRY, rules, partition.time.now_us()))
    with pytest.raises(NoResult):
        await system.client.actor(Lab, "l").analyse.result(1)
    return handle


@pytest.mark.part("core")
@pytest.mark.parametrize(("id", "sample", "partitions"), [("ann", "blood", 2), ("long" * 50, "spoilt", 4)], ids=["a", "b"])
@in_system
async def test_a_paused_caller_gets_an_expired_outcome_and_holds_no_others(system, id, sample, partitions):
    handle = await pause_until_expired(system, id, sample)
    if partitions > 2:
        await system.divide(partitions)
        await system.client.heads(["Lab/l"])
    assert b"others" in await kept_bytes(system)
    for _ in range(2):
        await release_kept(*await lab_partition(system), awaited_calls)
    assert b"others" not in await kept_bytes(system)
    async with system.working(clinics):
        await operator_commands.order(system.client, "clinics", f"Patient/{id}", "resume")
        assert f"result for {sample}" in await handle.result()
    async with system.working(labs):
        await asyncio.sleep(20)
    assert await kept_bytes(system) == b""


@pytest.mark.part("programs")
@in_system
async def test_forgetting_an_actor_deletes_its_kept_outcomes(system):
    await pause_until_expired(system, "ann", "blood")
    assert b"blood" in await kept_bytes(system)
    await system.client.forget("Lab/l")
    assert await kept_bytes(system) == b""
