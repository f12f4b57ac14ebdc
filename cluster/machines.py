"""Reads and writes the data directory on each machine of a Ray cluster, through a short Ray task per machine.

1. A store runs where its directory is. Finding one store on two machines is an error, unless they share its disk.
2. Each machine with stores also has a copy of the ClusterRecord, the token and the run file. Commands therefore work on any of
   these machines, and losing one machine loses none of these files.
3. A machine that does not respond is treated as down.
4. The names and arguments of the task functions must not change, because another machine may have another release installed
   (``trilogue.cluster``).
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar

from trilogue.actors.config import Credentials, by_name
from trilogue.actors.net.tls import check_actors_files
from trilogue.actors.protocol.errors import (
    DataError,
    DirectoryUnusable,
    LaunchError,
    NotAuthorized,
    ProtocolError,
    SettingsDiffer,
)
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.text_files import read_text
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.backups import first_start
from trilogue.cluster.backups.manifest import FOLDER
from trilogue.cluster.backups.places import Directory
from trilogue.cluster.backups.restoring import restore_in_place
from trilogue.cluster.config.placement import RayNode, homes_for, machine_name, own_directory
from trilogue.cluster.config.settings import Settings
from trilogue.cluster.files import (
    ClusterRecord,
    RunFile,
    data_run_file,
    make_directory,
    read_record,
    store_names,
    write_record,
    write_whole,
)
from trilogue.cluster.ray_internals import private_name
from trilogue.cluster.terminal import one_line

RESTORE_WAIT_MS: Final = 24 * 3_600_000

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class System:
    """A machine's copy of the system's ClusterRecord and token."""

    record: ClusterRecord
    token: str = field(repr=False)
    __reduce__ = by_name

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key that picks the newest copy. Token changes are compared first, so a retired token is never restored."""
        return self.record.token_changes, self.record.changes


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
    """Return the nodes that Ray is draining, each with its deadline in ms since 1970, or 0 for none. Blocks.

    The result is empty if this version of Ray does not tell.
    """
    # Ray has no public API for this. Ray Serve and Ray Train use the same private call.
    query = private_name("ray._private.state", "state.get_draining_nodes", "nothing moves off a node that Ray drains")
    return dict(call_ray(query)) if query is not None else {}


def draining_machines(nodes: Iterable[RayNode]) -> frozenset[str]:
    """Return the machines among `nodes` that Ray is draining, for its autoscaler or for an operator. Blocks."""
    draining = draining_nodes()
    return frozenset(node.host for node in nodes if node.node_id in draining)


def this_host() -> str:
    """Return this machine's address according to Ray."""
    import ray

    node_address: Any = ray.util.get_node_ip_address
    return str(node_address())


def others(record: ClusterRecord, nodes: Iterable[RayNode]) -> list[RayNode]:
    """Return the nodes of the other machines that have stores of this system. Blocks."""
    hosts = set(record.places.hosts.values()) if record.places is not None else set()
    return [node for node in nodes if node.host in hosts - {machine_name(this_host())}]


def on_each(
    nodes: Iterable[RayNode],
    task: Callable[..., Result],
    *arguments: object,
    timeout_ms: int = DEFAULT_LIMITS.machine_answer_ms,
) -> dict[str, Result]:
    """Run `task(*arguments)` once on each machine of `nodes`, and return {host: result}. Blocks. Re-raises a task's
    `DataError`, and raises `LaunchError` if a machine cannot run the task."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    node_of = {node.host: node.node_id for node in sorted(nodes)}
    here: Any = ray.get_runtime_context()
    if list(node_of.values()) == [here.get_node_id()] or len(node_of) == 0:
        return {host: task(*arguments) for host in node_of}
    remote: Any = ray.remote(num_cpus=0, max_retries=0)(task)
    calls = {
        remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id=node, soft=False)).remote(*arguments): host
        for host, node in node_of.items()
    }
    done, _ = ray.wait(list(calls), num_returns=len(calls), timeout=timeout_ms / 1000)
    results: dict[str, Result] = {}
    for call in done:
        try:
            results[calls[call]] = ray.get(call)
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, DataError):
                raise type(error.cause)(f"on {calls[call]}: {error.cause}") from None
            raise LaunchError(f"{calls[call]} cannot run trilogue: {one_line(error)}; install it on every machine") from None
        except ray.exceptions.RayError:
            continue  # The machine has just been lost.
    return results


def adopt(data: Path, nodes: Sequence[RayNode]) -> None:
    """Copy the newest ClusterRecord and token from the other machines if this machine's copies are older or missing. Raises
    `SettingsDiffer` if two machines have different systems in `data`, or a backup and its original."""
    known = {host: system for host, system in on_each(nodes, system_in, str(data)).items() if system is not None}
    if not known:
        return
    host = max(known, key=lambda host: known[host].rank)
    for other, system in known.items():
        if system.record.cluster != known[host].record.cluster:
            raise SettingsDiffer(
                f"{data} on {other} and on {host} hold different systems: name another directory with --data, or move one away"
            )
    candidates = _of_the_copy_with_stores(data, known, nodes)
    newest = max(candidates, key=lambda system: system.rank)
    own = system_in(str(data))
    if own is None or own.rank < newest.rank or _copy_of(own.record) != _copy_of(newest.record):
        restore_in_place(data)  # A backup's files must not change before they are checked.
        keep(str(data), newest)


def _copy_of(record: ClusterRecord) -> str | None:
    """Return what tells a restored system from its original: the restore id, or None before its first start."""
    return None if record.is_from_backup else record.restore_id


def _of_the_copy_with_stores(data: Path, known: Mapping[str, System], nodes: Sequence[RayNode]) -> list[System]:
    """Return the records of the copy of the system that has stores. Raises `SettingsDiffer` if two copies have some.

    Former stores have compacted their frames on the strength of later ones, which the restored logs will not have. A former
    record would name the wrong stores.
    """
    if len({_copy_of(system.record) for system in known.values()}) == 1:
        return list(known.values())
    holders = {
        _copy_of(system.record): host
        for host, system in known.items()
        if stores_on(system.record, data, [node for node in nodes if node.host == host]).get(host)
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
    """Read the record and token from this machine's data directory, or return None if it holds no system."""
    record, token = read_record(Path(data)), Path(data) / "token"
    return System(record, read_text(token).strip()) if record is not None and token.exists() else None


