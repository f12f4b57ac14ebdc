"""Chooses the Ray cluster for a program's workers, and finds the system that they serve.

Workers run on the first of these: the Ray that the program is connected to, the system's own Ray, the Ray at RAY_ADDRESS, or a
private Ray that stops with the program. They are clients, so the system may run elsewhere.
"""

import logging
import os
from pathlib import Path
from typing import NamedTuple

from trilogue import wire
from trilogue.actors.net import addresses, in_memory
from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.runtime.green_threads import require_real_threads
from trilogue.client.connection import discovery
from trilogue.client.connection.discovery import SUPERVISORS, DiscoveredSystem, OwnSystem, namespace_of, own_namespace, remember
from trilogue.cluster import files
from trilogue.cluster.config.settings import LOOPBACK
from trilogue.cluster.machines import living_nodes, this_host
from trilogue.cluster.on_ray.head import head_environment, is_connected, join, start_private_until_exit
from trilogue.cluster.running.locate import LocatedSystem, ask, check_system_responds, first_responding_address, locate
from trilogue.cluster.terminal import run

logger = logging.getLogger(__name__)


class WorkerHome(NamedTuple):
    """The workers' Ray namespace. `system` is set if Ray cannot find it, and `only_on` if only that machine can reach it."""

    namespace: str
    system: OwnSystem | None = None
    only_on: str = ""


def join_system(known: LocatedSystem) -> bool:
    """Join the system's Ray, unless this process is connected to one. Return whether it is now. Raises `LaunchError`."""
    if is_connected():
        return True
    record = files.read_record(Path(known.run.data)) if known.run is not None else None
    if known.run is None or record is None:
        return False
    ray_run = known.run.ray
    if not ray_run.address or (ray_run.temp_dir and not ray_run.session_id):  # It has no Ray, or another program's.
        return False
    join(ray_run.address, head_environment(Path(ray_run.token_file)) if ray_run.session_id else None)
    remember(DiscoveredSystem(known.addresses, known.token, "the run file", known.tls), record.namespace, known.token_file)
    return True


def find_home(known: LocatedSystem | None) -> WorkerHome:
    """Connect to the Ray for the workers of the system `known`, or of the one that a `Client` would find.

    Raises `Unavailable` if no system responds, `NotAuthorized`, or `LaunchError`.
    """
    require_real_threads("Ray")
    is_named = known is not None or discovery.own_systems or os.environ.get("TRILOGUE_ADDRESS")
    if is_connected() and not is_named and _has_supervisor():
        return WorkerHome(own_namespace())
    known = known or _locate_as_client()
    run(check_system_responds(known))
    if not join_system(known):
        if address := os.environ.get("RAY_ADDRESS"):
            join(address)
        else:
            start_private_until_exit()
    local = run(discovery.from_ray())
    if local is not None and not {*local.addresses}.isdisjoint(known.addresses) and _has_supervisor():
        return WorkerHome(own_namespace())
    is_local = all(addresses.split_address(address)[0] in LOOPBACK for address in known.addresses)
    if is_local and len({node.host for node in living_nodes()}) > 1:
        logger.warning(
            "the system listens on loopback, so its workers run only on this machine: start it with --listen 0.0.0.0"
        )
    system = OwnSystem(known.addresses, known.token, known.token_file if is_local else "", known.tls)
    return WorkerHome(namespace_of(run(_cluster_of(known))), system, this_host() if is_local else "")


def _has_supervisor() -> bool:
    from trilogue.cluster.on_ray.workers import exists  # This imports Ray, so it must come after joining the cluster.

    return any(exists(name, own_namespace()) for name in SUPERVISORS)


def _locate_as_client() -> LocatedSystem:
    if found := discovery.test_systems[-1] if discovery.test_systems else discovery.ancestors_test_system():
        if addresses.split_address(found.addresses[0])[0] == in_memory.HOST:
            raise LaunchError("workers on Ray cannot reach a test system: start the app with the test system's own `start`")
        return LocatedSystem(found.addresses, found.token, None)
    if not os.environ.get("TRILOGUE_ADDRESS") and (own := discovery.own_system()) is not None:
        return LocatedSystem(own.addresses, own.discovered().token, None, own.token_file, own.tls)
    return locate(None, None)


async def _cluster_of(known: LocatedSystem) -> str:
    where = await ask(await first_responding_address(known.addresses, known.trust), known.trust, wire.Where())
    return str(where["cluster"])
