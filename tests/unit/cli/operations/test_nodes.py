"""How `trilogue nodes` describes a system's machines."""

import asyncio
import contextlib
import itertools
import json
from typing import Any
from unittest import mock

import pytest

from statuses import actor_status
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.format.refusals import Code
from trilogue.cli.operations import nodes
from trilogue.cli.operations.nodes import machines_of
from trilogue.client import Unavailable
from trilogue.cluster.config.placement import drained, undrained
from trilogue.cluster.files import ClusterRecord, fields_of
from trilogue.cluster.running import changes

ONE, TWO, GONE = "10.0.0.1", "10.0.0.2", "10.0.0.3"


def status(drained: list[str], stores: list[str]) -> dict[str, Any]:
    """Build a status with one partition whose log starts on store-1 and continues on `stores`. store-3's machine is down."""
    places = {"store-1": ONE, "store-2": TWO, "store-3": GONE}
    session = {"role": "session", "partition": 0, "ranges": [(1, ["store-1"]), (9, stores)], "address": f"{TWO}:3"}
    actors = {
        "store-1": {"role": "store", "address": f"{ONE}:1"},
        "store-2": {"role": "store", "address": f"{TWO}:1"},
        "session-0": session,
        "supervisor": {"role": "supervisor", "address": f"{ONE}:2", "machines": places, "drained": drained},
    }
    actors = {name: actor_status(**one) for name, one in actors.items()}
    return {"actors": actors, "register": {"stores": ["store-1", "store-2", "store-3"]}}


def test_each_machine_is_listed_with_its_actors_copies_and_votes() -> None:
    one, two, gone = machines_of(status([], ["store-2", "store-3"]))
    assert (one["machine"], one["state"], one["actors"], one["copies"]) == (ONE, "in use", ["store-1", "supervisor"], 1)
    assert (two["partitions"], two["votes"]) == ([0], 1)
    assert (gone["state"], gone["missing"], gone["copies"]) == ("away", ["store-3"], 1)


def test_a_draining_machine_is_reported_as_empty_only_once_it_has_no_actors_and_no_copies() -> None:
    one, _, gone = machines_of(status([ONE, GONE], ["store-2"]))
    assert one["state"] == "being emptied"
    assert (gone["state"], gone["missing"], gone["copies"]) == ("empty", [], 0)


def test_a_drain_waits_while_no_actor_responds_but_not_forever(monkeypatch) -> None:
    def drain(responses) -> str:
        monkeypatch.setattr(nodes, "gather", mock.AsyncMock(side_effect=responses))
        return asyncio.run(nodes.drain_machine(mock.Mock(), GONE, undo=False, timeout_s=3600, progress=print))["state"]

    monkeypatch.setattr(nodes, "request_supervisor", mock.AsyncMock())
    silence = Unavailable("nothing answers")
    assert drain([status([GONE], ["store-3"]), silence, silence, status([GONE], ["store-2"])]) == "empty"
    with pytest.raises(Unavailable, match="nothing answers"):
        drain(silence)


def test_an_undo_succeeds_if_its_retry_is_refused_because_the_first_attempt_has_taken_effect(monkeypatch) -> None:
    def status_with(still_drained):
        found = status(still_drained, ["store-2"])
        record = ClusterRecord("c", 7, 1, 3, 0, "now", 0, 3, 1, drained=tuple(still_drained))
        found["actors"]["supervisor"]["record"] = json.loads(json.dumps(fields_of(record)))
        return found

    def undo(responses, still_drained, first_statuses=()) -> str:
        statuses = itertools.chain(first_statuses, itertools.repeat(status_with(still_drained)))
        connection = mock.Mock(request=mock.AsyncMock(side_effect=responses))
        monkeypatch.setattr(changes, "connection_to", lambda *_: contextlib.nullcontext(connection))
        for module in (changes, nodes):
            monkeypatch.setattr(module, "gather", mock.AsyncMock(side_effect=statuses))
        return asyncio.run(nodes.drain_machine(mock.Mock(), TWO, undo=True, timeout_s=3600, progress=print))["state"]

    monkeypatch.setattr(changes, "check_system_responds", mock.AsyncMock())
    lost, refused = Unavailable("the connection is closed"), Refused(Code.INVALID_RANGE, "refused")
    assert undo([lost, refused], still_drained=[]) == "in use"
    # The Supervisor that has refused may be moving, and the other one may not have the change yet.
    outdated, no_supervisor = status_with([TWO]), status_with([]) | {"actors": {}}
    assert undo([lost, refused], [], [outdated, outdated, no_supervisor, Unavailable("silence"), outdated]) == "in use"
    with pytest.raises(Unavailable, match="refused"):
        undo([refused], still_drained=[])
    with pytest.raises(Unavailable, match="refused"):
        undo([lost, refused], still_drained=[TWO])


def test_a_drained_ipv6_machine_is_not_empty_while_it_has_actors():
    text = json.dumps(status([ONE], ["store-2"])).replace(f"{ONE}:", "[fd00::1]:").replace(ONE, "fd00::1")
    states = {one["machine"]: one["state"] for one in machines_of(json.loads(text))}
    assert states == {"fd00::1": "being emptied", TWO: "in use", GONE: "away"}


@pytest.mark.parametrize("typed", ["fd00::1", "[fd00::1]", "FD00:0:0:0:0:0:0:0001"])
def test_an_ipv6_machine_counts_as_drained_however_its_address_is_written(typed):
    record = ClusterRecord(**dict.fromkeys(ClusterRecord._fields))._replace(drained=(), min_copies=1)
    record = drained(record, typed, {"store-1": "[fd00::1]", "store-2": "[fd00::2]"})
    assert record.drained == ("fd00::1",)
    assert undrained(record, typed).drained == ()
