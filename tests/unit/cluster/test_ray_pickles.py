"""Objects that Ray passes between processes of different versions tolerate added fields."""

from __future__ import annotations

import pickle  # noqa: TID251  # what Ray does
from typing import Any

import pytest

from trilogue.actors.config import Credentials, SessionConfig, StoreConfig, made_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.actor_classes import Place
from trilogue.cluster.files import ClusterRecord, Desired, Places, RayRun, RunFile, fields_of, record_of
from trilogue.cluster.machines import System

RECORD = ClusterRecord("c", 7, 2, 3, 3, "now", 3, 3, 1, places=Places({"store-1": "10.0.0.1"}, {"store-1": 9}))
STORE = StoreConfig("store-1", "/data/store-1", "c", 7, 2, "secret", "127.0.0.1:0", credentials=Credentials("ann", "secret"))


@pytest.mark.parametrize(
    "sent",
    [
        STORE, SessionConfig("session-0", 2, "c", 7, ("store-1",), 3, 3, "secret", "127.0.0.1:0", keep_s=9), RECORD,
        Desired(RECORD, "/data", "secret", "127.0.0.1", ("run.json",), allow_tmpfs=True), System(RECORD, "secret"),
        Place("127.0.0.1:9", 12, "127.0.0.1", "/logs"),
        RunFile("c", "/data", "/data/token", "up", RayRun("127.0.0.1:6379", pids={"raylet-1": 1}), actors={"store-1": "h:1"}),
    ],
    ids=lambda sent: type(sent).__name__,
)  # fmt: skip
def test_objects_survive_a_pickle_round_trip(sent: Any) -> None:
    arrived = pickle.loads(pickle.dumps(sent))  # noqa: S301
    assert (type(arrived), arrived) == (type(sent), sent)


def test_unknown_fields_are_ignored_and_missing_fields_get_their_defaults() -> None:
    required = {name: getattr(STORE, name) for name in StoreConfig.__match_args__[:7]}
    assert made_of(StoreConfig, {**required, "phase": "full"}) == StoreConfig(**required)
    with pytest.raises(TypeError, match="directory"):
        made_of(StoreConfig, {"name": "store-1"})


def test_limits_are_not_pickled_so_each_version_uses_its_own() -> None:
    assert STORE.limits == DEFAULT_LIMITS
    assert b"limits" not in pickle.dumps(STORE)


def test_record_fields_from_a_later_version_are_preserved() -> None:
    later = fields_of(RECORD) | {"phase": "full"}
    record = record_of(later)
    assert record is not None
    assert fields_of(record._replace(changes=5)) == later | {"changes": 5}
    assert fields_of(pickle.loads(pickle.dumps(record))) == later  # noqa: S301
