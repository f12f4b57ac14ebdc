"""Chooses each actor's machine and each store's directory. A store follows its directory, even to a new address."""

import ipaddress
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidSettings, UsageError, counted
from trilogue.cluster.config.settings import FILE
from trilogue.cluster.files import STANDBY, SUPERVISOR, ClusterRecord, store_names

SPOT: Final = "ray.io/market-type=spot"
ZONE: Final = "ray.io/availability-zone="
GROUP_LABEL: Final = "ray.io/node-group"
CHOOSE_NODES: Final = f"choose the lasting nodes with `--on` (`on=` in Python), such as `--on {GROUP_LABEL}=NAME`"
NO_ZONES: Final[Mapping[str, str]] = MappingProxyType({})


class RayNode(NamedTuple):
    """A live Ray node.

    `host` is the address of the node's machine. In a simulated cluster, several nodes share that address. `has` holds the
    node's labels (KEY=VALUE) and resource names. `cpus` is the CPU count that the node declares to Ray. `is_releasable`
    says that Ray's autoscaler may remove the node, and is set only by ``autoscaling``.
    """

    node_id: str
    host: str
    has: frozenset[str] = frozenset()
    cpus: float = 0
    hostname: str = ""
    is_releasable: bool = False

    def is_left_alone(self, record: ClusterRecord) -> bool:
        """Return whether the autoscaler may release this node, and neither `record.on` nor a store makes it a lasting one."""
        if not self.is_releasable or (record.on and self.has.issuperset(record.on)):
            return False
        is_home = record.places is not None and self.host in record.places.hosts.values()
        return not is_home or bool(record.on) or self.host in record.drained

    def is_avoided(self, record: ClusterRecord) -> bool:
        """Return whether this is a spot node, which its cloud may reclaim, and `record.on` does not ask for such nodes."""
        return SPOT in self.has and SPOT not in record.on


def zones_of(nodes: Iterable[RayNode]) -> dict[str, str]:
    """Return the zone of each machine that has one. Any other machine counts as a zone of its own."""
    labels = ((node.host, label) for node in nodes for label in node.has if label.startswith(ZONE) and label != ZONE)
    return {host: label.removeprefix(ZONE) for host, label in labels}


def in_zone_of(machine: str, others: Iterable[str], zones: Mapping[str, str]) -> int:
    return sum(zones.get(other, other) == zones.get(machine, machine) for other in others)


def across_zones(machines: Sequence[str], zones: Mapping[str, str], taken: Sequence[str] = ()) -> list[str]:
    """Reorder the machines so that the zones take turns, beginning with those that have the fewest of `taken`."""
    counts = Counter(zones.get(machine, machine) for machine in taken)
    turns: dict[str, int] = {}
    for machine in machines:
        zone = zones.get(machine, machine)
        turns[machine] = counts[zone]
        counts[zone] += 1
    order = [*counts]
    return sorted(machines, key=lambda machine: (turns[machine], order.index(zones.get(machine, machine))))


def fitting(record: ClusterRecord, nodes: Iterable[RayNode]) -> list[RayNode]:
    return [node for node in nodes if node.has.issuperset(record.on)]


def homes_for(record: ClusterRecord, nodes: Iterable[RayNode]) -> list[RayNode]:
    """Return the nodes that may get new stores. Spot nodes are among them only if the others cannot separate the copies."""
    fit = [node for node in fitting(record, nodes) if node.host not in record.drained]
    fit = [node for node in fit if not node.is_left_alone(record)] or fit
    steady = [node for node in fit if not node.is_avoided(record)]
    return steady if len({node.host for node in steady}) >= record.copies else fit


def spot_warning(record: ClusterRecord, hosts: Mapping[str, str], nodes: Iterable[RayNode]) -> str:
    spot = {node.host for node in nodes if node.is_avoided(record)}
    exposed = [name for name, host in hosts.items() if host in spot]
    if not exposed:
        return ""
    lost = ", and with them all copies of a message" if len(exposed) >= record.copies else ""
    return (
        f"spot nodes hold {', '.join(exposed)}, and may all be reclaimed at once{lost}: add other nodes, or keep stores off "
        "spot nodes with `--on ray.io/market-type=on-demand`"
    )


