"""`trilogue up --move`: moves a system's actors, then its gateways, and then its workers to another Ray cluster.

Between the two functions, `up` starts the remembered apps on the new Ray. Only then are their former workers stopped.
"""

import contextlib
from collections import defaultdict
from pathlib import Path
from typing import Any

from trilogue import wire
from trilogue.actors.config import made_of
from trilogue.actors.protocol.errors import LaunchError, Unavailable, UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cli.operations import remembered_apps
from trilogue.cli.operations.gateway_launcher import create_gateway_actor, is_installed, url_of
from trilogue.client.extras import install_advice
from trilogue.cluster.config.addresses import is_same_address
from trilogue.cluster.config.settings import Settings
from trilogue.cluster.files import APPS, make_directory, write_whole
from trilogue.cluster.machines import adopt, living_nodes, on_all
from trilogue.cluster.on_ray import former_processes, startup
from trilogue.cluster.on_ray.head import AUTO, join
from trilogue.cluster.on_ray.moving import RayMove, leave_former_ray, responding_system
from trilogue.cluster.running.locate import LocatedSystem, ask, wait_for
from trilogue.cluster.running.status import gather_running, session_actors_in
from trilogue.cluster.terminal import Progress, run, warn


def move_actors_and_gateways(
    settings: Settings, ray_address: str | None, apps: remembered_apps.AppRequest, timeout_s: float, progress: Progress
) -> RayMove | None:
    """Begin or continue the move. Return None if the system is not running. Raises `UsageError` or `LaunchError`."""
    if ray_address is None or ray_address == AUTO:
        raise UsageError("--move needs the address of the new Ray's head: also pass --ray-address HOST:PORT")
    make_directory(settings.data)
    with startup.start_lock(settings.data):
        progress(f"joining Ray at {ray_address}")
        join(ray_address)
        adopt(settings.data, living_nodes())
        if not (settings.data / "cluster.json").exists():
            raise UsageError(f"no node of the Ray at {ray_address} has a system in {settings.data}: check --data")
        _fetch_apps(settings.data / APPS)
        if (known := responding_system(settings.data)) is None:
            leave_former_ray(settings.data)
            return None
        move = RayMove(settings, known, ray_address, timeout_s, progress)
        remembered_apps.check_directories(settings.data, apps)
        if _former_gateways(move) and not is_installed():
            raise UsageError(f"the system's gateways need more packages: {install_advice('http')}")
        move.move_actors()
        for host, gateway in _former_gateways(move):
            progress(f"moving the gateway on {host}")
            _move_gateway(move, host, gateway, timeout_s)
        return move


def _former_gateways(move: RayMove) -> list[tuple[str, former_processes.ActorProcess]]:
    found = on_all(move.nodes, former_processes.former_gateway, move.run_file.data)
    return [(host, gateway) for host, gateway in sorted(found.items()) if gateway is not None]


def _fetch_apps(path: Path) -> None:
    """This machine may be a new one, which does not know the remembered apps."""
    if not path.exists() and (found := [*filter(None, on_all(living_nodes(), former_processes.content_of, path).values())]):
        write_whole(path, found[0])


def _move_gateway(move: RayMove, host: str, gateway: former_processes.ActorProcess, timeout_s: float) -> None:
    import ray

    from trilogue.gateway.serving.standalone import GatewayOptions

    options = made_of(GatewayOptions, gateway.options or {})
    actor = create_gateway_actor(move.record, move.run_file.data, host, options)
    try:
        ray.get(actor.__ray_ready__.remote(), timeout=timeout_s)
    except ray.exceptions.RayError as error:
        ray.kill(actor, no_restart=True)
        raise LaunchError(f"the new gateway on {host} does not start: {str(error).strip().splitlines()[-1]}") from None
    on_all([node for node in move.nodes if node.host == host], former_processes.end, gateway)
    url_of(actor)


def finish(move: RayMove, timeout_s: float, progress: Progress) -> dict[str, tuple[Any, Any]]:
    """Stop the former Ray's workers after their running calls, and return the change for `UpResult`. Raises `LaunchError`.

    A group that has no other workers keeps them, with a warning.
    """
    system = LocatedSystem.of(move.run_file)
    unreplaced = set[str]()

    def are_dismissed() -> bool:
        writers = session_actors_in(run(gather_running(system))["actors"]).values()
        groups = defaultdict[str, set[str]](set)
        for writer in writers:
            for group, workers in writer["workers"].items():
                groups[group].update(workers)
        found = on_all(move.nodes, former_processes.former_workers, [name for names in groups.values() for name in names])
        former = {name for names in found.values() for name in names}
        unreplaced.clear()
        unreplaced.update(group for group, names in groups.items() if names and names <= former)
        leaving = [(group, name) for group, names in groups.items() if group not in unreplaced for name in names & former]
        for address in (writer["address"] for writer in writers if writer["state"] == "open"):
            for group, name in leaving:
                with contextlib.suppress(Unavailable):  # The next round finds the new writer.
                    run(ask(address, system.trust, wire.Dismiss(group, name)))
        return not leaving

    progress("stopping the former workers")
    if not wait_for(are_dismissed, int(1000 * timeout_s) + DEFAULT_LIMITS.worker_end_ms):
        raise LaunchError("the system has moved, but some former workers do not exit: stop the former Ray's nodes")
    for group in sorted(unreplaced):
        advice = "start its workers on the new Ray before you stop the former nodes"
        warn(f"{group} runs only on the former Ray, because `up --app` did not start it: {advice}")
    address = move.run_file.ray.address
    return {"ray_address": (move.former_ray, address)} if not is_same_address(move.former_ray, address) else {}
