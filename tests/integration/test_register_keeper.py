"""The Supervisor's voter management over real connections: a lost voter is replaced, and writers follow."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.register.proposal import ValueFound, ValueWritten
from trilogue.actors.protocol.register.votes import VoterSet
from trilogue.cluster.control.register_keeper import RegisterKeeper

from .test_register_client import FOUNDERS, STORES, System, run_scenario

KEYS = ("k", "absent")
QUICK = tuned(register_look_ms=20, register_gone_ms=300)


def keeper_of(system: System) -> RegisterKeeper:
    return RegisterKeeper(STORES, KEYS, QUICK, system.connections.get)


async def until(keeper: RegisterKeeper, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    while not condition(status := keeper.status()):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return status


@pytest.mark.guarantee("G11")
def test_stores_wiped_one_after_another_rejoin_the_voter_set_without_data_loss(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        writer = system.client()
        assert await writer.compare_and_set("k", 0, b"a") == ValueWritten(1)
        keeper = keeper_of(system)
        for number, name in enumerate(FOUNDERS, 2):
            await system.empty(name)
            keeper.poll_soon()
            status = await until(keeper, lambda status, number=number: status["charter"] == number)  # type: ignore[misc]
            assert set(status["stores"]) == set(FOUNDERS)
        assert await writer.read("k") == ValueFound(1, b"a")
        assert await writer.compare_and_set("k", 1, b"b") == ValueWritten(2)
        assert await system.client().compare_and_set("absent", 0, b"c") == ValueWritten(1)

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G11")
def test_a_voter_is_replaced_by_the_spare_only_if_it_does_not_return_in_time(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        await system.client().compare_and_set("k", 0, b"a")
        keeper = keeper_of(system)
        await until(keeper, lambda status: status["charter"] == 1 and status["may_lose"] == 1)
        await system.down("store-1")
        await until(keeper, lambda status: status["may_lose"] == 0)
        await system.up("store-1")
        status = await until(keeper, lambda status: status["may_lose"] == 1)
        assert (status["charter"], status["moves"]) == (1, 0)
        await system.down("store-1")
        status = await until(keeper, lambda status: status["charter"] == 2)
        assert status["stores"] == ["store-4", "store-2", "store-3"]
        await system.down("store-2")
        assert await system.client().read("k") == ValueFound(1, b"a")

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G2")
def test_an_interrupted_voter_set_change_is_finished_before_the_old_set_is_retired(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        mover = system.client()
        await mover.compare_and_set("k", 0, b"a")
        await mover.move_voter_set(STORES[1:], ())  # No key is moved.
        keeper = keeper_of(system)
        await until(keeper, lambda _: keeper.settled == 2)
        await system.down("store-2")
        assert await system.client().read("k") == ValueFound(1, b"a")

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G8")
def test_quorum_loss_is_reported_and_the_voter_set_is_unchanged(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        await system.client().compare_and_set("k", 0, b"a")
        keeper = keeper_of(system)
        await until(keeper, lambda status: status["may_lose"] == 1)
        await system.down("store-1", "store-2")
        status = await until(keeper, lambda status: status["lost"])
        assert set(status["gone"]) == {"store-1", "store-2"}
        assert (status["charter"], status["may_lose"]) == (1, -1)

    run_scenario(tmp_path, scenario)


def test_every_store_is_notified_of_the_newest_voter_set(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client()
        await client.compare_and_set("k", 0, b"a")
        keeper_of(system)
        while system.stores["store-4"].acceptor.voter_set != VoterSet(1, {n: f"id of {n}" for n in FOUNDERS}):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    run_scenario(tmp_path, scenario)
