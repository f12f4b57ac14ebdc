"""What `trilogue status` reports about a system, and the advice that it gives."""

import asyncio
from typing import Any

import pytest

from statuses import actor_status
from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.health.problems import (
    clock_problems,
    head_problems,
    low_priority,
    margins_in_words,
    missing_actors,
    system_problems,
)
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather, healthy, is_change_complete, margins, register_of

KEEPERS = ["store-1", "store-2", "store-3"]


def store(voter_set: int = 1, *, member: bool = True) -> dict[str, Any]:
    return {"register": {"acceptor": "x", "charter": voter_set, "acceptors": KEEPERS, "member": member}}


def partition(members: int = 3, spares: int = 1, state: str = "open") -> dict[str, Any]:
    return {"state": state, "stores": ["s"] * members, "spares": ["s"] * spares}


def register(answering: int) -> dict[str, Any]:
    return {"charter": 1, "stores": KEEPERS, "answering": KEEPERS[:answering], "may_lose": answering - 2}


def test_a_voter_that_lost_its_state_or_does_not_respond_is_not_counted() -> None:
    stores = {"store-1": store(), "store-2": store(member=False), "store-4": store(member=False)}
    assert register_of(stores) == {"charter": 1, "stores": KEEPERS, "answering": ["store-1"], "may_lose": -1}
    assert register_of({"store-1": {"register": "not open"}})["may_lose"] is None
    assert register_of({"store-1": store(voter_set=0, member=False)})["may_lose"] is None


def test_the_newest_voter_set_is_reported() -> None:
    old = {"register": {"charter": 1, "acceptors": ["store-9"], "member": True}}
    found = register_of({"store-1": store(2), "store-2": store(2), "store-9": old})
    assert (found["charter"], found["answering"]) == (2, ["store-1", "store-2"])


@pytest.mark.parametrize(
    ("members", "spares", "min_copies", "answering", "there", "acks", "of_register"),
    [
        (3, 1, 3, 3, 4, (1, 1), (1, 2)),  # the default
        (3, 0, 3, 3, 3, (0, 0), (1, 1)),  # no spare store
        (3, 0, 2, 3, 3, (1, 1), (1, 1)),  # min_copies=2
        (3, 2, 2, 3, 5, (1, 3), (1, 3)),  # More spares do not raise the margin for simultaneous losses.
        (3, 1, 3, 2, 3, (0, 1), (0, 1)),  # One voter is down: it is replaced if there is time.
        (1, 3, 1, 3, 4, (0, 0), (1, 2)),  # one copy
        (2, 0, 3, 3, 3, (0, 0), (1, 1)),  # fewer replicas than `min_copies`
    ],
)
def test_status_computes_how_many_stores_may_be_lost_from_the_replicas_spares_and_voters(
    members: int, spares: int, min_copies: int, answering: int, there: int, acks: tuple[int, int], of_register: tuple[int, int]
) -> None:
    found = margins([partition(members, spares), partition(3, 3)], register(answering), there, min_copies)
    assert (found["acks"]["at_once"], found["acks"]["in_turn"]) == acks
    assert (found["register"]["at_once"], found["register"]["in_turn"]) == of_register


def test_status_gives_no_number_of_stores_that_may_be_lost_once_a_partition_or_the_quorum_has_stopped() -> None:
    found = margins([partition(state="waiting: …")], register(1), 4, 3)
    assert found == {"acks": {"at_once": None, "in_turn": None}, "register": {"at_once": None, "in_turn": None}}
    assert "already stopped" in margins_in_words(found)
    assert margins([partition()], register(1), 4, 3)["acks"] == {"at_once": 0, "in_turn": 0}
    assert margins([], register(3), 4, None)["acks"]["at_once"] is None


def test_tolerable_store_losses_are_described_in_one_line() -> None:
    found = margins([partition()], register(3), 4, 3)
    assert (
        margins_in_words(found) == "before acks stop: 1 one after another, 1 at once; "
        "before the metadata quorum stops: 2 one after another, 1 at once"
    )
    assert "before acks stop: none" in margins_in_words(margins([partition(3, 0)], register(3), 3, 3))


