"""`trilogue nodes` and `trilogue drain`: list the machines of a system, and move everything off one of them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Any

from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.placement import machine_name, machine_of
from trilogue.cluster.locate import LocatedSystem, check_system_responds, connection_to
from trilogue.cluster.status import gather, leading
from trilogue.cluster.terminal import Progress


def machines_of(status: dict[str, Any]) -> list[dict[str, Any]]:
    """List what each machine hosts, from the system's status. `copies` counts the partitions with a replica on the machine."""
    actors, supervisor = status["actors"], leading(status["actors"])
    at = {name: machine_of(one["address"]) for name, one in actors.items()}
    needed = defaultdict[int, set[str]](set)
    for one in actors.values():
        if one.get("role") == "session" and one["partition"] is not None:
            needed[one["partition"]] |= {name for _, stores in one["ranges"] for name in stores}
    assigned, drained = supervisor.get("machines", {}), supervisor.get("drained", [])
    found = []
    # List every machine that runs an actor, is assigned an actor, or is drained.
    for machine in sorted({*at.values(), *assigned.values(), *supervisor.get("record", {}).get("drained", [])}):
        here = sorted(name for name, host in at.items() if host == machine)
        missing = [name for name, host in assigned.items() if host == machine and name not in at]
        votes = sum(name in here for name in status["register"]["stores"])
        copies = sum(any(at.get(name, assigned.get(name)) == machine for name in stores) for stores in needed.values())
        state = "in use" if here else "gone" if machine in supervisor.get("gone", ()) else "away"
        if machine in drained:
            state = "being emptied" if here or copies else "empty"
        found.append({
            "machine": machine,
            "state": state,
            "actors": here,
            "missing": missing if state not in ("empty", "gone") else [],
            "partitions": sorted(actors[name]["partition"] for name in here if actors[name].get("partition") is not None),
            "copies": copies,
            "votes": votes,
        })  # fmt: skip
    return found


async def request_supervisor(system: LocatedSystem, message_type: MessageType, *items: Any) -> Any:
    """Send a request to the leading Supervisor, and retry if that Supervisor exits or moves.

    Raises `Unavailable` if the request fails or is refused.
    """
    system.trust.need_all_rights("change the system")
    wait_ms = 2 * DEFAULT_LIMITS.machine_answer_ms  # The Supervisor persists the change on every machine.

    async def once() -> Any:
        supervisor = leading((await gather(system))["actors"])
        if not supervisor:
            raise Unavailable("no Supervisor responds, and only a Supervisor can make this change: try again shortly")
        async with connection_to(supervisor["address"], system.trust) as connection:
            return await connection.request(message_type, *items, timeout_ms=wait_ms)

    await check_system_responds(system)
    try:
        return await retry_until(asyncio.get_running_loop().time() + DEFAULT_LIMITS.ray_notice_ms / 1000, once)
    except Refused as refusal:
        raise Unavailable(refusal.text) from None


async def drain_machine(
    system: LocatedSystem, machine: str, *, undo: bool, timeout_s: float, progress: Progress
) -> dict[str, Any]:
    """Drain the machine and wait until it is empty. With `undo`, put it back into service instead.

    Return the machine's entry in `machines_of`.

    Raises `Unavailable` if the drain is refused or times out. After a timeout the drain continues.
    """
    machine = machine_name(machine)
    await request_supervisor(system, MessageType.DRAIN, machine, not undo)
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                found = next(one for one in machines_of(await gather(system)) if one["machine"] == machine)
                if undo or found["state"] == "empty":
                    return found
                actors, copies = counted(len(found["actors"]), "actor"), counted(found["copies"], "partition")
                progress(f"{machine}: still has {actors} and copies of {copies}")
                await asyncio.sleep(DEFAULT_LIMITS.machines_look_ms / 1000)
    except TimeoutError:
        raise Unavailable(f"{machine} is not empty yet, and the drain continues: see `trilogue nodes`") from None
