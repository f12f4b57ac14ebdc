"""Moves the actors of a running system to the Ray that this process has joined. Each machine runs a node of both Rays.

1. The machines' records get a higher `ray_moves`. From then on, the former Ray starts no actor (``former_ray``).
2. The Supervisors are replaced. The new ones watch all actors, and create each missing one on the new Ray.
3. The other actors are killed one at a time, machine by machine, and each time the system becomes whole again.

Each step reads what is left to do from the actors, so the move can be interrupted, repeated or reversed at any point.
"""

import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from trilogue.actors.net.addresses import join_address, split_address
from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.cluster import files, machines
from trilogue.cluster.config.placement import RayNode, fitting, machine_of
from trilogue.cluster.config.settings import ANY_HOST, Settings, settings_of
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, RayRun, RunFile
from trilogue.cluster.machines import System, living_nodes, on_all, on_each
from trilogue.cluster.on_ray import former_processes, launcher, startup
from trilogue.cluster.ray_support.node_tasks import wait_until_installed
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import StatusPoller, gather_running, leading, session_actors_in, stores_in
from trilogue.cluster.status_types import AnyActorStatus, SystemStatus
from trilogue.cluster.terminal import Progress, run

LOOK_S: Final = 1.0
QUIET_S: Final = 15.0
"""An ordinary restart takes less, and needs no explanation."""


def responding_system(data: Path) -> RunFile | None:
    """Return a run file for the system of `data` if it responds, on whichever Ray. The record alone is enough to find it."""
    record = files.read_record(data)
    if record is None or record.places is None:
        return None
    places = record.places
    known = files.find_run_file(data) or RunFile(
        record.cluster, str(data), str(data / "token"), "up", RayRun(""), tls=record.tls
    )
    stores = {name: join_address(host, places.ports.get(name, 0)) for name, host in places.hosts.items()}
    known = replace(known, actors=stores | known.actors)
    return known if startup.is_responding(known) else None


def leave_former_ray(data: Path) -> None:
    """Keep a former Ray from restarting a system that is down, and is about to be started on the connected Ray."""
    record = _read_record(data)
    if record.places is not None and not record.unmigrated and _record_on_this_ray(data, record.name) is None:
        files.write_record(data, _with_one_more_move(record))


def _with_one_more_move(record: ClusterRecord) -> ClusterRecord:
    return record._replace(ray_moves=record.ray_moves + 1, changes=record.changes + 1)


def _record_on_this_ray(data: Path, name: str) -> ClusterRecord | None:
    found = launcher.find_desired(settings_of(data=data, name=name), data_is_given=True)
    return found[0].record if found is not None else None


def unsettled(status: SystemStatus, hosts: set[str]) -> str:
    """Say why no further actor may be killed now, or return "". Stores on other machines than `hosts` cannot come back."""
    if (supervisor := leading(status["actors"])) is None:
        return "no Supervisor responds"
    lost = {name for name, host in supervisor["machines"].items() if host not in hosts}
    if missing := sorted({*status["missing"]} - lost):
        return f"{missing[0]} does not respond ({supervisor['watched'].get(missing[0], 'not found')})"
    if closed := [one for one in status["stores"] if one["state"] != "open"]:
        return f"{closed[0]['name']}: {closed[0]['state']}"
    if waiting := [one for one in status["partitions"] if one["state"] != "open"]:
        return f"partition {waiting[0]['partition']}: {waiting[0]['state']}"
    stores, register = len(status["stores"]), status["register"]
    for writer in session_actors_in(status["actors"]).values():
        if writer["state"] == "open" and writer["whole_copies"] < min(writer["copies_wanted"], stores):
            return f"partition {writer['partition']} is still being copied"
    if len(register["answering"]) < min(len(register["stores"]), stores):
        return "the metadata quorum lacks a voter"
    return ""