def text_of(find: Any, status: Any) -> str:
    return "".join(one.text for one in find(status))


def test_status_warns_of_clock_jumps_and_of_a_log_time_that_is_far_ahead() -> None:
    status = {
        "partitions": [{"partition": 0, "actor": None, "clock_ahead_s": 3600.0}, {"partition": 1, "clock_ahead_s": 0.2}],
        "stores": [
            {"name": "store-1", "clock_jump_s": 31536000.0},
            {"name": "store-2", "clock_jump_s": -60.0},
            {"name": "store-3", "clock_jump_s": 0.0},
        ],
    }
    log, ahead, back = (one.text for one in clock_problems(status))
    assert log.startswith("partition 0: new messages get timestamps 1:00:00 ahead")
    assert ahead.startswith("store-1: its machine's clock has jumped ahead by 365 days")
    assert back.startswith("store-2: its machine's clock has jumped back by 0:01:00")


def test_status_names_the_setting_to_change_when_actors_run_at_low_cpu_priority() -> None:
    actors = {"store-1": {"role": "store", "niceness": 15}, "supervisor": {"role": "supervisor"}}
    assert "RAY_worker_niceness=0" in text_of(low_priority, actors)
    assert text_of(low_priority, actors | {"store-1": {"role": "store", "niceness": 0}}) == ""


def test_adding_stores_is_complete_once_the_new_stores_are_open() -> None:
    """Missing old stores do not delay it."""
    status = {"partitions": [partition()], "stores": [{"name": "store-5", "state": "open"}], "missing": ["store-2"]}
    assert is_change_complete(status, ["store-5"])
    assert not is_change_complete(status, ["store-5", "store-6"])
    assert not is_change_complete(status | {"partitions": [partition(state="waiting")]}, [])


def test_changing_the_number_of_spares_is_complete_once_exactly_that_many_are_running() -> None:
    status = {"partitions": [partition()], "stores": [], "actors": {"session-1": {}, "session-2": {}}}
    changes = [(1, 2), (1, 3), (3, 2), (3, 1)]
    assert [is_change_complete(status, [], 0, spares) for spares in changes] == [True, False, True, False]


# ---------------------------------------------------------------------- the same status from any address


class Actor:
    """A fake actor that responds to STATUS and WHERE."""

    def __init__(self, name: str, **status: Any) -> None:
        self.status = actor_status(**{"name": name, "state": "open", **status})
        self.route: dict[str, Any] = {"cluster": "c", "partitions": 1, "addresses": []}
        self.server = Server("token", {"name": name}, self._answer, lambda _: None, lambda *_: None, DEFAULT_LIMITS)

    async def start(self) -> str:
        await self.server.listen("127.0.0.1:0")
        self.status["address"] = self.server.address
        return self.server.address

    def _answer(self, connection: Connection, message: list[Any]) -> None:
        connection.reply(message.id, self.status if isinstance(message, wire.Status) else self.route)


def session(name: str, epoch: int) -> Actor:
    return Actor(
        name, role="session", partition=0, epoch=epoch, members=["store-1"], spares=[], copies=1, committed=5, floor=0,
        hot_sessions=0, clock_ahead_s=0.0, min_copies=1, keep_s=60, keep_bytes=0,
    )  # fmt: skip


def test_every_actor_reports_the_same_status_even_if_it_missed_a_failover() -> None:
    """The stale store knows the old writer and other addresses to query. The writer with the higher epoch is reported."""

    async def ask() -> None:
        old, new = session("session-0", 1), session("session-1", 2)
        facts = {"data": "/data", "started_by": "up", "ray": {"address": "h:1", "temp_dir": ""}, "logs": "/logs"}
        supervisor = Actor("supervisor", role="supervisor", leads=True, watched={"store-1": "connected"}, run=facts, keep_s=60)
        stale = Actor("store-1", role="store", directory="/data/store-1", partitions={})
        at = {actor.status["name"]: await actor.start() for actor in (old, new, supervisor, stale)}
        stale.route |= {"writers": {0: [1, at["session-0"]]}, "addresses": [at["session-0"], at["supervisor"]], "actors": at}
        new.route |= {"writers": {0: [2, at["session-1"]]}}
        supervisor.route |= {"writers": {0: [2, at["session-1"]]}, "addresses": [*at.values()]}
        found = [await gather(LocatedSystem([at[name]], "token", None)) for name in ("store-1", "supervisor")]
        assert found[0] == found[1]
        assert (found[0]["partitions"][0]["actor"], found[0]["partitions"][0]["epoch"]) == ("session-1", 2)
        assert (found[0]["data"], found[0]["missing"], found[0]["retention"]["keep_s"]) == ("/data", [], 60)

        await supervisor.server.close()
        stale.route["addresses"] = [*at.values()]  # as if the Supervisor had sent the store these addresses
        without = await gather(LocatedSystem([at["store-1"]], "token", None))
        assert without["missing"] == ["supervisor"]
        assert without["retention"]["keep_s"] == 60, "a partition's owner knows the retention too"

    asyncio.run(ask())


