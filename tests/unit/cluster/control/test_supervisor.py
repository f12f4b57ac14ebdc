"""The Supervisor maintains the desired state, and only forwards routing information that comes from a store."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster import actor_classes
from trilogue.cluster.control.supervisor import Supervisor
from trilogue.cluster.files import ClusterRecord, Desired, Places, RayRun, RunFile, read_run_file
from trilogue.cluster.running.locate import connection_to

TOKEN, CLUSTER, HOST = "secret", "c" * 32, "127.0.0.1"
ROUTE = {"cluster": CLUSTER, "partitions": 1, "writers": {}, "addresses": []}
DEADLINE_S = 600.0


class Actor:
    """A fake actor that responds to requests under `name`."""

    def __init__(self, name: str, pid: int = 4711) -> None:
        info = {"name": name, "role": "store", "cluster": CLUSTER, "pid": pid}
        self.serves: tuple[int, int, str] = (-1, 0, "spare")
        self.plan: list[Any] = []
        self.known_addresses: dict[str, str] = {}
        self.ranges = [(1, ["store-1", "store-2"])]
        self.name, self.orders, self.refusals = name, list[list[int]](), 0
        self.is_unresponsive = False
        self.server = Server(TOKEN, info, self._on_message, lambda _: None, lambda *_: None, DEFAULT_LIMITS)

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        if isinstance(message, wire.Where):
            self.known_addresses = self.known_addresses if message.actors is None else message.actors
            connection.reply(message.id, ROUTE)
        elif isinstance(message, wire.Ping) and not self.is_unresponsive:
            connection.reply(message.id, ["session", self.name, *self.serves])
        elif isinstance(message, wire.Plan):
            self.plan = [*structs.astuple(message)[4:]]
        elif isinstance(message, wire.Status):
            partition, _, state = self.serves
            connection.reply(message.id, {"partition": partition, "state": state, "ranges": self.ranges})
        elif isinstance(message, wire.Take):
            request, partition, epoch = message.id, message.partition, message.epoch
            self.orders.append([partition, epoch])
            if self.refusals:
                self.refusals -= 1
                connection.refuse(request, Code.UNAVAILABLE, "not now")
                return
            self.serves = (partition, epoch + 1, "open")
            connection.reply(request, None)

    async def listen(self, machine: str) -> str:
        await self.server.listen(f"{machine}:0")
        return self.server.address


class World:
    """A fake Ray for the Supervisor: it resolves, creates and kills actors.

    A store runs on its own machine, and a SessionActor on the first machine of `free` that is not drained.
    """

    def __init__(self, desired: Desired) -> None:
        self.addresses: dict[str, str] = {}
        self.actors: dict[str, Actor] = {}
        self.created: list[str] = []
        self.fails = False
        self.written = desired
        self.free = [HOST]
        self.ending: set[str] = set()
        self._loop = asyncio.get_running_loop()

    async def address_of(self, name: str) -> str:
        if name not in self.addresses:
            raise Unavailable(f"{name} is not there yet")
        return self.addresses[name]

    async def start(self, name: str, pid: int = 4711, machine: str = HOST) -> None:
        self.actors[name] = Actor(name, pid)
        self.addresses[name] = await self.actors[name].listen(machine)

    async def lose(self, name: str) -> None:
        del self.addresses[name]
        await self.actors.pop(name).server.close()

    # The Supervisor calls the following methods in a thread, as it does with Ray.

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> str | None:
        self.created.append(name)
        if self.fails:
            raise RuntimeError("Ray says no,\nat length")
        drained = {*self.written.record.drained, *self.ending}
        machine = self.written.places.hosts.get(name) or next(one for one in self.free if one not in drained)
        if machine in drained and not is_needed:
            return None
        asyncio.run_coroutine_threadsafe(self.start(name, machine=machine), self._loop).result(DEADLINE_S)
        return name

    def end(self, name: str) -> None:
        if name in self.actors:  # The test creates the Supervisors itself.
            asyncio.run_coroutine_threadsafe(self.lose(name), self._loop).result(DEADLINE_S)

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        self.written = replace(
            self.written, token=token or self.written.token, record=record._replace(changes=record.changes + 1)
        )
        return self.written

    def newest(self) -> Desired:
        return self.written

    def adopt(self, record: ClusterRecord) -> Desired:
        return replace(self.written, record=record)

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        return record

    def zones(self) -> dict[str, str]:
        return {}

    def releasable(self) -> dict[str, str] | None:
        return None

    def machines(self) -> dict[str, bool]:
        return {machine: machine in self.ending for machine in {*self.free, *self.written.places.hosts.values()}}


@pytest.fixture(autouse=True)
def _unsettled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable an actor's process-wide startup tuning, which would otherwise persist for the whole test run."""
    monkeypatch.setattr("trilogue.cluster.control.supervisor.settle_process", lambda: None)


