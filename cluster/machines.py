"""Reads and writes the data directory on each machine of a Ray cluster, through a short Ray task per machine.

Each machine with stores has a copy of the ClusterRecord, the token and the run file. Commands therefore work on any of them,
and losing one loses none of these files. A store runs where its directory is. Finding it on two machines is an error, unless
they share its disk. Nothing is written into a directory that belongs to another system (``directory_owners``).

Silence is not absence: a machine that is slow to answer may have the newest record. So a start or a move asks with `on_all`,
which waits for living nodes. `on_each` is for callers that repeat their question, or can do without an answer.

The names and arguments of the task functions must not change, because another machine may have another release installed
(``trilogue.cluster``).
"""

import contextlib
import functools
import json
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue.actors.config import Credentials, by_name
from trilogue.actors.net.tls import check_actors_files
from trilogue.actors.protocol.errors import (
    DataError,
    DirectoryUnusable,
    LaunchError,
    NotAuthorized,
    ProtocolError,
    SettingsDiffer,
    Unavailable,
)
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.private_files import create_file
from trilogue.actors.text_files import read_text
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster import files, restoring
from trilogue.cluster.config.placement import RayNode, fitting, homes_for, machine_name, own_directory
from trilogue.cluster.config.settings import Settings
from trilogue.cluster.directory_owners import unless_taken, with_owners
from trilogue.cluster.ray_support.node_tasks import NodeTasks
from trilogue.cluster.ray_support.ray_internals import private_name
from trilogue.cluster.restoring import FOLDER, check_no_backup
from trilogue.cluster.running.outside_stores import note_home

RESTORE_WAIT_MS: Final = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class System:
    """A machine's copy of the system's ClusterRecord and token."""

    record: files.ClusterRecord
    token: str = field(repr=False)
    __reduce__ = by_name

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key that picks the newest copy. Token changes are compared first, so a retired token is never restored."""
        return self.record.token_changes, self.record.changes


class Holdings(NamedTuple):
    """What a machine's data directory holds. `recorded` is the id in its record, and `stores` has the id in each store."""

    system: System | None
    recorded: str
    stores: dict[str, str]


def living_nodes() -> list[RayNode]:
    """Return the Ray cluster's live nodes. Blocks. Like the next functions, it raises `Unavailable` without a head."""
    import ray

    listed: Any = call_ray(ray.nodes)
    return [
        RayNode(
            str(node["NodeID"]),
            machine_name(node["NodeManagerAddress"]),
            frozenset([*(f"{key}={value}" for key, value in node["Labels"].items()), *node["Resources"]]),
            node["Resources"].get("CPU", 0),
            node["NodeManagerHostname"],
        )
        for node in listed
        if node["Alive"]
    ]


def free_resources() -> dict[str, dict[str, float]] | None:
    """Return each node's unreserved resources by node id, or None if this version of Ray does not tell. Blocks."""
    # The public API only returns the sum over all nodes.
    query = private_name("ray._private.state", "available_resources_per_node", "the room on each node is unknown")
    return dict(call_ray(query)) if query is not None else None


def draining_nodes() -> dict[str, int]:
    """Return each node that Ray reports as draining, with its deadline in ms since 1970, or 0 for none. Blocks."""
    # Ray has no public API for this. Ray Serve and Ray Train use the same private call.
    query = private_name("ray._private.state", "state.get_draining_nodes", "nothing moves off a node that Ray drains")
    return dict(call_ray(query)) if query is not None else {}


def draining_machines(nodes: Iterable[RayNode]) -> frozenset[str]:
    """Return the machines among `nodes` that Ray is draining, for its autoscaler or for an operator. Blocks."""
    draining = draining_nodes()
    return frozenset(node.host for node in nodes if node.node_id in draining)


def node_of_unstarted(handle: Any) -> RayNode | None:
    """Return the node on which Ray tries to start the actor, or None if the actor runs or Ray does not tell. Blocks."""
    query = private_name("ray._private.state", "actors", "the node of a slow actor is not named")
    with contextlib.suppress(Unavailable, AttributeError, KeyError):
        if query is not None and (actor := call_ray(functools.partial(query, handle._actor_id.hex())))["State"] != "ALIVE":
            return next((node for node in living_nodes() if node.node_id == actor["Address"]["NodeID"]), None)
    return None


def host_of_unstarted(handle: Any) -> str:
    """Return the machine of `node_of_unstarted`, or "". Blocks."""
    node = node_of_unstarted(handle)
    return node.host if node is not None else ""


def this_host() -> str:
    import ray

    node_address: Any = ray.util.get_node_ip_address
    return str(node_address())


