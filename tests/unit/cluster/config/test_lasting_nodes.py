"""Which nodes of a cluster with an autoscaler the system and its workers use."""

import time
from types import SimpleNamespace

import pytest

from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster import autoscaling
from trilogue.cluster.autoscaling import (
    Scaling,
    avoidances,
    avoiding_options,
    marked,
    preferences,
    ray_options,
    releasable_machines,
    scaling_in,
    supervisor_options,
)
from trilogue.cluster.config.placement import RayNode, crowding_in_words, plan
from trilogue.cluster.config.settings import settings_of
from trilogue.cluster.files import ClusterRecord, Places, fields_of
from trilogue.cluster.health.doctor import kept_nodes_in_words
from trilogue.cluster.terminal import SettingsWarning

GROUP, ID = "ray.io/node-group", "ray.io/node-id"
RECORD = ClusterRecord("c" * 32, 7, 1, 3, 4, "now", 4, 3, 1)


def node(name, group, *has):
    return RayNode(name, name, frozenset({*has, *([f"{GROUP}={group}"] if group else [])}), hostname=f"host-{name}")


HEAD = node("head", "main", "node:__internal_head__")
NODES = [HEAD, node("a", "cpu", "disk=ssd", "big"), node("b", "cpu"), node("c", "gpu")]
ELASTIC = Scaling(True, True, frozenset({"main"}))


def config(most=10, **sizes):
    groups = {name: {"min_workers": low, "max_workers": high} for name, (low, high) in sizes.items()}
    return {"provider": {}, "max_workers": most, "head_node_type": "main", "available_node_types": {"main": {}, **groups}}


def homes(record, scaling, nodes=NODES, here=HEAD):
    found = record.places.hosts if record.places else {}
    return set(plan(record, marked(nodes, scaling), here, found).values())


@pytest.fixture
def cluster(monkeypatch):
    """Describe a cluster by the configurations of its head's monitors, or their error, and by the entries in Ray's tables."""

    def describe(monitors, tables=()):
        def ask_head():
            if isinstance(monitors, Exception):
                raise monitors
            return "/tmp/ray/session_1/logs", monitors

        monkeypatch.setattr(autoscaling, "_ask_head", ask_head)
        monkeypatch.setattr(autoscaling, "_table_entry", dict(tables).get)
        monkeypatch.setattr(autoscaling, "_last", autoscaling._Answer(Scaling(), frozenset(), 0))
        monkeypatch.setattr(
            autoscaling, "free_resources", lambda: {one.node_id: {"CPU": 4, "memory": 1 << 30} for one in NODES}
        )

    return describe


@pytest.mark.parametrize(
    ("monitors", "tables", "expected"),
    [
        ([None], {"AutoscalerMetricsAddress": b"x"}, "head a b c"),
        ([], {}, "head a b c"),
        ([], {"AutoscalerMetricsAddress": b"x"}, "head"),
        ([{"provider": {"worker_ips": None}}], {}, "head a b c"),
        ([config(cpu=(2, 2), gpu=(1, 1))], {}, "head a b c"),
        ([config(3, cpu=(2, 9), gpu=(1, 9))], {}, "head a b c"),
        ([config(cpu=(2, 2), gpu=(0, 1))], {}, "head a b"),
        ([config(cpu=(2, 3), gpu=(0, 1))], {}, "head"),
    ],
    ids=["fixed KubeRay", "no monitor", "sidecar", "own machines", "fixed groups", "full", "one fixed group", "elastic"],
)
def test_stores_spread_over_all_nodes_that_no_autoscaler_releases(cluster, monitors, tables, expected):
    cluster(monitors, tables)
    assert homes(RECORD, autoscaling.scaling_of(NODES)) == set(expected.split())


@pytest.mark.parametrize(("kind", "expected"), [("cpu", {"head"}), ("node_1f", {"head", "a"})])
def test_version_1_of_the_autoscaler_is_noticed_although_it_names_no_groups(cluster, kind, expected):
    status = f'{{"autoscaler_report": {{"active_nodes": {{"{kind}": 1}}}}}}'
    cluster([config(cpu=(0, 5))], {"__autoscaling_status": status})
    nodes = [node("head", "", "node:__internal_head__"), node("a", "")]
    assert homes(RECORD, autoscaling.scaling_of(nodes), nodes) == expected


def test_a_silent_head_is_named_in_the_warning_and_asked_again(cluster, monkeypatch):
    cluster(LaunchError("late"))
    with pytest.warns(SettingsWarning, match="does not tell whether it has an autoscaler.*share 1 machine"):
        autoscaling.warn_of_autoscaler(RECORD, {"store-1": "head"}, NODES)
    monkeypatch.setattr(autoscaling, "_ask_head", lambda: ("", [None]))
    later_s = time.monotonic() + autoscaling.DOUBT_S_MAX + 1
    monkeypatch.setattr(autoscaling, "time", SimpleNamespace(monotonic=lambda: later_s))
    assert not autoscaling.scaling_of(NODES).releases


@pytest.mark.parametrize(("options", "releasable"), [({}, 3), ({"cpus": 1}, 0)])
def test_a_launch_that_cannot_do_without_the_added_nodes_gets_them(cluster, tmp_path, options, releasable):
    cluster([config(cpu=(0, 5))])
    nodes = autoscaling.marked_for_start(settings_of(data=tmp_path, **options), NODES)
    assert sum(one.is_releasable for one in nodes) == releasable


def test_a_launch_from_an_added_node_leaves_no_store_there():
    assert homes(RECORD, ELASTIC, here=NODES[1]) == {"head"}