def desired(run_files: tuple[str, ...] = ()) -> Desired:
    record = ClusterRecord(CLUSTER, 7, 1, 2, 2, "now", 2, 2, 1, places=Places({}, {}))
    return Desired(record, "/data", TOKEN, HOST, run_files)


def in_world(
    test: Callable[[World, Supervisor], Awaitable[None]], run_files: tuple[str, ...] = (), wanted: Desired | None = None
) -> None:
    """Run `test` with a Supervisor in an empty world."""

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            world = World(wanted or desired(run_files))
            await test(world, Supervisor(wanted or desired(run_files), world, world))

    asyncio.run(bounded())


async def until(condition: Callable[[dict[str, Any]], bool], supervisor: Supervisor) -> dict[str, Any]:
    """Wait until the Supervisor's status satisfies `condition`, and return it."""
    pause_s = 0.001
    while not condition(status := await supervisor.status()):
        await asyncio.sleep(pause_s)
        pause_s = min(1.1 * pause_s, 0.025)  # Some conditions take many virtual seconds, and each status costs real time.
    return status


def all_connected(status: dict[str, Any]) -> bool:
    return set(status["watched"].values()) == {"connected"}


def test_missing_actors_are_created_by_name() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        assert sorted(set(world.created)) == ["session-0", "session-1", "store-1", "store-2"]
        where = await supervisor.where()
        assert set(where["addresses"]) == {*world.addresses.values(), await supervisor.ready()}
        assert where["token"] == TOKEN

    in_world(test)


def served_by(name: str | None) -> Callable[[dict[str, Any]], bool]:
    return lambda status: status["partitions"][0]["actor"] == name


def test_partition_goes_to_the_spare_when_its_owner_is_lost() -> None:

    async def test(world: World, supervisor: Supervisor) -> None:
        status = await until(served_by("session-0"), supervisor)
        assert status["partitions"][0]["state"] == "open"
        assert status["spare_sessions"] == ["session-1"]
        spare = world.actors["session-1"]
        started = asyncio.get_running_loop().time()
        await world.lose("session-0")
        while not spare.orders:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        assert asyncio.get_running_loop().time() - started < DEFAULT_LIMITS.supervisor_ping_ms / 1000
        assert spare.orders == [[0, 1]]
        status = await until(served_by("session-1"), supervisor)
        assert (status["partitions"][0]["epoch"], status["failovers"]) == (2, 1)
        await until(lambda status: status["spare_sessions"] == ["session-0"], supervisor)

    in_world(test)


def test_takeover_is_ordered_again_after_the_spare_refuses_it() -> None:
    """The owner's connections stay open, like those of a paused process."""

    async def test(world: World, supervisor: Supervisor) -> None:
        await until(served_by("session-0"), supervisor)
        spare = world.actors["session-1"]
        spare.refusals = 2
        world.actors["session-0"].is_unresponsive = True
        await until(served_by("session-1"), supervisor)
        assert spare.orders == [[0, 1]] * 3

    in_world(test)