def others(record: files.ClusterRecord, nodes: Iterable[RayNode]) -> list[RayNode]:
    """Return the nodes of the other machines that have stores of this system. Blocks."""
    hosts = set(record.places.hosts.values()) if record.places is not None else set()
    return [node for node in nodes if node.host in hosts - {machine_name(this_host())}]


def on_each[Result](
    nodes: Iterable[RayNode],
    task: Callable[..., Result],
    *arguments: object,
    timeout_ms: int = DEFAULT_LIMITS.machine_answer_ms,
) -> dict[str, Result]:
    """Run `task(*arguments)` once on each machine of `nodes`, and return {host: result} for those that answer in time. Blocks.

    Re-raises a task's `DataError`, and raises `LaunchError` if a machine cannot run the task.
    """
    if _is_only_here(chosen := _one_per_machine(nodes)):
        return {node.host: task(*arguments) for node in chosen}
    tasks = NodeTasks(chosen, task, arguments)
    tasks.collect(timeout_ms / 1000)
    return _by_host(tasks.results)


def on_all[Result](
    nodes: Iterable[RayNode],
    task: Callable[..., Result],
    *arguments: object,
    needed: Callable[[Mapping[str, Result]], Collection[RayNode]] | None = None,
) -> dict[str, Result]:
    """Like `on_each`, but a machine is missing from the result only if it has died, or is not needed (``node_tasks``).

    `needed` returns the nodes that must answer, given the answers so far. By default, all must.
    """
    if _is_only_here(chosen := _one_per_machine(nodes)):
        return {node.host: task(*arguments) for node in chosen}
    answers: dict[str, Result] = {}
    hosts, asked = {node.host for node in chosen}, set[str]()

    def needed_hosts(results: Mapping[RayNode, Result]) -> set[str]:
        return hosts if needed is None else {node.host for node in needed(answers | _by_host(results))}

    while chosen:
        tasks = NodeTasks(chosen, task, arguments)
        tasks.wait(needed_hosts)
        answers |= _by_host(tasks.results)
        asked |= {node.node_id for node in chosen}
        # A machine whose node has died may have a new one by now.
        lost = needed_hosts({}) & hosts - answers.keys()
        living = living_nodes() if lost else []
        chosen = _one_per_machine(node for node in living if node.host in lost and node.node_id not in asked)
    return answers


def _one_per_machine(nodes: Iterable[RayNode]) -> list[RayNode]:
    return [*{node.host: node for node in sorted(nodes)}.values()]


def _is_only_here(nodes: Iterable[RayNode]) -> bool:
    import ray

    here: Any = ray.get_runtime_context()
    return all(node.node_id == here.get_node_id() for node in nodes)


def _by_host[Result](results: Mapping[RayNode, Result]) -> dict[str, Result]:
    return {node.host: result for node, result in results.items()}


def possible_holders(record: files.ClusterRecord | None, nodes: Sequence[RayNode], found: Collection[str]) -> list[RayNode]:
    """Return the nodes without whose answers a system must not start, once the stores in `found` have been found.

    For a new system, these are all nodes. Otherwise they are those of its stores' machines. While a store is missing, they
    include every node that may have stores, because its machine's address may have changed.
    """
    if record is None or record.places is None:
        return [*nodes]
    hosts = {name: host for name, host in record.places.hosts.items() if host not in record.drained}
    is_missing = any(name not in found and host not in record.gone for name, host in hosts.items())
    elsewhere = fitting(record, nodes) if is_missing else []
    return [node for node in nodes if node.host in hosts.values() or node in elsewhere]


def survey(data: Path, nodes: Sequence[RayNode]) -> dict[str, Holdings]:
    """Return what `data` holds on each machine, once all that matter have answered. Raises `LaunchError` or a `DataError`."""
    own = files.read_record(data)

    def needed(results: Mapping[str, Any]) -> list[RayNode]:
        systems = {host: system for host, result in results.items() if (system := Holdings(*result).system) is not None}
        record = max(systems.values(), key=lambda system: system.rank).record if systems else own
        hosts = record.places.hosts if record is not None and record.places is not None else {}
        return possible_holders(record, nodes, [name for name, host in hosts.items() if host in systems])

    return {host: Holdings(*result) for host, result in on_all(nodes, with_owners, system_in, str(data), needed=needed).items()}


def adopt(data: Path, nodes: Sequence[RayNode]) -> None:
    """Copy the newest ClusterRecord and token from the other machines if this machine's copies are older or missing.

    Raises the errors of `survey`, and `SettingsDiffer` if two machines have different systems in `data`, or a backup and its
    original.
    """
    holdings = survey(data, nodes)
    _check_owners(data, holdings)
    known = {host: held.system for host, held in holdings.items() if held.system is not None}
    if not known:
        # Before a new system is created, the machines that have joined during the wait must answer too.
        if {node.host for node in living_nodes()} - {node.host for node in nodes}:
            adopt(data, living_nodes())
        return
    candidates = _of_the_copy_with_stores(data, known, nodes)
    newest = max(candidates, key=lambda system: system.rank)
    own = system_in(str(data))
    if own is None or own.rank < newest.rank or _copy_of(own.record) != _copy_of(newest.record):
        check_no_backup(data)
        _write_system(str(data), newest)