def plan(record: ClusterRecord, nodes: Sequence[RayNode], here: RayNode, found: Mapping[str, str]) -> dict[str, str]:
    """Return {store: machine}. `found` has the machines on which the stores' directories were found.

    A store whose directory was not found keeps its machine, which is down or has lost the directory.
    """
    names = store_names(record)
    before = record.places.hosts if record.places is not None else {}
    # maps a machine's old address to its current one
    now_at = {before[name]: host for name, host in found.items() if name in before}
    hosts = {name: now_at.get(host, host) for name, host in before.items()} | dict(found)
    fit = {node.host for node in homes_for(record, nodes)}
    machines = sorted(fit, key=lambda host: (host != here.host, host)) or [here.host]  # this machine first
    if not found and len(set(before.values())) == 1:
        hosts = dict.fromkeys(before, machines[0])  # all stores were on one machine, and their directories are gone
    zones = zones_of(nodes)
    machines = across_zones(machines, zones)
    for name in names:
        if name not in hosts:
            count = Counter(hosts.values())
            hosts[name] = min(machines, key=lambda host: (count[host], in_zone_of(host, hosts.values(), zones)))
    return {name: hosts[name] for name in names}


def check_on(record: ClusterRecord, hosts: Mapping[str, str], nodes: Sequence[RayNode]) -> None:
    """Raise `InvalidSettings` if too few stores are on nodes that match `record.on`. A machine that is down matches."""
    what, fit = " and ".join(record.on), {node.host for node in fitting(record, nodes)}
    if record.on and not fit:
        advice = "start Ray on some nodes with --labels or --resources, or use all nodes with `--on any`"
        raise InvalidSettings(f"no node has {what}: {advice}")
    leaving = {node.host for node in nodes} - fit | {*record.drained}
    left = sum(host not in leaving for host in hosts.values())
    if record.on and left < record.min_copies:
        raise InvalidSettings(
            f"only {counted(left, 'disk')} would be on nodes with {what}, and each message needs {record.min_copies}: add some "
            f"there with --stores {record.stores + record.copies - left}"
        )


def lacking(
    record: ClusterRecord, actors: Mapping[str | None, int], nodes: Iterable[RayNode], free: Mapping[str, Mapping[str, float]]
) -> str:
    """Describe a node that lacks resources, or return "". `actors` (planned) and `free` (unreserved) are by node id."""
    for node in nodes:
        count, has = actors.get(node.node_id, 0), free.get(node.node_id, {})
        cpus, memory = has.get("CPU", 0), int(has.get("memory", 0))
        if has and (cpus < count * record.cpus or memory < count * record.memory):
            return (
                f"Ray has {cpus:g} CPUs and {memory >> 20:,} MiB of memory free on {node.host}, and {counted(count, 'actor')} "
                f"there want {record.cpus:g} and {record.memory >> 20:,} MiB each: give less with --cpus and --memory, or end "
                "what else runs there"
            )
    return ""


def own_directory(record: ClusterRecord, store: str, data: Path) -> str:
    """Return the store's local directory. A Redis store has one too, for its lock and for what its server has acknowledged."""
    url = record.url_of(store)
    return url.removeprefix(FILE) if url.startswith(FILE) else str(data / store)


def node_of(store: str, hosts: Mapping[str, str], nodes: Iterable[RayNode]) -> str | None:
    """Return the id of the store's node, or None. The nodes of one machine (a simulated cluster) share its stores."""
    on_host = sorted(node.node_id for node in nodes if node.host == hosts[store])
    neighbours = [name for name, host in hosts.items() if host == hosts[store]]
    return on_host[neighbours.index(store) % len(on_host)] if on_host else None


def spread_over(number: int, nodes: Iterable[RayNode], others: Sequence[str] = ()) -> str | None:
    """Return the id of the node for SessionActor `number`, or None. `others` lists the other SessionActors' machines.

    Ray's SPREAD strategy is not used, because it would put actors that reserve no CPU on the same node.
    """
    by_id = {node.node_id: node for node in sorted(nodes)}
    zones = zones_of(by_id.values())
    node_zones = {node_id: zones[node.host] for node_id, node in by_id.items() if node.host in zones}
    order = [by_id[node_id] for node_id in across_zones([*by_id], node_zones)]
    rotated = order[number % len(order) :] + order[: number % len(order)] if order else []
    best = min(rotated, key=lambda node: (others.count(node.host), in_zone_of(node.host, others, zones)), default=None)
    return best.node_id if best is not None else None