class RayMove:
    """A move of the system `known` to the connected Ray. The methods raise `LaunchError`, and the system then keeps running."""

    def __init__(self, settings: Settings, known: RunFile, ray_address: str, timeout_s: float, progress: Progress) -> None:
        self._settings = settings
        self._timeout_s = timeout_s
        self._progress = progress
        self._poller = StatusPoller(LocatedSystem.of(known))
        self._first = run(gather_running(self._poller.system))
        facts = self._first["ray"]
        if facts is None or facts["temp_dir"] or self._first["started_by"] != "up":
            raise LaunchError("--move needs a system that `trilogue up --ray-address` has started: stop and start this one")
        self.former_ray = facts["address"]
        self.nodes = living_nodes()
        self.record = _read_record(settings.data)
        actors = {name: one["address"] for name, one in self._first["actors"].items()}
        self.run_file = replace(known, ray=RayRun(ray_address), actors=actors, former=actors)

    def move_actors(self) -> None:
        self._check_machines()
        if not self._has_supervisor():
            self._begin()
        while actor := self._next_actor():
            self._progress(f"moving {actor['name']} on {self._host_of(actor)}")
            self._end(actor)
        self.run_file = replace(self.run_file, former={})
        self._write_run_files()

    def _host_of(self, actor: AnyActorStatus) -> str:
        """On a single machine, the actors may listen on another address than Ray."""
        assert self.record.places is not None
        homes = {*self.record.places.hosts.values()}
        host = machine_of(actor["address"])
        return host if len(homes) > 1 or any(node.host == host for node in self.nodes) else min(homes)

    def _nodes_on(self, *hosts: str) -> list[RayNode]:
        return [node for node in self.nodes if node.host in hosts]

    def _check_machines(self) -> None:
        """Change nothing unless the new Ray can replace every actor."""
        actors = self._first["actors"]
        hosts = {*map(self._host_of, actors.values())}
        if absent := sorted(hosts - {node.host for node in self.nodes}):
            raise LaunchError(
                f"the Ray at {self.run_file.ray.address} has no node on {', '.join(absent)}: start one beside the old node, "
                "which must keep running"
            )
        homes = {self._host_of(one) for one in stores_in(actors).values()} - {*self.record.drained}
        if unfit := sorted(homes - {node.host for node in fitting(self.record, self.nodes)}):
            labels = " and ".join(self.record.on)
            raise LaunchError(f"the new nodes on {', '.join(unfit)} lack {labels}: give them the options of the old nodes")
        wait_until_installed(self._nodes_on(*hosts))
        on_all(self._nodes_on(*hosts), machines.check_tls, self.record)
        for host in sorted(hosts):
            own = {name: _process_of(one) for name, one in actors.items() if self._host_of(one) == host}
            unseen = on_all(self._nodes_on(host), former_processes.unseen, own).get(host, [*own])
            if len(unseen) == len(own):  # A single actor may just have restarted.
                raise LaunchError(
                    f"the new node on {host} cannot see the process of {unseen[0]}: run both nodes as the same user, and not "
                    "in different containers"
                )

    def _has_supervisor(self) -> bool:
        """Return whether this Ray has a Supervisor of the latest move, which then only has to be continued."""
        found = _record_on_this_ray(self._settings.data, self.record.name)
        return found is not None and found.ray_moves >= self.record.ray_moves

    def _begin(self) -> None:
        """Take step 1, and create the first new Supervisor."""
        import ray

        from trilogue.cluster.actor_classes import deployment_of

        settings, actors = self._settings, self._first["actors"]
        credentials = startup.credentials_for_running(settings, self.record)
        machines.adopt(settings.data, self.nodes)
        self.record = record = _with_one_more_move(_read_record(settings.data))
        token = self.run_file.token()
        own = next(iter(stores_in(actors).values()), next(iter(actors.values())))
        host = ANY_HOST[0] if self._host_of(own) == machine_of(own["address"]) else split_address(own["address"])[0]
        paths = filter(None, (files.data_run_file(settings.data), files.writable_user_run_file()))
        desired = Desired(record, str(settings.data), token, host, (*map(str, paths),), "up", settings.allow_tmpfs, credentials)
        deployment = deployment_of(desired, ray.get_runtime_context().get_node_id())
        if lacks := deployment.lacking():
            raise LaunchError(lacks)

        self._progress("moving the Supervisors")
        self._write_run_files()
        self._on_machines(machines.keep, str(settings.data), System(record, token))
        for name in SUPERVISORS:  # If the system returns to a Ray that it has not quite left, these names are still taken.
            deployment.end(name)
        if SUPERVISOR in actors:
            self._end(actors[SUPERVISOR])
        try:
            place = ray.get(deployment.create(SUPERVISOR).place.remote(), timeout=self._timeout_s)
        except ray.exceptions.RayError as error:
            raise LaunchError(f"the new Supervisor does not start: {str(error).strip().splitlines()[-1]}") from None
        self._poller.system = self._poller.system._replace(addresses=[place.address, *self._poller.system.addresses])
        self.run_file = replace(self.run_file, logs=place.logs)

    def _on_machines(self, task: Callable[..., None], *arguments: object) -> None:
        assert self.record.places is not None
        nodes = self._nodes_on(*self.record.places.hosts.values(), *map(self._host_of, self._first["actors"].values()))
        task(*arguments)
        if silent := {node.host for node in nodes} - on_each(nodes, task, *arguments).keys():
            raise LaunchError(f"the new node on {min(silent)} does not respond: repeat the command when it does")

    def _write_run_files(self) -> None:
        self._on_machines(former_processes.note_everywhere, self.run_file)

    def _end(self, actor: AnyActorStatus) -> None:
        host = self._host_of(actor)
        if not on_each([node for node in living_nodes() if node.host == host], former_processes.end, _process_of(actor)):
            raise LaunchError(f"the new node on {host} does not respond: repeat the command when it does")

    def _next_actor(self) -> AnyActorStatus | None:
        """Wait until another actor may be killed, and return it. Return None if the move is complete."""
        began_s = time.monotonic()
        deadline, seen = began_s + self._timeout_s, set[int]()
        why = "no actor responds"
        while time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                status = run(self._poller.status())
                former = [one for one in status["actors"].values() if one["ray_moves"] < self.record.ray_moves]
                if supervisors := [one for one in former if one["role"] == "supervisor"]:
                    return supervisors[0]
                if not (why := unsettled(status, {node.host for node in living_nodes()})):
                    self._note(status)
                    return min(former, key=self._order, default=None)
                if time.monotonic() - began_s > QUIET_S:
                    self._progress(f"waiting, because {why}")
                if (copied := _copied(status)) not in seen:
                    seen.add(copied)
                    deadline = time.monotonic() + self._timeout_s
            time.sleep(LOOK_S)
        raise LaunchError(f"the move has made no progress for {self._timeout_s:g} s, because {why}: repeat it to continue")

    def _note(self, status: SystemStatus) -> None:
        actors = status["actors"]
        addresses = {name: one["address"] for name, one in actors.items()}
        self.run_file = replace(self.run_file, actors=addresses, processes={name: one["pid"] for name, one in actors.items()})

    def _order(self, actor: AnyActorStatus) -> tuple[str, bool, str]:
        """Sort by machine. There, writers come last, because their spares have then moved."""
        return self._host_of(actor), actor["role"] == "session" and actor["partition"] is not None, actor["name"]


def _read_record(data: Path) -> ClusterRecord:
    record = files.read_record(data)
    assert record is not None
    return record


def _process_of(actor: AnyActorStatus) -> former_processes.ActorProcess:
    return former_processes.ActorProcess(actor["pid"], split_address(actor["address"])[1])


def _copied(status: SystemStatus) -> int:
    """Return a number that changes while a store reads its log or is backfilled."""
    stores = stores_in(status["actors"]).values()
    return hash(tuple((one["state"], *(log["base"] for log in one["partitions"].values())) for one in stores))