def keep(data: str, system: System) -> None:
    """Write the record and token to this machine's data directory, without undoing a newer token or a move."""
    make_directory(Path(data))
    with contextlib.suppress(DataError):
        own = system_in(data)
        if own is not None and own.record.cluster == system.record.cluster:
            record = system.record._replace(
                token_changes=max(own.record.token_changes, system.record.token_changes),
                ray_moves=max(own.record.ray_moves, system.record.ray_moves),
            )
            system = System(record, own.token if own.record.token_changes > system.record.token_changes else system.token)
    write_whole(Path(data) / "token", system.token.encode() + b"\n", mode=0o600)
    write_record(Path(data), system.record)


def renew(data: str, system: System) -> None:
    """Write the record and token to this machine's data directory, but only to replace an older token of the same system."""
    own = read_record(Path(data))
    if own is not None and own.cluster == system.record.cluster and own.token_changes < system.record.token_changes:
        keep(data, system)


def check_tls(record: ClusterRecord) -> None:
    """Raise `DirectoryUnusable` if the system has TLS, and this machine has no valid certificates for it."""
    try:
        if record.tls:
            check_actors_files(record.tls, record.mutual)
    except (NotAuthorized, ProtocolError) as error:
        raise DirectoryUnusable(f"--tls: {error}; or pass --tls off") from None


def note(known: RunFile) -> None:
    """Write the run file on this machine, so that commands here find the system."""
    known.write(data_run_file(Path(known.data)))


@contextlib.contextmanager
def placing_restored_store(
    record: ClusterRecord, settings: Settings, credentials: Credentials, nodes: Sequence[RayNode]
) -> Iterator[None]:
    """At the first start of a backup, take its store to where the record says (``first_start``). The block writes the record.

    Raises `DataError`, or `LaunchError` if no machine has that store.
    """
    if not record.is_from_backup:
        yield
        return
    data = str(settings.data)
    has_store = on_each(nodes, first_start.check_directories, data, record)
    holder = sorted(
        (node for node in nodes if has_store.get(node.host)), key=lambda node: node.host != machine_name(this_host())
    )
    if not holder:
        raise LaunchError(f"{data} is from a backup, but no machine that responds has its {FOLDER}: restore the backup again")
    if not (settings.data / FOLDER).exists():  # The backup is on another machine.
        on_each(holder[:1], restore_backup_in, data, timeout_ms=RESTORE_WAIT_MS)
    arguments = data, record, credentials, settings.allow_tmpfs
    if not on_each(holder[:1], first_start.copy_restored_store, *arguments, timeout_ms=RESTORE_WAIT_MS):
        raise LaunchError(f"{holder[0].host}, which has the restored store, does not respond: start the system again")
    yield
    on_each(holder[:1], first_start.remove_restored_store, data, record)


def find_stores(record: ClusterRecord, data: Path, nodes: Sequence[RayNode]) -> dict[str, str]:
    """Return {store: machine that has its directory}. Raises `LaunchError` if a store has two directories.

    A store on a shared file system stays on its machine, or else goes to the one with the fewest stores.
    """
    results = stores_on(record, data, nodes)
    before = record.places.hosts if record.places is not None else {}
    shared_with = functools.cache(lambda directory: sharing(directory, nodes))
    usable = {node.host for node in homes_for(record, nodes)}
    found: dict[str, str] = {}
    for name in store_names(record):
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
        Path(probe, "mark").touch()
        return {host for host, seen in on_each(nodes, stores_in, {"probe": probe}, "").items() if seen}
    return set()


def stores_on(record: ClusterRecord, data: Path, nodes: Iterable[RayNode]) -> dict[str, list[str]]:
    """Return {machine: stores whose directories it has} for each machine that responds. Blocks."""
    return on_each(nodes, stores_in, {name: own_directory(record, name, data) for name in store_names(record)}, record.cluster)


def restore_backup_in(data: str) -> None:
    """Turn a backup in this machine's data directory into live data."""
    with Directory(Path(data)).lock():
        restore_in_place(Path(data))


def stores_in(directories: Mapping[str, str], cluster: str) -> list[str]:
    """Return this system's stores on this machine. `directories` maps each store to its expected directory."""
    return [name for name, directory in directories.items() if _belongs(directory, cluster)]


def _belongs(directory: str, cluster: str) -> bool:
    """Return whether the directory holds a store of this system. A nonempty directory counts even without `store.json`."""
    try:
        with open(os.path.join(directory, "store.json"), "rb") as file:
            return bool(json.load(file)["cluster"] == cluster)
    except (ValueError, KeyError, TypeError):
        return True
    except OSError:
        return os.path.isdir(directory) and len(os.listdir(directory)) > 0