def session_actor_to_rebalance(at: Mapping[str, str], machines: Collection[str], spares: Collection[str]) -> list[str]:
    """Pick at most one SessionActor to move, to even out first the actors and then the writers. `at` has their machines.

    Nothing moves unless a spare exists to take over the partition.
    """
    count = Counter(at.values())
    if not spares or not count.keys() <= {*machines}:
        return []
    fewest = min(count[machine] for machine in machines)
    crowded = [name for name, machine in at.items() if count[machine] >= fewest + 2]
    if crowded:
        return [min(crowded, key=lambda name: (-count[at[name]], name not in spares))]
    writers = Counter(machine for name, machine in at.items() if name not in spares)
    fewest = min((writers[at[name]] for name in spares if name in at), default=len(at))
    busy = [name for name, machine in at.items() if name not in spares and writers[machine] >= fewest + 2]
    return sorted(busy, key=lambda name: -writers[at[name]])[:1]


def writers_to_move(writers: Sequence[str], machines: Collection[str]) -> int:
    """Return how many writers must move until the machines have equally many. `writers` has the machine of each."""
    if not machines:
        return 0
    each, extra = divmod(len(writers), len(machines))
    counts = sorted(map(writers.count, machines), reverse=True)
    return sum(max(0, each + (place < extra) - count) for place, count in enumerate(counts))


def misplaced_supervisor(
    at: Mapping[str, str], homes: Collection[str], drained: Collection[str], zones: Mapping[str, str] = NO_ZONES
) -> list[str]:
    """Pick at most one Supervisor to move. Both Supervisors reach the same decision, so they never both get stopped."""

    def closeness(machine: str) -> tuple[bool, int]:
        return machine == at[SUPERVISOR], in_zone_of(machine, [at[SUPERVISOR]], zones)

    is_together = any(closeness(home) < closeness(at[STANDBY]) for home in homes if home not in drained)
    if at[STANDBY] in drained or is_together:
        return [STANDBY]
    return [SUPERVISOR] if at[SUPERVISOR] in drained else []


def first_node_outside(taken: Collection[str], nodes: Sequence[RayNode]) -> str | None:
    """Return the id of a node outside the machines `taken`, if possible in another zone, or else of the first node, if any."""
    zones = zones_of(nodes)
    best = min(nodes, key=lambda node: (node.host in taken, in_zone_of(node.host, taken, zones) > 0), default=None)
    return best.node_id if best is not None else None


def drained(record: ClusterRecord, machine: str, stores: Mapping[str, str], leaving: Collection[str] = ()) -> ClusterRecord:
    """Return the record with `machine` marked as drained. `stores` maps each responding store to its machine, and `leaving` are
    the machines already being evacuated.

    Raises `UsageError` if too few disks would remain, or if the system does not use `machine`.
    """
    machine, stores = machine_name(machine), {name: machine_name(host) for name, host in stores.items()}
    left = [host for host in stores.values() if host not in (machine, *record.drained, *leaving)]
    homes = record.places.hosts if record.places is not None else {}  # includes machines that are down
    if machine not in (*stores.values(), *homes.values(), *record.drained):
        in_use = ", ".join(sorted(set(stores.values())))
        raise UsageError(f"nothing of this system is on {machine}: name one of {in_use}")
    if len(left) < record.min_copies:
        raise UsageError(
            f"without {machine} only {counted(len(left), 'disk')} would be left, and each message needs {record.min_copies}: "
            "add a machine, or allow fewer copies (`--min-copies` of `trilogue up`)"
        )
    return record._replace(drained=tuple(dict.fromkeys([*record.drained, machine])))


def undrained(record: ClusterRecord, machine: str) -> ClusterRecord:
    """Return the record with `machine` back in use. Raises `UsageError` if it was not drained."""
    machine = machine_name(machine)
    if machine not in map(machine_name, record.drained):
        raise UsageError(f"{machine} is not drained; drained machines: {', '.join(record.drained) or 'none'}")
    return record._replace(drained=tuple(host for host in record.drained if machine_name(host) != machine))


def machine_name(host: str) -> str:
    """Return the canonical form of a host for comparisons: an IPv6 address is compressed and has no brackets."""
    try:
        return str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]")))
    except ValueError:
        return host


def machine_of(address: str) -> str:
    return machine_name(address.rpartition(":")[0])


def crowding_in_words(record: ClusterRecord, hosts: Iterable[str]) -> str:
    """Warn if the machines of the stores are too few to separate the copies, on a cluster whose autoscaler releases nodes."""
    machines = sorted(set(hosts))
    if record.on or len(machines) >= record.copies:
        return ""
    return (
        f"the {record.copies} copies of each message share {counted(len(machines), 'machine')} ({', '.join(machines)}), "
        f"because stores stay off the nodes that Ray's autoscaler may release: {CHOOSE_NODES}"
    )