def test_lost_actor_is_looked_up_again_before_it_is_recreated() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        world.created.clear()
        former = world.actors["store-1"]
        await world.start("store-1")
        await former.server.close()
        await until(lambda status: status["losses"] == {"store-1": 1} and all_connected(status), supervisor)
        assert world.created == []
        await world.lose("store-1")
        await until(lambda status: status["losses"] == {"store-1": 2} and all_connected(status), supervisor)
        assert "store-1" in world.created

    in_world(test)


@pytest.mark.parametrize("name", ["session-1", "store-1"])
def test_actor_that_restarts_at_the_same_address_is_found_without_waiting_for_the_ray_lookup(name: str) -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        address, is_asked = world.addresses[name], asyncio.Event()

        async def never_responds(_: str) -> str:
            is_asked.set()
            return await asyncio.Future()

        world.address_of = never_responds
        world.created.clear()
        await world.lose(name)
        await is_asked.wait()
        restarted = Actor(name)
        await restarted.server.listen(address)
        status = await until(lambda status: status["watched"][name] == "connected", supervisor)
        assert status["losses"] == {name: 1}
        assert world.created == []

    in_world(test)


def test_peer_that_responds_under_another_name_is_not_accepted_as_the_actor() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        await world.lose("store-1")
        world.create = lambda name, others, **_: name  # type: ignore[method-assign]  # Ray's address is stale
        world.addresses["store-1"] = world.addresses["store-2"]
        status = await until(lambda status: "is not store-1" in status["watched"]["store-1"], supervisor)
        assert status["watched"]["store-2"] == "connected"

    in_world(test)


def test_actor_creation_failure_is_reported_in_one_line_and_retried() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        world.fails = True
        shown = "cannot be created: Ray says no, at length"
        await until(lambda status: status["watched"]["store-1"] == shown, supervisor)
        world.fails = False
        await until(all_connected, supervisor)

    in_world(test)


def test_supervisor_forwards_route_lookups_to_a_store() -> None:
    """It refuses requests for messages."""

    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        async with connection_to(await supervisor.ready(), TOKEN) as connection:
            route = await connection.request(wire.Where())
            assert set(route["addresses"]) >= {*world.addresses.values()}, "it leads to all"
            assert await connection.request(wire.Ping()) == ["supervisor", "supervisor", True, 0]
            with pytest.raises(Refused, match="ask WHERE"):
                await connection.request(wire.History("room", 0, 10))
            await world.lose("store-1")
            await until(lambda status: "store-1" in status["losses"], supervisor)
            assert (await connection.request(wire.Where()))["writers"] == ROUTE["writers"]

    in_world(test)


def test_route_lookup_returns_only_actor_addresses_when_no_store_is_available() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(served_by("session-0"), supervisor)
        world.fails = True
        await world.lose("store-1")
        await world.lose("store-2")
        await until(lambda status: {*status["losses"]} == {"store-1", "store-2"}, supervisor)
        route = await request_to(supervisor, wire.Where())
        assert "writers" not in route
        assert {*route["addresses"]} > {*world.addresses.values()}

    in_world(test)


def test_stores_are_sent_all_actor_addresses_again_after_an_actor_moves() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        own = {"supervisor": await supervisor.ready()}
        await until(all_connected, supervisor)
        for _ in range(2):
            await until(lambda _: {**world.addresses, **own} == world.actors["store-1"].known_addresses, supervisor)
            await world.lose("session-1")
            await until(all_connected, supervisor)

    in_world(test)


