"""The register over real connections in one process: bootstrap, writes, acceptor loss and voter set changes."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.actors.protocol.register.proposal import ValueFound, ValueWritten, VersionConflict
from trilogue.actors.protocol.register.votes import VoterSet
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.store.acceptor import Acceptor

TOKEN = "the token"
STORES = ("store-1", "store-2", "store-3", "store-4")
FOUNDERS = STORES[:3]
DEADLINE_S = 300
QUICK = tuned(register_round_ms=300, register_wait_ms=600)


class Store:
    """An acceptor behind a server, with a log of the requests that it received."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name, self.directory = name, directory
        self.silent = False
        self.asked: list[int] = []

    async def start(self, fresh: str = "") -> None:
        self.directory.mkdir(exist_ok=True)
        fresh = fresh or f"id of {self.name}"
        self.acceptor = Acceptor.open(self.directory, cluster="c", fresh_acceptor=fresh, limits=DEFAULT_LIMITS)
        info = {"role": "store", "name": self.name}
        self.server = Server(TOKEN, info, self._on_message, lambda _: None, lambda *_: None, DEFAULT_LIMITS)
        await self.server.listen("127.0.0.1:0")

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        assert isinstance(message, wire.VoterSet | wire.Found | wire.Prepare | wire.Accept)
        self.asked.append(type(message))
        if not self.silent:
            self.acceptor.serve(connection, message)

    async def stop(self) -> None:
        await self.server.close()
        self.acceptor.close()


class System:
    """Four stores, the connections to them, and clients."""

    def __init__(self, place: Path) -> None:
        self.stores = {name: Store(name, place / name) for name in STORES}
        self.connections: dict[str, Connection] = {}

    async def up(self, *names: str) -> None:
        for name in names:
            await self.stores[name].start()
            await self.connect(name)

    async def connect(self, name: str) -> None:
        address = self.stores[name].server.address
        nothing: Callable[..., None] = lambda *_: None  # noqa: E731
        self.connections[name] = await connect(address, TOKEN, on_message=nothing, on_closed=nothing)

    async def down(self, *names: str) -> None:
        for name in names:
            self.connections.pop(name).close()
            await self.stores[name].stop()

    async def empty(self, name: str) -> None:
        """Delete the store's directory and restart the store under the same name."""
        await self.down(name)
        for path in self.stores[name].directory.iterdir():
            path.unlink()
        await self.stores[name].start(f"another id of {name}")
        await self.connect(name)

    def client(self, limits: Limits = DEFAULT_LIMITS, founders: tuple[str, ...] = FOUNDERS) -> RegisterClient:
        return RegisterClient(founders, self.connections.get, limits, others=lambda: STORES)

    def asked(self, name: str) -> list[int]:
        """Return the request types that the store received since the previous call."""
        asked, self.stores[name].asked = self.stores[name].asked, []
        return asked


def run_scenario(place: Path, scenario: Callable[[System], Coroutine[Any, Any, None]], *up: str) -> None:
    async def bounded() -> None:
        system = System(place)
        async with asyncio.timeout(DEADLINE_S):
            try:
                await system.up(*(up or STORES))
                await scenario(system)
            finally:
                await system.down(*system.connections)

    asyncio.run(bounded())


