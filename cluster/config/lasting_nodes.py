"""Keeps trilogue off the nodes that Ray's autoscaler would release, because any actor keeps its node alive. Pure. Rules:

1. A node is *releasable* if the autoscaler may remove it when it is idle. The head, a node that was started by hand, and the
   nodes of a group of fixed size are not.
2. A releasable node is *lasting* all the same if it matches `--on`, or if its machine has stores. The system's own actors run
   only on lasting nodes (``placement``).
3. Ray itself chooses the node when it restarts a Supervisor or a worker. These actors therefore get label selectors in the
   order of preference. A worker's last one matches any node, so it still runs if no lasting node has room for it.
4. A first selector never asks for node ids. Ray would end the actor permanently once no node could hold it, despite the others.
5. The autoscaler sees only the first selector, and compares it with the labels in its configuration. A node gets its id and its
   group's label only when it starts. The first selector of a worker that may need a new node therefore names what to *avoid*.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import counted
from trilogue.cluster.config.placement import RayNode
from trilogue.cluster.files import ClusterRecord

GROUP_LABEL: Final = "ray.io/node-group"
ID_LABEL: Final = "ray.io/node-id"
HEAD_RESOURCE: Final = "node:__internal_head__"
_NO_NODE: Final = {"trilogue/no-node": "true"}
CHOOSE_NODES: Final = f"choose the lasting nodes with `--on` (`on=` in Python), such as `--on {GROUP_LABEL}=NAME`"
_LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?", re.ASCII)  # What Ray accepts in a selector.

type Selector = dict[str, list[str]]
"""The values that each label may have."""


class Scaling(NamedTuple):
    """What a cluster's autoscaler may do. `doubt` says what is unknown.

    The groups matter only if it `releases` nodes. `elastic_groups` is empty if its configuration is unknown. For
    `labelled_groups`, that configuration spells out the group's label, so a selector that avoids them would get no new node.
    """

    adds: bool = False
    releases: bool = False
    fixed_groups: frozenset[str] = frozenset()
    doubt: str = ""
    elastic_groups: frozenset[str] = frozenset()
    labelled_groups: frozenset[str] = frozenset()


def scaling_in(config: Mapping[str, Any]) -> Scaling:
    """Interpret the configuration file of Ray's autoscaler. It also adds nodes to a fixed cluster, until that is complete."""
    if "worker_ips" in config.get("provider", {}):  # The user's own machines, which run in any case.
        return Scaling(adds=True)
    groups, most = config["available_node_types"], config.get("max_workers", float("inf"))
    is_full = sum(group.get("min_workers", 0) for group in groups.values()) >= most
    fixed = frozenset(
        name
        for name, group in groups.items()
        if is_full or group.get("min_workers", 0) >= group.get("max_workers", 0 if name == config["head_node_type"] else most)
    )
    elastic = frozenset(groups) - fixed
    labelled = frozenset(filter(None, (group.get(GROUP_LABEL) for group in groups.values())))
    return Scaling(adds=True, releases=bool(elastic), fixed_groups=fixed, elastic_groups=elastic, labelled_groups=labelled)


def group_of(node: RayNode) -> str:
    """Return the name of the node's group, or "" if it has none."""
    return next((one.partition("=")[2] for one in node.has if one.startswith(f"{GROUP_LABEL}=")), "")


def head_groups(nodes: Iterable[RayNode]) -> frozenset[str]:
    """Return the group of the head, if it is among the nodes."""
    return frozenset(group_of(node) for node in nodes if HEAD_RESOURCE in node.has)


def marked(nodes: Sequence[RayNode], scaling: Scaling) -> list[RayNode]:
    """Return the nodes with `is_releasable` set (rule 1)."""
    if not scaling.releases:
        return [*nodes]
    # Version 1 of the autoscaler names no groups, so its nodes look like those that were started by hand.
    # A node that the autoscaler starts on the head's machine inherits the name of the head's group, whatever its own is.
    kept = scaling.fixed_groups - head_groups(nodes) | ({""} if any(map(group_of, nodes)) else set())
    return [node._replace(is_releasable=HEAD_RESOURCE not in node.has and group_of(node) not in kept) for node in nodes]


def releasable_machines(nodes: Sequence[RayNode]) -> dict[str, str]:
    """Return {address: host name} for the machines whose `marked` nodes are all releasable. An ambiguous name is left empty."""
    hosts = {node.host for node in nodes if not node.is_releasable}
    names = {node.hostname for node in nodes if not node.is_releasable}
    return {node.host: "" if node.hostname in names else node.hostname for node in nodes if node.host not in hosts}