def test_supervisor_records_moved_actors_only_in_its_own_systems_run_file(tmp_path: Path) -> None:
    own, foreign = tmp_path / "own.json", tmp_path / "foreign.json"
    ray = RayRun("127.0.0.1:6400")
    RunFile(CLUSTER, "/data", "/data/token", "up", ray, "", {"store-1": "127.0.0.1:1"}, {"store-1": 1}).write(own)
    RunFile("other", "/data", "/data/token", "up", ray, "", {}, {}).write(foreign)
    before = foreign.read_bytes()

    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        noted = read_run_file(own)
        assert noted is not None
        assert noted.actors == {**world.addresses, "supervisor": await supervisor.ready()}
        assert noted.processes["store-1"] == 4711

    in_world(test, (str(own), str(foreign), str(tmp_path / "absent.json")))
    assert foreign.read_bytes() == before
    assert not (tmp_path / "absent.json").exists()


async def request_to(supervisor: Supervisor, request: wire.Request[Any]) -> Any:
    async with connection_to(await supervisor.ready(), TOKEN) as connection:
        return await connection.request(request)


def test_retention_rules_reach_the_session_actors() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        rules = [["order-*", 0, 0], ["log-*", 0, 5]]
        changed = await request_to(supervisor, wire.Change({"keep_rules": rules, "keep_s": 60}))
        assert changed["keep_rules"] == [[], rules]
        status = await until(lambda _: world.actors["session-1"].plan[4:] == [60, 0, [*map(tuple, rules)]], supervisor)
        assert status["keep_rules"] == rules

        await request_to(supervisor, wire.Change({"removed_rules": [""], "keep_s": 0, "keep_bytes": 0}))
        await until(lambda _: world.actors["session-0"].plan[4:] == [0, 0, []], supervisor)

    in_world(test)


def test_the_supervisor_changes_only_the_retention_rules_that_a_request_names() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        bills, typing = ["bill-*", 9_000, 0], ["typing-*", 60, 0]
        await request_to(supervisor, wire.Change({"keep_rules": [bills], "keep_s": 60}))
        await request_to(supervisor, wire.Change({"keep_rules": [typing]}))
        await until(lambda _: world.actors["session-1"].plan[4:] == [60, 0, [(*bills,), (*typing,)]], supervisor)
        with pytest.raises(Refused, match="names no rule"):
            await request_to(supervisor, wire.Change({"keep_rules": []}))
        await request_to(supervisor, wire.Change({"removed_rules": ["bill-*"]}))
        await until(lambda _: world.actors["session-1"].plan[4:] == [60, 0, [(*typing,)]], supervisor)

    in_world(test)


def test_changing_a_running_system_notifies_its_session_actors() -> None:
    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        changed = await request_to(supervisor, wire.Change({"stores": 3, "spare_sessions": 2, "keep_s": 60}))
        assert changed == {"stores": [2, 3], "spare_sessions": [1, 2], "keep_s": [0, 60], "stores_asked": [False, True]}
        status = await until(lambda status: len(status["watched"]) == 6 and all_connected(status), supervisor)
        assert {"store-3", "session-2"} <= status["watched"].keys()
        plan = [["store-1", "store-2", "store-3"], [], 2, 2, 60, 0, []]
        assert [world.actors[name].plan for name in ("session-0", "session-1", "session-2")] == [plan] * 3
        assert await request_to(supervisor, wire.Change({"stores": 3})) == {}, "nothing is written down twice"
        with pytest.raises(Refused, match="removing stores is not supported"):
            await request_to(supervisor, wire.Change({"stores": 2}))
        with pytest.raises(Refused, match="only copies, stores"):
            await request_to(supervisor, wire.Change({"name": "shop"}))

        await request_to(supervisor, wire.Change({"spare_sessions": 1}))
        await until(lambda status: "session-2" not in status["watched"], supervisor)
        await until(lambda status: status["spare_sessions"] == ["session-1"], supervisor)

    in_world(test)


def test_restarted_supervisor_loads_the_changed_cluster_record_before_creating_actors() -> None:
    async def test(world: World, _: Supervisor) -> None:
        world.written = replace(world.written, record=world.written.record._replace(stores=3, changes=7))
        again = Supervisor(desired(), world, world)
        status = await until(lambda status: len(status["watched"]) == 5 and all_connected(status), again)
        assert "store-3" in status["watched"]

    in_world(test)