def _check_owners(data: Path, holdings: Mapping[str, Holdings]) -> None:
    """Raise if the machines' directories must not be used together, or hold a system that cannot be copied from them."""
    for host, held in holdings.items():
        if held.recorded and (error := files.overwritten_error(f"{data} on {host}", held.recorded, held.stores)):
            raise error
    recorded = {held.recorded: host for host, held in holdings.items() if held.recorded}
    if len(recorded) > 1:
        first, second, *_ = sorted(recorded.values())
        raise SettingsDiffer(
            f"{data} on {first} and on {second} hold different systems: name another directory with --data, or move one away"
        )
    if files.read_record(data) is None and not any(held.system for held in holdings.values()):
        for host, held in holdings.items():
            if held.recorded:
                raise DirectoryUnusable(f"{data} on {host} holds a system but no token: restore it, or start the system there")
            if held.stores:
                raise DirectoryUnusable(
                    f"{data} on {host} holds stores ({min(held.stores)}) but no cluster.json: restore it, or use another --data"
                )


def _copy_of(record: files.ClusterRecord) -> str | None:
    """Return what tells a restored system from its original: the restore id, or None before its first start."""
    return None if record.is_from_backup else record.restore_id


def _of_the_copy_with_stores(data: Path, known: Mapping[str, System], nodes: Sequence[RayNode]) -> list[System]:
    """Return the records of the copy of the system that has stores. Raises `SettingsDiffer` if two copies have some.

    Former stores must not join restored ones (``restoring``), and a former record would name the wrong stores.
    """
    if len({_copy_of(system.record) for system in known.values()}) == 1:
        return list(known.values())
    holders = {
        _copy_of(system.record): host
        for host, system in known.items()
        if _stores_on_all(system.record, data, [node for node in nodes if node.host == host]).get(host)
    }
    if len(holders) > 1:
        # A backup comes first, and a system that was never restored last.
        restored, *_, former = (holders[copy] for copy in sorted(holders, key=lambda copy: (copy is not None, copy == "")))
        raise SettingsDiffer(
            f"{data} on {restored} is from a backup, and {data} on {former} still has the system's former stores, or those of "
            "another restore: move the data that you do not want away, on all machines"
        )
    return [system for system in known.values() if not holders or _copy_of(system.record) in holders]


def system_in(data: str) -> System | None:
    record, token = files.read_record(Path(data)), Path(data) / "token"
    return System(record, read_text(token).strip()) if record is not None and token.exists() else None


def keep(data: str, system: System) -> None:
    """Write the record and token to this machine's data directory, without undoing a newer token or a move.

    Raises `WrongCluster` if the directory belongs to another system.
    """
    _write_system(data, system)
    note_home(system.record, Path(data))


def _write_system(data: str, system: System) -> None:
    files.check_not_taken(Path(data), system.record.cluster)
    files.make_directory(Path(data))
    with contextlib.suppress(DataError):
        own = system_in(data)
        if own is not None and own.record.cluster == system.record.cluster:
            record = system.record._replace(
                token_changes=max(own.record.token_changes, system.record.token_changes),
                ray_moves=max(own.record.ray_moves, system.record.ray_moves),
            )
            system = System(record, own.token if own.record.token_changes > system.record.token_changes else system.token)
    files.write_whole(Path(data) / "token", system.token.encode() + b"\n")
    files.write_record(Path(data), system.record)


def keep_on_all(nodes: Sequence[RayNode], data: Path, system: System) -> None:
    """Run `keep` on the machines, and wait for all that are not drained. Raises `WrongCluster` or `LaunchError`."""
    needed = [node for node in nodes if node.host not in system.record.drained]
    arguments = str(data), system.record.cluster, keep, str(data), system
    for host, other in on_all(nodes, unless_taken, *arguments, needed=lambda _: needed).items():
        if other:
            raise files.taken_error(f"{data} on {host}", other)


def renew(data: str, system: System) -> None:
    own = files.read_record(Path(data))
    if own is not None and own.cluster == system.record.cluster and own.token_changes < system.record.token_changes:
        keep(data, system)


def check_tls(record: files.ClusterRecord) -> None:
    """Raise `DirectoryUnusable` if the system has TLS, and this machine has no valid certificates for it."""
    try:
        if record.tls:
            check_actors_files(record.tls, record.mutual)
    except (NotAuthorized, ProtocolError) as error:
        raise DirectoryUnusable(f"--tls: {error}; or pass --tls off") from None


