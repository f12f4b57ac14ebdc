"""The deprecated `spread` setting decides on which machines the stores start."""

from __future__ import annotations

from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.placement import RayNode, plan
from trilogue.cluster.config.settings import open_data, settings_of
from trilogue.cluster.control.growth import Growth
from trilogue.cluster.files import ClusterRecord, Places, write_record

NODES = [RayNode(f"node-{k}", f"10.0.0.{k}") for k in (1, 2, 3)]
HERE = NODES[1]


def start(data: Path, nodes: list[RayNode], **options) -> ClusterRecord:
    """Place the stores as a start would, and return the resulting record."""
    settings = settings_of(data=data, **options)
    places = open_data(settings)[0].places
    record, _ = open_data(settings, len(nodes))
    record = record._replace(places=Places(plan(record, nodes, HERE, places.hosts if places else {}), {}))
    write_record(data, record)
    return record


def test_all_stores_stay_on_this_machine_when_the_spread_option_is_off(tmp_path: Path) -> None:
    assert [*start(tmp_path, NODES, spread=False).places.hosts.values()] == [HERE.host] * 4
    record = start(tmp_path, NODES, spread=False, stores=5)
    assert [*record.places.hosts.values()] == [HERE.host] * 5


def test_joining_machines_get_no_stores_when_the_spread_option_is_off(tmp_path: Path) -> None:
    record, growth = start(tmp_path, NODES, spread=False), Growth(DEFAULT_LIMITS)
    for now_ms in (0, 3_600_000):
        assert growth.update(record, [node.host for node in NODES], now_ms) == record


def test_stores_stay_on_all_machines_after_the_spread_option_is_turned_off(tmp_path: Path) -> None:
    hosts = start(tmp_path, NODES, spread=True).places.hosts
    assert set(hosts.values()) == {node.host for node in NODES}
    assert start(tmp_path, NODES, spread=False).places.hosts == hosts


def test_the_spread_option_requires_at_least_as_many_nodes_as_copies(tmp_path: Path) -> None:
    with pytest.raises(LaunchError, match="each of the 3 copies, and Ray has 1 node"):
        start(tmp_path, [HERE], spread=True)
