"""Each store is damaged at a different location, in files or on Redis. `trilogue up` alone recovers all data."""

import os
import random
from pathlib import Path
from typing import Any, Protocol

import pytest

from campaigns.runner import shuffled
from local_system.redis_system import RedisSystem
from local_system.system import LocalSystem
from local_system.waiting import eventually
from seeds import seed
from trilogue.client import SyncClient

BACK_S = 900.0
ROOMS = ("kitchen", "hall", "attic")
MESSAGES_EACH = 120
SECTOR_BYTES = 512
ONE_FRAME = ("flip", "zero", "head")
A_WHOLE_STORE = ("cut", "delete", "store.json", "index.db")
"""Kinds of damage that may hit only one store at a time, because one intact copy of each frame must remain."""


class Building:
    """A system and every message that it has acked."""

    def __init__(self, system: LocalSystem) -> None:
        self.system, self.random = system, random.Random(seed())
        self.acked: dict[str, list[bytes]] = {room: [] for room in ROOMS}

    def client(self) -> SyncClient:
        return SyncClient(sender="ann", address=self.system.run_file()["addresses"][0], token=self.system.token)

    def write(self) -> None:
        with self.client() as client:
            for number in range(MESSAGES_EACH):
                for room, bodies in self.acked.items():
                    body = self.random.randbytes(self.random.choice((20, 200, 2000)))
                    (client.send if number % 8 == 0 else client.post)(room, body)
                    bodies.append(body)
            client.drain()

    def check(self) -> None:
        """Assert that no message is lost, and that every store is fully backfilled."""
        with self.client() as client:
            for room, bodies in self.acked.items():
                assert [message.body for message in client.history(room, limit=len(bodies) + 1)] == bodies
        eventually(lambda: not self.system.lacks(), BACK_S, self.system.lacks)
        eventually(lambda: self.system.run("verify").returncode == 0, BACK_S, lambda: self.system.run("verify").stdout)

    def damage(self, kinds: tuple[str, ...]) -> None:
        """Apply one kind of damage to each store, each at a different message."""
        bodies = self.random.sample([body for room in self.acked.values() for body in room[:-8] if len(body) > 100], len(kinds))
        stores = self.random.sample(self.system.stores, len(kinds))
        for store, kind, body in zip(stores, kinds, bodies, strict=True):
            on_redis = isinstance(self.system, RedisSystem) and store.name in self.system.servers
            log = _OnRedis(self.system.client_of(store.name)) if on_redis else _Files(store)
            _hurt(log, store, kind, body, self.random)
            print(f"{store.name}: {kind}")


def _hurt(log: _Segments, store: Path, kind: str, body: bytes, dice: random.Random) -> None:
    if kind == "store.json":
        log.spoil_identity()
        return
    if kind == "index.db":
        for path in store.glob("index.db*"):
            path.unlink()
        return
    segments = log.names()
    segment = next((name for name in segments if body in log.read(name)), segments[-1])
    data = log.read(segment)
    at = max(0, data.find(body))
    if kind == "delete":
        log.delete(segment)
    elif kind == "cut":
        log.cut(segment, at)
    elif kind == "zero":
        log.write(segment, at // SECTOR_BYTES * SECTOR_BYTES, bytes(SECTOR_BYTES))
    else:
        at = dice.randrange(64) if kind == "head" else at + dice.randrange(len(body))
        log.write(segment, at, bytes([data[at] ^ 1 << dice.randrange(8)]))


class _Segments(Protocol):
    """Access to the raw bytes of a store's log on any storage backend."""

    def names(self) -> list[str]: ...
    def read(self, name: str) -> bytes: ...
    def write(self, name: str, at: int, data: bytes) -> None: ...
    def cut(self, name: str, at: int) -> None: ...
    def delete(self, name: str) -> None: ...
    def spoil_identity(self) -> None: ...


class _Files(_Segments):
    def __init__(self, store: Path) -> None:
        self._store = store

    def names(self) -> list[str]:
        return sorted(path.name for path in self._store.glob("journal-*.trl"))

    def read(self, name: str) -> bytes:
        return (self._store / name).read_bytes()

    def write(self, name: str, at: int, data: bytes) -> None:
        with (self._store / name).open("r+b") as file:
            file.seek(at)
            file.write(data)

    def cut(self, name: str, at: int) -> None:
        os.truncate(self._store / name, at)

    def delete(self, name: str) -> None:
        (self._store / name).unlink()

    def spoil_identity(self) -> None:
        (self._store / "store.json").write_bytes(b"rubbish")


class _OnRedis(_Segments):
    def __init__(self, client: Any) -> None:
        self._client = client
        [self._head] = [key.decode() for key in client.keys("trilogue:*}")]

    def names(self) -> list[str]:
        keys = [key.decode() for key in self._client.keys(f"{self._head}:*")]
        return sorted(keys, key=lambda key: int(key.rpartition(":")[2]))

    def read(self, name: str) -> bytes:
        return bytes(self._client.get(name) or b"")

    def write(self, name: str, at: int, data: bytes) -> None:
        self._client.setrange(name, at, data)

    def cut(self, name: str, at: int) -> None:
        self._client.set(name, self.read(name)[:at])

    def delete(self, name: str) -> None:
        self._client.delete(name)

    def spoil_identity(self) -> None:
        self._client.hset(self._head, "identity", "rubbish")


@pytest.fixture
def building(system: LocalSystem) -> Building:
    return Building(system)


@pytest.mark.guarantee("G2", "G11")
@pytest.mark.long
def test_nothing_is_lost_when_each_store_is_damaged_at_a_different_location(
    building: Building,
) -> None:
    """The stores are damaged once while the system runs, and once while it is stopped."""
    system = building.system
    building.write()
    building.damage(("flip", "flip", "flip", "flip"))
    building.check()
    system.down()
    building.damage(("flip", "zero", "head", "cut"))
    system.up()
    building.check()


@pytest.mark.long
@pytest.mark.guarantee("G2", "G11")
def test_every_kind_of_damage_is_repaired_even_after_a_second_crash(building: Building) -> None:
    system, dice = building.system, building.random
    endings = shuffled(("down", "kill"), len(A_WHOLE_STORE), dice)
    crashes_again = shuffled(("yes", "no"), len(A_WHOLE_STORE), dice)
    for kind, ending, again in zip(A_WHOLE_STORE, endings, crashes_again, strict=True):
        building.write()
        building.check()
        if ending == "down":
            system.down()
        else:
            system.kill_everything()
        building.damage((kind, *dice.choices(ONE_FRAME, k=3)))
        system.up()
        if again == "yes":
            system.kill_everything()  # This interrupts the backfill.
            system.up()
        building.check()


@pytest.mark.long
def test_rescue_discards_a_frame_that_no_store_and_no_index_has() -> None:
    bodies = [f"the message number {number}".encode() for number in range(5)]
    with LocalSystem(1) as system:
        building = Building(system)
        with building.client() as client:
            for body in bodies:
                client.send("hall", body)
        system.down()
        for store in system.stores:
            if any(bodies[2] in path.read_bytes() for path in store.glob("journal-*.trl")):
                for kind in ("flip", "index.db"):
                    _hurt(_Files(store), store, kind, bodies[2], building.random)
        done = system.run("rescue", "--accept-loss", "--yes")
        assert "the repair has ended" in done.stdout, done.stdout + done.stderr
        system.up()
        with building.client() as client:
            assert [message.body for message in client.history("hall", after=3)] == bodies[3:]
            assert client.send("hall", b"next").seq == 6