def note(known: files.RunFile) -> None:
    """Write the run file on this machine, so that commands here find the system."""
    known.write(files.data_run_file(Path(known.data)))


@contextlib.contextmanager
def placing_restored_store(
    record: files.ClusterRecord, settings: Settings, credentials: Credentials, nodes: Sequence[RayNode]
) -> Iterator[None]:
    """At the first start of a backup, take its store to where the record says (``restoring``). The block writes the record.

    Raises `DataError`, or `LaunchError` if no machine has that store.
    """
    if not record.is_from_backup:
        yield
        return
    data = str(settings.data)
    has_store = on_all(nodes, restoring.check_directories, data, record)
    holder = [node for node in nodes if has_store.get(node.host)]
    holder.sort(key=lambda node: node.host != machine_name(this_host()))
    if not holder:
        raise LaunchError(f"{data} is from a backup, but no machine that responds has its {FOLDER}: restore the backup again")
    if not (settings.data / FOLDER).exists():  # The restored store is on another machine.
        on_each(holder[:1], check_restored, data, timeout_ms=RESTORE_WAIT_MS)
    arguments = data, record, credentials, settings.allow_tmpfs
    if not on_each(holder[:1], restoring.copy_restored_store, *arguments, timeout_ms=RESTORE_WAIT_MS):
        raise LaunchError(f"{holder[0].host}, which has the restored store, does not respond: start the system again")
    yield
    on_all(holder[:1], restoring.remove_restored_store, data, record)


def find_stores(record: files.ClusterRecord, data: Path, nodes: Sequence[RayNode]) -> dict[str, str]:
    """Return {store: machine that has its directory}. Raises `LaunchError` if a store has two directories.

    A store on a shared file system stays on its machine, or else goes to the one with the fewest stores.
    """
    results = _stores_on_all(record, data, nodes)
    before = record.places.hosts if record.places is not None else {}
    shared_with = functools.cache(lambda directory: sharing(directory, nodes))
    usable = {node.host for node in homes_for(record, nodes)}
    found: dict[str, str] = {}
    for name in files.store_names(record):
        hosts = [host for host, stores in results.items() if name in stores]
        directory = Path(own_directory(record, name, data))
        if len(hosts) > 1 and not shared_with(directory.parent).issuperset(hosts):
            raise LaunchError(
                f"{name} is on {hosts[0]} and on {hosts[1]}, in {directory}: if a disk was copied, move the directory of the "
                "older copy away; if both machines see the same one, start the system on one of them"
            )
        if hosts:
            count = Counter(found.values())
            found[name] = min(hosts, key=lambda host: (host != before.get(name), host not in usable, count[host], host))
    return found


def sharing(directory: Path, nodes: Iterable[RayNode]) -> set[str]:
    """Return the machines that see this machine's `directory` at the same path, as on a network file system. Blocks."""
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(prefix=".shared-", dir=directory) as probe:
        create_file(Path(probe, "mark"))
        return {host for host, seen in on_each(nodes, stores_in, {"probe": probe}, "").items() if seen}
    return set()


def stores_on(record: files.ClusterRecord, data: Path, nodes: Iterable[RayNode]) -> dict[str, list[str]]:
    """Return {machine: stores whose directories it has} for each machine that responds. Blocks."""
    return on_each(nodes, stores_in, _directories(record, data), record.cluster)


def _stores_on_all(record: files.ClusterRecord, data: Path, nodes: Sequence[RayNode]) -> dict[str, list[str]]:
    def needed(results: Mapping[str, list[str]]) -> list[RayNode]:
        return possible_holders(record, nodes, {name for stores in results.values() for name in stores})

    return on_all(nodes, stores_in, _directories(record, data), record.cluster, needed=needed)


def _directories(record: files.ClusterRecord, data: Path) -> dict[str, str]:
    return {name: own_directory(record, name, data) for name in files.store_names(record)}


def check_restored(data: str) -> None:
    """Raise `DirectoryUnusable` if this machine's data directory is a backup, or a restore that is not whole."""
    with files.locked(Path(data)):
        check_no_backup(Path(data))


def stores_in(directories: Mapping[str, str], cluster: str) -> list[str]:
    return [name for name, directory in directories.items() if _belongs(directory, cluster)]


def _belongs(directory: str, cluster: str) -> bool:
    """Return whether the directory holds a store of this system. A nonempty directory counts even without `store.json`."""
    try:
        with open(os.path.join(directory, "store.json"), "rb") as file:
            return bool(json.load(file)["cluster"] == cluster)
    except ValueError, KeyError, TypeError:
        return True
    except OSError:
        return os.path.isdir(directory) and len(os.listdir(directory)) > 0