@pytest.mark.part("core")
def test_machine_can_be_drained_and_undrained_while_the_system_runs() -> None:
    """The partition moves to the spare, and the store is stopped once no partition needs it."""
    one, other, third = "127.0.0.2", "127.0.0.3", "127.0.0.4"
    places = Places({"store-1": one, "store-2": other, "store-3": third}, {})
    wanted = replace(desired(), record=desired().record._replace(stores=3, places=places))

    async def test(world: World, supervisor: Supervisor) -> None:
        world.free = [one, other]
        await until(served_by("session-0"), supervisor)
        await until(all_connected, supervisor)
        with pytest.raises(Refused, match=f"nothing of this system is on 127.0.0.9: name one of {one}, {other}, {third}"):
            await request_to(supervisor, wire.Drain("127.0.0.9", True))
        await request_to(supervisor, wire.Drain(one, True))
        await until(served_by("session-1"), supervisor)
        await until(lambda status: status["spare_sessions"] == ["session-0"], supervisor)
        await until(lambda _: world.actors["session-1"].plan[1] == ["store-1"], supervisor)
        assert [address.rpartition(":")[0] for name, address in world.addresses.items() if "session" in name] == [other] * 2
        assert world.actors["session-1"].plan[:2] == [["store-1", "store-2", "store-3"], ["store-1"]]
        assert "store-1" in world.addresses, "the partition's log needs it"
        with pytest.raises(Refused, match=f"without {other} only 1 disk would be left, and each message needs 2"):
            await request_to(supervisor, wire.Drain(other, True))
        world.actors["session-1"].ranges = [(1, ["store-2", "store-3"])]
        await until(lambda status: status["watched"]["store-1"] == f"{one} is drained", supervisor)
        assert "store-1" not in world.addresses

        await request_to(supervisor, wire.Drain(one, False))
        await until(all_connected, supervisor)
        assert world.actors["session-1"].plan[1] == []
        with pytest.raises(Refused, match="is not drained; drained machines: none"):
            await request_to(supervisor, wire.Drain(one, False))

    in_world(test, wanted=wanted)


def test_a_request_applies_to_the_newest_record_even_if_the_supervisor_has_missed_it() -> None:
    """The other Supervisor may have led for a moment, and its `WRITTEN` may be lost."""
    one, other, third = "127.0.0.2", "127.0.0.3", "127.0.0.4"
    places = Places({"store-1": one, "store-2": other, "store-3": third}, {})
    wanted = replace(desired(), record=desired().record._replace(stores=3, places=places))

    async def test(world: World, supervisor: Supervisor) -> None:
        await until(all_connected, supervisor)
        world.change(world.written.record._replace(drained=(one,)))
        await request_to(supervisor, wire.Drain(one, False))
        assert world.written.record.drained == ()
        world.change(world.written.record._replace(drained=(other,)))
        await request_to(supervisor, wire.BackedUp(0))
        assert world.written.record.drained == (other,)

    in_world(test, wanted=wanted)


def test_machine_that_ray_is_draining_is_evacuated_automatically() -> None:
    one, other = "127.0.0.2", "127.0.0.3"
    record = desired().record._replace(places=Places({"store-1": one, "store-2": other}, {}), stores_asked=True)
    wanted = replace(desired(), record=record, host="127.0.0.4")

    async def test(world: World, supervisor: Supervisor) -> None:
        world.free = [one, other]
        await until(served_by("session-0"), supervisor)
        await until(all_connected, supervisor)
        world.ending = {one}
        await until(served_by("session-1"), supervisor)
        await until(lambda _: world.actors["session-1"].plan[1] == ["store-1"], supervisor)
        assert (await supervisor.status())["drained"] == [one]
        assert world.written.record.drained == (), "it is forgotten with the machine"

    in_world(test, wanted=wanted)


