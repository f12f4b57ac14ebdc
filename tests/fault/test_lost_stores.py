"""Permanent loss of stores. Losing one heals automatically; losing the metadata quorum needs `trilogue rescue`."""

import json
import shutil
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from local_system.system import LocalSystem
from local_system.waiting import eventually
from trilogue import App, Context, SyncClient

pytestmark = pytest.mark.long

BACK_S = 400.0
TEXTS = [f"message {k}" for k in range(1, 6)]


@pytest.fixture
def system(request: pytest.FixtureRequest) -> Iterator[LocalSystem]:
    with LocalSystem(2, getattr(request, "param", ())) as one:
        yield one


def send(system: LocalSystem, *texts: str) -> None:
    for text in texts:
        done = system.run("send", "room", text, "--sender", "ann", "--timeout", "400")
        assert done.returncode == 0, done.stderr


def read(system: LocalSystem) -> list[str]:
    return [line.split("  ")[-1] for line in system.run("tail", "room", "--limit", "100").stdout.splitlines()]


def lose(system: LocalSystem, *stores: str) -> None:
    """Kill these stores and delete their directories before Ray can restart them."""
    pids = [system.pid_of(store) for store in stores]
    for pid in pids:
        system.signal(pid, signal.SIGKILL)
    for store in stores:
        shutil.rmtree(system.data / store)
    for store, pid in zip(stores, pids, strict=True):
        system.until_replaced(store, pid, BACK_S)


def register(system: LocalSystem) -> dict[str, Any]:
    return dict(system.status().get("register", {}))


def is_whole(system: LocalSystem) -> bool:
    """Return whether all partitions are open and the register has three voters with intact state."""
    return system.is_well() and len(register(system)["answering"]) == 3


@pytest.mark.guarantee("G2", "G11")
def test_voters_lost_one_after_another_are_replaced_automatically(system: LocalSystem) -> None:
    send(system, *TEXTS)
    assert system.status()["may_lose"] == {"acks": {"at_once": 1, "in_turn": 1}, "register": {"at_once": 1, "in_turn": 2}}
    for store in ("store-2", "store-3", "store-1"):
        voter_set = register(system)["charter"]
        lose(system, store)
        eventually(lambda before=voter_set: register(system).get("charter", 0) > before, BACK_S, "the voter set changes")
        eventually(lambda: is_whole(system), BACK_S, "the system has recovered")
        eventually(
            lambda: all(
                len(one["ranges"]) == 1 for one in system.status()["actors"].values() if one.get("partition") is not None
            ),
            BACK_S,
            "every replica holds the whole log again",
        )
    assert read(system) == TEXTS
    send(system, "and on")
    assert system.verify()["ok"]


@pytest.mark.guarantee("G2", "G8", "G11")
def test_rescue_recovers_from_quorum_loss_in_a_running_system(system: LocalSystem) -> None:
    send(system, *TEXTS)
    refused = system.run("rescue", "--lost", "store-2", "--yes")
    assert refused.returncode == 1
    assert "it is not lost" in refused.stderr

    lose(system, "store-2", "store-3")
    eventually(lambda: register(system).get("may_lose", 0) == -1, BACK_S, "the quorum is lost")
    shown = system.run("status")
    assert shown.returncode == 1
    assert "UNAVAILABLE until a majority" in shown.stdout

    asked = system.run("rescue", "--lost", "store-2", "--lost", "store-3")
    assert asked.returncode == 2
    assert "pass --yes" in asked.stderr
    done = system.run("rescue", "--lost", "store-2", "--lost", "store-3", "--yes")
    assert done.returncode == 0, done.stderr
    assert "no acked message is lost" in done.stderr
    eventually(lambda: is_whole(system), BACK_S, "the system has recovered")
    assert read(system) == TEXTS
    send(system, "and on")
    assert read(system) == [*TEXTS, "and on"]
    assert system.verify()["ok"]
    assert "nothing to rescue" in system.run("rescue", "--yes").stderr


@pytest.mark.guarantee("G2", "G8", "G11")
def test_rescue_recovers_from_quorum_loss_in_a_stopped_system(system: LocalSystem) -> None:
    """Before the rescue, `up` fails and suggests `trilogue rescue`."""
    send(system, *TEXTS)
    system.down()
    for store in ("store-1", "store-2"):
        shutil.rmtree(system.data / store)
    up = system.try_up()
    assert up.returncode == 1
    assert "trilogue rescue" in up.stderr

    done = system.run("rescue", "--lost", "store-1", "--lost", "store-2", "--yes", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["whole"]
    eventually(lambda: is_whole(system), BACK_S, "the system has recovered")
    assert read(system) == TEXTS
    send(system, "and on")
    assert system.verify()["ok"]
    system.down()


@pytest.mark.parametrize("system", [("--min-copies", "2")], ids=["two copies"], indirect=True)
def test_after_a_rescue_with_loss_a_running_worker_stamps_its_keys(system: LocalSystem, monkeypatch) -> None:
    app = App("bank")

    @app.actor
    @dataclass
    class Account:
        def key(self, ctx: Context) -> str:
            return ctx.key

    monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.status()["addresses"]))
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(system.data / "token"))
    with app.start():
        with SyncClient() as client:
            assert client.actor(Account, "ann").key() == "bank/Account/ann/1"
        lose(system, "store-1", "store-2")
        lost = "--lost", "store-1", "--lost", "store-2"
        done = system.run("rescue", *lost, "--yes", "--accept-loss")
        eventually(lambda: is_whole(system), BACK_S, f"the system has recovered after {done.stdout} {done.stderr}")
        with SyncClient() as client:
            assert client.actor(Account, "bob").key().startswith("bank/Account/bob/1.")