def test_register_accepts_reads_and_writes_once_it_is_created_on_all_initial_voters(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client()
        assert await client.voter_set() == VoterSet(1, {name: f"id of {name}" for name in FOUNDERS})
        assert await client.read("k") == ValueFound(0, None)
        assert await client.compare_and_set("k", 0, b"a") == ValueWritten(1)
        assert await client.compare_and_set("k", 0, b"b") == VersionConflict(1, b"a", False)
        assert await system.client().read("k") == ValueFound(1, b"a")

    run_scenario(tmp_path, scenario)


def test_added_founders_get_no_voter_set_that_the_first_founder_refuses(tmp_path: Path) -> None:
    """A process that knows only one store creates the register just after another has found none on three stores."""

    async def scenario(system: System) -> None:
        late = system.client()
        tell = late.tell

        async def overtaken(voter_set: VoterSet, stores: tuple[str, ...]) -> frozenset[str]:
            await system.client(founders=STORES[:1]).voter_set()
            return await tell(voter_set, stores)

        late.tell = overtaken
        alone = VoterSet(1, {"store-1": "id of store-1"})
        assert await late.voter_set() == alone
        assert {name for name, store in system.stores.items() if store.acceptor.voter_set not in (None, alone)} == set()

    run_scenario(tmp_path, scenario)


def test_an_emptied_first_store_does_not_look_like_a_new_system_once_stores_were_added(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client(QUICK, founders=STORES[:1])
        client.add_founders(STORES)
        with pytest.raises(Unavailable, match="founding it needs all of store-1, store-2, store-3;"):
            await client.read("k")

    run_scenario(tmp_path, scenario, "store-1")


def test_register_is_not_bootstrapped_while_an_initial_voter_is_missing(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        with pytest.raises(Unavailable, match=r"founding it needs all .* missing: store-3 \(not connected\)"):
            await system.client(QUICK).compare_and_set("k", 0, b"a")
        assert all(store.acceptor.voter_set is None for name, store in system.stores.items() if name != "store-3")
        await system.up("store-3")
        assert await system.client().compare_and_set("k", 0, b"a") == ValueWritten(1)

    run_scenario(tmp_path, scenario, "store-1", "store-2", "store-4")


def test_concurrent_bootstraps_agree(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        clients = [system.client() for _ in range(5)]
        outcomes = await asyncio.gather(*(client.compare_and_set("k", 0, b"%d" % k) for k, client in enumerate(clients)))
        assert sum(isinstance(outcome, ValueWritten) for outcome in outcomes) == 1
        found = await clients[0].read("k")
        assert all(
            outcome in (ValueWritten(1), VersionConflict(found.version, found.data, outcome[-1])) for outcome in outcomes
        )  # type: ignore[misc]

    run_scenario(tmp_path, scenario)


def test_a_write_takes_two_round_trips_to_the_voters_and_a_read_takes_one(tmp_path: Path) -> None:
    """The read writes nothing."""

    async def scenario(system: System) -> None:
        client = system.client()
        await client.voter_set()
        system.asked("store-1")
        assert await client.compare_and_set("k", 0, b"a") == ValueWritten(1)
        assert system.asked("store-1") == [wire.Prepare, wire.Accept]
        assert await client.read("k") == ValueFound(1, b"a")
        assert system.asked("store-1") == [wire.Prepare]

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G11")
def test_dead_or_unresponsive_acceptor_does_not_delay_operations(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        # The timeouts are long, because the operations must finish without waiting for one.
        client = system.client(tuned(register_round_ms=20_000, register_wait_ms=40_000, register_move_ms=40_000))
        await client.voter_set()
        system.stores["store-1"].silent = True
        assert await client.compare_and_set("k", 0, b"a") == ValueWritten(1)
        system.stores["store-1"].silent = False
        await system.down("store-2")
        assert await client.compare_and_set("k", 1, b"b") == ValueWritten(2)
        assert await client.read("k") == ValueFound(2, b"b")

    run_scenario(tmp_path, scenario)


def test_write_without_a_quorum_reports_an_unknown_outcome(tmp_path: Path) -> None:
    """The error names the voters that are unavailable."""

    async def scenario(system: System) -> None:
        client = system.client(QUICK)
        await client.voter_set()
        await system.down("store-1")
        system.stores["store-2"].silent = True
        with pytest.raises(Unavailable, match="may still have been applied") as raised:
            await client.compare_and_set("k", 0, b"a")
        assert "voter set 1 needs 2" in str(raised.value)
        assert "store-1 (not connected)" in str(raised.value)
        assert "store-2 (" in str(raised.value)

    run_scenario(tmp_path, scenario)


def test_operation_resumes_when_the_quorum_returns(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client()
        await client.voter_set()
        await system.down("store-1", "store-2")
        change = asyncio.create_task(client.compare_and_set("k", 0, b"a"))
        system.asked("store-3")
        while wire.VoterSet not in system.stores["store-3"].asked:  # noqa: ASYNC110  # a round has failed
            await asyncio.sleep(0)
        await system.up("store-1")
        assert await change == ValueWritten(1)

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G2")
def test_concurrent_clients_increment_a_counter_without_gaps(tmp_path: Path) -> None:
    async def count(client: RegisterClient, name: str) -> list[int]:
        made = []
        while len(made) < 4:
            found = await client.read("k")
            outcome = await client.compare_and_set("k", found.version, f"{name} {found.version}".encode())
            if isinstance(outcome, ValueWritten):
                made.append(outcome.version)
        return made

    async def scenario(system: System) -> None:
        made = await asyncio.gather(*(count(system.client(), f"c{k}") for k in range(3)))
        assert sorted(version for versions in made for version in versions) == list(range(1, 13))

    run_scenario(tmp_path, scenario)


def test_wiped_acceptor_cannot_vote_until_a_new_voter_set_includes_it(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client()
        assert await client.compare_and_set("k", 0, b"a") == ValueWritten(1)
        await system.empty("store-1")
        assert await client.read("k") == ValueFound(1, b"a")
        system.stores["store-2"].silent = True
        with pytest.raises(Unavailable, match=r"store-1 .*does not vote in voter set 1"):
            await client.compare_and_set("k", 1, b"b", timeout_ms=1_500)
        system.stores["store-2"].silent = False
        moved = await client.move_voter_set(FOUNDERS, ["k"])
        assert moved.number == 2
        assert moved.acceptors["store-1"] == "another id of store-1"
        await system.down("store-2")
        assert (await client.read("k")).version in (1, 2)

    run_scenario(tmp_path, scenario)


@pytest.mark.guarantee("G11")
def test_every_client_follows_a_voter_set_change(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        mover, old = system.client(), system.client()
        assert await old.compare_and_set("k", 0, b"a") == ValueWritten(1)
        await system.down("store-1")
        moved = await mover.move_voter_set(("store-2", "store-3", "store-4"), ["k", "absent"])
        assert moved == VoterSet(2, {name: f"id of {name}" for name in ("store-2", "store-3", "store-4")})
        assert await mover.move_voter_set(("store-2", "store-3", "store-4"), ["k", "absent"]) == moved
        assert await old.compare_and_set("k", 1, b"b") == ValueWritten(2)
        assert await old.voter_set() == moved
        await system.down("store-2")  # Only store-3 remains of voter set 1, but the moved keys are still served.
        fresh = system.client()
        assert await fresh.read("k") == ValueFound(2, b"b")
        assert await fresh.compare_and_set("absent", 0, b"c") == ValueWritten(1)

    run_scenario(tmp_path, scenario)


def test_a_key_that_is_born_later_needs_no_earlier_voter_set(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        mover, stale = system.client(), system.client()
        assert await stale.compare_and_set("k", 0, b"a") == ValueWritten(1)
        await mover.move_voter_set(("store-2", "store-3", "store-4"), ["k"])
        mover.births = stale.births = {"new": 2}
        assert await stale.compare_and_set("new", 0, b"b") == ValueWritten(1), "it must not write under voter set 1"
        await system.down("store-1", "store-2")
        assert await mover.read("new") == ValueFound(1, b"b")
        mover.births = {"newer": 2}
        assert await mover.read("newer") == ValueFound(0, None)

    run_scenario(tmp_path, scenario)


@pytest.mark.parametrize("last", [wire.Found, wire.Prepare], ids=["decided", "told"])
def test_interrupted_voter_set_change_is_finished_by_another_client(tmp_path: Path, last: type) -> None:
    async def scenario(system: System) -> None:
        mover, other = system.client(), system.client()
        assert await mover.compare_and_set("k", 0, b"a") == ValueWritten(1)
        chosen = VoterSet(2, {name: f"id of {name}" for name in STORES[1:]})
        moving = asyncio.create_task(mover.move_voter_set(STORES[1:], ["k"]))
        while last not in system.stores["store-4"].asked:  # noqa: ASYNC110  # it is the only new voter
            await asyncio.sleep(0)
        moving.cancel()
        assert await other.move_voter_set(FOUNDERS[:2], ["k"]) in (chosen, VoterSet(3, {n: f"id of {n}" for n in FOUNDERS[:2]}))
        assert await system.client().read("k") == ValueFound(1, b"a")
        assert system.stores["store-4"].acceptor.voter_set is not None

    run_scenario(tmp_path, scenario)


def test_concurrent_changes_never_give_two_voter_sets_the_same_number(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        first, second = system.client(), system.client()
        await first.compare_and_set("k", 0, b"a")
        moved = await asyncio.gather(first.move_voter_set(STORES[1:], ["k"]), second.move_voter_set(STORES[:1], ["k"]))
        by_number = {voter_set.number: voter_set for voter_set in moved}
        assert all(by_number[voter_set.number] == voter_set for voter_set in moved)
        assert await system.client().read("k") == ValueFound(1, b"a")

    run_scenario(tmp_path, scenario)


def test_voter_set_survives_a_restart_of_all_stores(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        client = system.client()
        await client.compare_and_set("k", 0, b"a")
        await client.move_voter_set(STORES[1:], ["k"])
        await system.down(*STORES)
        await system.up(*STORES)
        assert await client.read("k") == ValueFound(1, b"a")
        assert (await system.client().voter_set()).number == 2

    run_scenario(tmp_path, scenario)


def test_oversized_value_is_refused_before_any_request_is_sent(tmp_path: Path) -> None:
    async def scenario(system: System) -> None:
        with pytest.raises(ProtocolError, match="at most"):
            await system.client().compare_and_set("k", 0, bytes(DEFAULT_LIMITS.register_data_bytes_max + 1))
        assert system.asked("store-1") == []

    run_scenario(tmp_path, scenario)