@pytest.mark.guarantee("G11")
def test_the_spare_session_actor_moves_to_another_machine_if_all_session_actors_share_one() -> None:
    one, other = "127.0.0.2", "127.0.0.3"
    record = desired().record._replace(places=Places({"store-1": one, "store-2": other}, {}), stores_asked=True)

    async def test(world: World, supervisor: Supervisor) -> None:
        world.free = [one]
        await until(served_by("session-0"), supervisor)
        world.free = [other]
        await until(lambda _: world.addresses.get("session-1", "").startswith(other), supervisor)
        spread = {name: world.addresses[name] for name in ("session-0", "session-1")}
        await asyncio.sleep(5 * DEFAULT_LIMITS.machines_look_ms / 1000)
        assert spread.items() <= world.addresses.items()
        assert (await supervisor.status())["failovers"] == 0

    in_world(test, wanted=replace(desired(), record=record, host="127.0.0.4"))


@pytest.mark.guarantee("G2", "G11")
def test_store_on_a_drained_machine_is_restarted_while_a_partition_needs_it() -> None:
    """This happens, for example, after a power failure in the middle of a drain."""
    one, other = "127.0.0.2", "127.0.0.3"
    places = Places({"store-1": one, "store-2": other}, {})
    wanted = replace(desired(), record=desired().record._replace(places=places, drained=(one,)))

    async def test(world: World, supervisor: Supervisor) -> None:
        world.free = [other]
        await until(served_by("session-0"), supervisor)
        await until(lambda _: "store-1" in world.addresses, supervisor)
        await world.lose("store-1")
        world.actors["session-0"].serves = (0, 1, "waiting: for store-1")
        await until(lambda _: "store-1" in world.addresses, supervisor)
        world.actors["session-0"].serves = (0, 1, "open")
        world.actors["session-0"].ranges = [(1, ["store-2"])]
        await until(lambda status: status["watched"]["store-1"] == f"{one} is drained", supervisor)
        assert "store-1" not in world.addresses

    in_world(test, wanted=wanted)


@pytest.mark.guarantee("G11")
def test_standby_supervisor_takes_over_when_the_leader_is_unresponsive() -> None:
    machines = Places({"store-1": "127.0.0.2", "store-2": "127.0.0.3"}, {})
    wanted = replace(desired(), record=desired().record._replace(places=machines))

    async def test(world: World, first: Supervisor) -> None:
        second = Supervisor(wanted, world, world, name="supervisor-2")
        world.addresses["supervisor-2"], world.addresses["supervisor"] = await second.ready(), await first.ready()
        await until(all_connected, first)
        status = await until(lambda status: all_connected(status) and served_by("session-0")(status), second)
        assert (status["leads"], (await first.status())["leads"]) == (False, True)
        await world.lose("session-0")
        await until(served_by("session-1"), second)
        assert world.actors["session-1"].orders == [[0, 1]], "one of them has ordered it"
        assert await request_to(second, wire.Change({"keep_s": 60})) == {"keep_s": [0, 60]}
        with pytest.raises(Refused, match="removing stores is not supported"):
            await request_to(second, wire.Change({"stores": 1}))
        await until(lambda status: status["keep_s"] == 60, second)

        await until(all_connected, second)
        world.created.clear()
        await first.rest()  # The first Supervisor reports that it is resting.
        await until(lambda status: status["leads"], second)
        await world.lose("session-1")
        await until(served_by("session-0"), second)
        await until(lambda _: "session-1" in world.created, second)

    in_world(test, wanted=wanted)


@pytest.mark.parametrize("given", [actor_classes.StoreActor, actor_classes.SessionActor, actor_classes.Supervisor])
def test_ray_actor_classes_have_no_methods_on_the_message_path(given: type) -> None:
    """Ray wraps every method of an actor class, and the wrapper costs more than many of our methods."""
    called_through_ray = {"__init__", "ready", "place", "status", "where", "desired", "rest"}
    assert {name for name, _ in inspect.getmembers(given, inspect.isfunction)} <= called_through_ray
