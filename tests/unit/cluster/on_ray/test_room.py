"""Where workers and stores fit on a Ray cluster."""

import pytest

from trilogue.cluster.config.addresses import listening
from trilogue.cluster.config.placement import RayNode, plan, spot_warning
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.on_ray.workers import count_fitting, wanted_by, with_released

RECORD = ClusterRecord("c", 7, 1, 3, 4, "now", 4, 3, 1)
SPOT = frozenset({"ray.io/market-type=spot"})


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"num_gpus": 1}, 1),
        ({"num_gpus": 0.1}, 10),
        ({"num_cpus": 3}, 2),
        ({"num_cpus": 1, "num_gpus": 0}, 8),
        ({"num_cpus": 1, "resources": {"model": 1}}, 0),
    ],
)
def test_a_worker_must_fit_on_a_single_node(options, count):
    assert count_fitting(wanted_by(options), [{"CPU": 4, "GPU": 1}, {"CPU": 4}]) == count


def test_stopped_workers_free_resources_only_on_their_own_nodes():
    free = with_released({"a": {"GPU": 0.25}, "b": {}}, [("a", {"GPU": 0.75}), ("b", {"GPU": 0.5}), ("gone", {"GPU": 1})])
    assert free == [{"GPU": 1}, {"GPU": 0.5}]


@pytest.mark.parametrize(("lasting", "is_exposed"), [(3, False), (1, True)])
def test_stores_avoid_spot_nodes_or_are_warned_of(lasting, is_exposed):
    nodes = [RayNode(f"s{k}", f"10.0.0.{k}", SPOT) for k in range(3)] + [
        RayNode(f"n{k}", f"10.0.1.{k}") for k in range(lasting)
    ]
    hosts = plan(RECORD, nodes, nodes[0], {})
    assert any(host.startswith("10.0.0.") for host in hosts.values()) == is_exposed
    assert ("all copies of a message" in spot_warning(RECORD, hosts, nodes)) == is_exposed


def test_a_system_on_one_node_can_be_reached_wherever_its_ray_can():
    assert listening(None, 1, "10.0.0.1") == ("0.0.0.0", 0)
    assert listening(None, 1, "127.0.0.1") == ("127.0.0.1", 0)
    assert listening("127.0.0.1:0", 1, "10.0.0.1") == ("127.0.0.1", 0)
