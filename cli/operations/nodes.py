"""`trilogue nodes` and `trilogue drain`: list the machines of a system, and move everything off one of them."""

import asyncio
from collections import defaultdict
from functools import partial
from typing import TypedDict

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.placement import machine_name, machine_of
from trilogue.cluster.running.changes import notice_deadline, request_supervisor
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather, leading, record_in, session_actors_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Progress


class MachineStatus(TypedDict):
    machine: str
    state: str
    actors: list[str]
    missing: list[str]
    partitions: list[int]  # the partitions whose writer runs on the machine
    copies: int  # the number of partitions with a replica on the machine
    votes: int


def machines_of(status: SystemStatus) -> list[MachineStatus]:
    actors, supervisor = status["actors"], leading(status["actors"])
    at = {name: machine_of(one["address"]) for name, one in actors.items()}
    served: dict[str, int] = {}
    needed = defaultdict[int, set[str]](set)
    for actor, one in session_actors_in(actors).items():
        if one["partition"] is not None:
            served[actor] = one["partition"]
            needed[one["partition"]] |= {name for _, stores in one["ranges"] for name in stores}
    assigned = supervisor["machines"] if supervisor else {}
    drained = supervisor["drained"] if supervisor else []
    gone = supervisor["gone"] if supervisor else []
    record = supervisor["record"] if supervisor else {}
    found: list[MachineStatus] = []
    # List every machine that runs an actor, is assigned an actor, or is drained.
    for machine in sorted({*at.values(), *assigned.values(), *record.get("drained", [])}):
        here = sorted(name for name, host in at.items() if host == machine)
        missing = [name for name, host in assigned.items() if host == machine and name not in at]
        votes = sum(name in here for name in status["register"]["stores"])
        copies = sum(any(at.get(name, assigned.get(name)) == machine for name in stores) for stores in needed.values())
        state = "in use" if here else "gone" if machine in gone else "away"
        if machine in drained:
            state = "being emptied" if here or copies else "empty"
        found.append(
            {
                "machine": machine,
                "state": state,
                "actors": here,
                "missing": missing if state not in ("empty", "gone") else [],
                "partitions": sorted(served[name] for name in here if name in served),
                "copies": copies,
                "votes": votes,
            }
        )
    return found


def _is_in_service(machine: str, status: SystemStatus) -> bool:
    record = record_in(status)
    return record is not None and machine not in map(machine_name, record.drained)


async def drain_machine(
    system: LocatedSystem, machine: str, *, undo: bool, timeout_s: float, progress: Progress
) -> MachineStatus:
    """Drain the machine and wait until it is empty, or `undo` that. Return its entry in `machines_of`.

    Raises `Unavailable` if the drain is refused or times out. After a timeout the drain continues.
    """
    machine = machine_name(machine)
    is_done = partial(_is_in_service, machine) if undo else None
    await request_supervisor(system, wire.Drain(machine, not undo), is_done=is_done)
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                # All the actors that this command knows may be moving, or may be too busy to respond at once.
                status = await retry_until(notice_deadline(), partial(gather, system))
                found = next(one for one in machines_of(status) if one["machine"] == machine)
                if undo or found["state"] == "empty":
                    return found
                actors, copies = counted(len(found["actors"]), "actor"), counted(found["copies"], "partition")
                progress(f"{machine}: still has {actors} and copies of {copies}")
                await asyncio.sleep(DEFAULT_LIMITS.machines_look_ms / 1000)
    except TimeoutError:
        raise Unavailable(f"{machine} is not empty yet, and the drain continues: see `trilogue nodes`") from None