def test_a_node_that_was_started_by_hand_is_lasting_but_not_one_that_inherits_the_group_of_the_head():
    assert homes(RECORD, ELASTIC, [HEAD, node("own", ""), node("added", "main")]) == {"head", "own"}


def test_the_user_chooses_lasting_nodes_and_existing_stores_stay():
    assert homes(RECORD._replace(on=(f"{GROUP}=cpu",)), ELASTIC) == {"a", "b"}
    assert homes(RECORD._replace(places=Places({"store-1": "head", "store-2": "c"}, {})), ELASTIC) == {"head", "c"}


def test_the_user_is_told_to_choose_only_while_copies_share_a_machine():
    assert "--on" in crowding_in_words(RECORD, ["head", "a"])
    assert not crowding_in_words(RECORD, ["head", "a", "b"])
    assert not crowding_in_words(RECORD._replace(copies=1), ["head"])
    assert not crowding_in_words(RECORD._replace(on=("big",)), ["a"])


@pytest.mark.parametrize(
    ("changes", "first"),
    [
        ({}, {ID: ["head"]}),
        ({"on": ("disk=ssd",)}, {"disk": ["ssd"]}),
        ({"on": ("big",)}, {ID: ["a", "head"]}),
        ({"places": Places({"store-1": "c"}, {})}, {ID: ["c", "head"]}),
    ],
)
def test_workers_prefer_the_lasting_nodes(changes, first):
    assert preferences(RECORD._replace(**changes), NODES, ELASTIC) == [first, {GROUP: ["main"]}]


def test_only_workers_fall_back_to_any_node_and_a_fixed_cluster_gets_no_selector():
    scaling = scaling_in(config(cpu=(2, 2), gpu=(0, 1)))
    selector = {"label_selector": {GROUP: "in(cpu,main)"}}
    assert ray_options(preferences(None, NODES, scaling)) == selector | {"fallback_strategy": [{"label_selector": {}}]}
    assert supervisor_options(RECORD, NODES, scaling) == selector
    assert supervisor_options(RECORD, NODES, Scaling(adds=True)) == {}


@pytest.mark.parametrize("on", [(), ("big",)])
def test_no_first_selector_asks_for_node_ids_which_ray_takes_for_a_hard_affinity(on):
    record = RECORD._replace(on=on)
    for options in ray_options(preferences(record, NODES, ELASTIC)), supervisor_options(record, NODES, ELASTIC):
        assert ID not in options["label_selector"]
        assert not any(selects(options["label_selector"], labels_of(one)) for one in NODES)
        assert selects(options["fallback_strategy"][0]["label_selector"], labels_of(HEAD))


def labels_of(one):
    return dict(has.split("=") for has in one.has if "=" in has) | {ID: one.node_id}


def selects(selector, labels):
    """Apply a selector as Ray and its autoscaler do."""
    return all(
        (labels.get(key) in text.partition("(")[2].rstrip(")").split(",")) != text.startswith("!")
        for key, text in selector.items()
    )


@pytest.mark.parametrize(
    ("scaling", "changes", "lasting"),
    [
        (ELASTIC, {}, {"head"}),
        (scaling_in(config(cpu=(0, 2), gpu=(0, 1))), {}, {"head"}),
        (scaling_in(config(cpu=(2, 2), gpu=(0, 1))), {}, {"head", "a", "b"}),
        (ELASTIC, {"on": ("disk=ssd",)}, {"head", "a"}),
        (ELASTIC, {"places": Places({"store-1": "c"}, {})}, {"head", "c"}),
    ],
)
def test_a_worker_with_resources_tries_the_lasting_nodes_then_any_and_its_first_selector_admits_a_new_node(
    scaling, changes, lasting
):
    options = avoiding_options(avoidances(RECORD._replace(**changes), NODES, scaling))
    assert {one.node_id for one in NODES if selects(options["label_selector"], labels_of(one))} == lasting
    assert options["fallback_strategy"] == [{"label_selector": {}}]
    assert selects(options["label_selector"], {})  # All that the autoscaler knows of a node before it has started.


def test_a_group_without_nodes_is_avoided_unless_the_autoscaler_would_then_add_none_to_it():
    sizes = config(cpu=(0, 2), gpu=(0, 1))
    assert avoidances(RECORD, [HEAD], scaling_in(sizes)) == {GROUP: ["cpu", "gpu"]}
    sizes["available_node_types"]["gpu"][GROUP] = "gpu"
    assert avoidances(RECORD, NODES, scaling_in(sizes)) == {GROUP: ["cpu"], ID: ["c"]}


def test_doctor_names_each_kept_node_and_what_runs_there():
    stores = {"store-1": "head", "store-2": "a"}
    supervisor = {
        "role": "supervisor",
        "leads": True,
        "is_current": True,
        "address": "head:1",
        "record": fields_of(RECORD._replace(copies=2, min_copies=2, places=Places(stores, {}))),
        "machines": stores,
        "drained": [],
        "gone": [],
        "releasable": releasable_machines(marked(NODES, ELASTIC)),
        "gateways": [{"name": "host-c/0.0.0.0:4437", "state": "open"}, {"name": "host-b/0.0.0.0:4437", "state": "stopped"}],
    }
    session = {"role": "session", "address": "head:2", "workers": {"shop": {"host-c:7": True, "host-head:8": True}}}
    actors = {"supervisor": supervisor, "session-0": session, "store-2": {"role": "store", "address": "a:3"}}
    findings = [
        (where, found.partition("runs ")[2], bool(advice)) for where, found, advice in kept_nodes_in_words({"actors": actors})
    ]
    assert findings == [("a", "store-2", True), ("c", "a gateway, workers of shop", False)]
