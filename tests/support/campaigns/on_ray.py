"""Kills of the actors of a system on Ray, which recovers automatically."""

import signal
from functools import partial
from random import Random

from campaigns.runner import Fault, Strike
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually

ROLES = ("writer", "store", "supervisor")


def ray_faults(system: LocalSystem, *, one_at_a_time: bool = False, partition: int | None = None) -> dict[str, Fault]:
    """Return a kill of each role in a partition, by default a random one.

    A kill waits until all actors run. With `one_at_a_time` it also waits for backfills, and then for its victim's restart.
    """

    def is_ready() -> bool:
        return system.is_well() and not (one_at_a_time and system.lacks())

    def aim(role: str, dice: Random) -> Strike:
        chosen = dice.randrange(system.partitions) if partition is None else partition
        owner = eventually(lambda: is_ready() and system.owner_of(chosen), COMMAND_TIMEOUT_S, "the system has recovered")
        name = {"writer": owner["name"], "store": dice.choice(sorted(owner["members"])), "supervisor": "supervisor"}[role]
        pid = system.pid_of(name)
        kill = partial(system.signal, pid, signal.SIGKILL)
        if one_at_a_time:
            return Strike(name, kill, partial(system.until_replaced, name, pid, COMMAND_TIMEOUT_S))
        return Strike(name, kill)

    return {role: partial(aim, role) for role in ROLES}


def kill_unless_gone(system: LocalSystem, pid: int) -> None:
    """`kill -9` an actor that was chosen while the system changes. A replaced writer exits automatically."""
    if pid in [one.pid for one in system.processes()]:
        system.signal(pid, signal.SIGKILL)