def _lasting(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> list[RayNode]:
    return [node for node in marked(nodes, scaling) if not (node.is_left_alone(record) if record else node.is_releasable)]


def preferences(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> list[Selector]:
    """Return the selectors of the lasting nodes, best first (rule 3). `record` is None if the system runs on another Ray.

    Groups and labels are better than ids, because they also match the nodes that join or restart later.
    """
    if not scaling.releases:
        return []
    lasting = _lasting(record, nodes, scaling)
    groups = sorted(filter(_LABEL_VALUE.fullmatch, scaling.fixed_groups))
    by_group: list[Selector] = [{GROUP_LABEL: groups}] if groups else []
    others = [node for node in lasting if not matches_any(by_group, node)]
    if not lasting or (not others and scaling.fixed_groups - head_groups(nodes)):
        return by_group
    on = {key: [value] for key, _, value in (one.partition("=") for one in (record.on if record else ()))}
    has_only_labels = bool(on) and all(_LABEL_VALUE.fullmatch(value) for [value] in on.values())
    if has_only_labels and others and all(matches_any([on], node) for node in others):
        return [on, *by_group]
    return [{ID_LABEL: sorted(node.node_id for node in lasting)}, *by_group]


def avoidances(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> Selector:
    """Return the values that each label should not have (rule 5). They exclude each of these nodes that is not lasting."""
    lasting = _lasting(record, nodes, scaling)
    without_lasting = {*scaling.elastic_groups, *map(group_of, nodes)} - {*scaling.fixed_groups, *map(group_of, lasting)}
    groups = sorted(filter(_LABEL_VALUE.fullmatch, without_lasting - scaling.labelled_groups))
    ids = sorted({node.node_id for node in nodes if group_of(node) not in groups} - {node.node_id for node in lasting})
    return {label: values for label, values in ((GROUP_LABEL, groups), (ID_LABEL, ids)) if values}


def is_avoided_by(avoided: Selector, node: RayNode) -> bool:
    """Return whether the node has one of the `avoided` values."""
    return matches_any(({label: values} for label, values in avoided.items()), node)


def matches_any(selectors: Iterable[Selector], node: RayNode) -> bool:
    """Return whether one of the selectors matches the node."""
    has = node.has | {f"{ID_LABEL}={node.node_id}"}
    return any(all(any(f"{key}={value}" in has for value in values) for key, values in one.items()) for one in selectors)


def ray_options(selectors: Sequence[Selector], *, or_any: bool = True) -> dict[str, Any]:
    """Return the options with which Ray tries the selectors in turn, and with `or_any` finally any node."""
    if not selectors:
        return {}
    before = [_NO_NODE] if ID_LABEL in selectors[0] else []  # Rule 4.
    return _in_turn(*before, *(_spelled("in", one) for one in selectors), *([{}] if or_any else []))


def avoiding_options(avoided: Selector) -> dict[str, Any]:
    """Return the options with which Ray tries the nodes that are not `avoided`, then any node, and then a new one (rule 5)."""
    return _in_turn(_spelled("!in", avoided), {}) if avoided else {}


def _spelled(operator: str, selector: Selector) -> dict[str, str]:
    return {key: f"{operator}({','.join(values)})" for key, values in selector.items()}


def _in_turn(first: dict[str, str], *later: dict[str, str]) -> dict[str, Any]:
    return {"label_selector": first} | ({"fallback_strategy": [{"label_selector": one} for one in later]} if later else {})


def supervisor_options(record: ClusterRecord, nodes: Sequence[RayNode], scaling: Scaling) -> dict[str, Any]:
    """Return a Supervisor's `ray_options`. If they include the head, they suffice, because nothing restarts without it."""
    can_use_head = any(map(_LABEL_VALUE.fullmatch, head_groups(nodes) & scaling.fixed_groups))
    return ray_options(preferences(record, nodes, scaling), or_any=not can_use_head)


def crowding_in_words(record: ClusterRecord, hosts: Iterable[str]) -> str:
    """Warn if the machines of the stores are too few to separate the copies, on a cluster whose autoscaler releases nodes."""
    machines = sorted(set(hosts))
    if record.on or len(machines) >= record.copies:
        return ""
    return (
        f"the {record.copies} copies of each message share {counted(len(machines), 'machine')} ({', '.join(machines)}), "
        f"because stores stay off the nodes that Ray's autoscaler may release: {CHOOSE_NODES}"
    )