def test_a_restarted_store_is_polled_until_it_knows_the_other_addresses() -> None:
    async def ask() -> None:
        store, owner = Actor("store-1", role="store", directory="/data/store-1", partitions={}), session("session-0", 1)
        at = [await actor.start() for actor in (store, owner)]
        store.route["addresses"] = [at[0]]
        asyncio.get_running_loop().call_later(DEFAULT_LIMITS.supervisor_look_ms / 2000, store.route["addresses"].append, at[1])
        assert (await gather(LocatedSystem([at[0]], "token", None)))["partitions"][0]["actor"] == "session-0"

    asyncio.run(ask())


# ---------------------------------------------------------------------- advice


def test_an_unresponsive_actor_is_named_with_the_reason_and_advice() -> None:
    watched = {"store-2": "connected", "store-3": "waits for 10.0.0.3: no Ray node is alive there"}
    supervisor = actor_status("supervisor", watched=watched, processes={"store-2": 4711})
    assert text_of(missing_actors, {"missing": [], "actors": {}}) == ""
    hangs = text_of(missing_actors, {"missing": ["store-2"], "actors": {"supervisor": supervisor}})
    assert "store-2 (connected)" in hangs
    assert "`kill -9 4711` on its machine" in hangs
    away = text_of(missing_actors, {"missing": ["store-3"], "actors": {"supervisor": supervisor}})
    assert "store-3 (waits for 10.0.0.3: no Ray node is alive there)" in away
    assert "kill" not in away
    alone = {"missing": ["supervisor"], "actors": {}, "data": "/data", "ray": {"address": "h:1", "temp_dir": "/tmp/ray"}}
    assert "Ray's head is down: `trilogue up --data /data`" in text_of(missing_actors, alone)


def test_a_lost_ray_head_is_reported_before_ray_stops_the_actors() -> None:
    own: dict[str, Any] = {"data": "/data", "ray": {"address": "h:1", "temp_dir": "/tmp/ray", "answers": True}}
    assert text_of(head_problems, own) == text_of(head_problems, {"ray": None}) == ""
    own["ray"]["answers"] = False
    assert text_of(head_problems, own).endswith("after losing it: `trilogue up --data /data`")
    own["ray"]["temp_dir"] = ""
    assert "no actor, worker or gateway can restart" in text_of(head_problems, own)
    assert "an empty head stops all actors" in text_of(head_problems, own)
    without_head = {**own, "missing": ["store-1"], "actors": {"supervisor": actor_status("supervisor")}}
    assert text_of(missing_actors, without_head) == "not responding: store-1: nothing restarts until Ray's head is back"
    assert not healthy({**own, "missing": [], "partitions": [], "stores": []})


def test_a_lost_metadata_quorum_is_reported_with_the_exact_rescue_command() -> None:
    found = {"register": register(1) | {"gone": {}}, "missing": ["session-1", "store-4"], "actors": {}}
    printed = next(system_problems(found, ("--data", "/my data"))).text
    assert "UNAVAILABLE until a majority" in printed
    assert printed.endswith("`trilogue rescue --data '/my data' --lost store-2 --lost store-3 --lost store-4`")
    found |= {"register": register(2) | {"gone": {}}, "partitions": [partition(state="closed") | {"partition": 0}]}
    assert "quorum" not in next(system_problems(found)).text
