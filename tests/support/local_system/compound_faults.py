"""Multi-step faults: paused processes, processes killed during startup, and competing writers.

Each fault leaves the system fully replicated and accepting messages.
"""

import asyncio
import contextlib
import json
import signal
import subprocess
import sys
from types import TracebackType
from typing import Any

import psutil

from local_system.campaign import ACTOR_BOUND_S, SPARE_BOUND_S, Campaign
from local_system.waiting import eventually
from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.cluster.running.locate import ask

PILED_UP = 60


def kill_newborn(campaign: Campaign, name: str, times: int = 3) -> None:
    """`kill -9` an actor, then kill each replacement as soon as its process exists."""
    what = f"kill -9 of a {name.partition('-')[0]} {times} times in a row"
    began = 0
    for _ in range(times):
        pid = campaign.system.pid_of(name)
        began = campaign.note_fault(what, ACTOR_BOUND_S)
        campaign.system.signal(pid, signal.SIGKILL)
        campaign.system.until_replaced(name, pid, ACTOR_BOUND_S)
    campaign.probe(began, what, ACTOR_BOUND_S)
    eventually(campaign.system.is_well, ACTOR_BOUND_S, f"the system is healthy after {name} was killed {times} times")


def pause_owner(campaign: Campaign, partition: int) -> None:
    """SIGSTOP a writer until a spare takes over, then SIGCONT it. The old writer must ack nothing and exit."""
    system = campaign.system
    paused = campaign.owner(partition)
    name, pid, epoch = str(paused["name"]), int(paused["pid"]), int(paused["epoch"])
    began = campaign.note_fault(f"SIGSTOP of {name}", SPARE_BOUND_S)
    system.signal(pid, signal.SIGSTOP)
    try:
        campaign.probe(began, "SIGSTOP of a writer", SPARE_BOUND_S)
        successor = campaign.owner(partition)
        assert successor["epoch"] > epoch, "another writer must have taken over"
    finally:
        woke = campaign.note_fault(f"SIGCONT of {name}", SPARE_BOUND_S)
        system.signal(pid, signal.SIGCONT)
    campaign.probe(woke, "SIGCONT of a writer", SPARE_BOUND_S)
    system.until_replaced(name, pid, ACTOR_BOUND_S)
    eventually(lambda: not psutil.pid_exists(pid), ACTOR_BOUND_S, "the paused process has exited")
    eventually(system.is_well, ACTOR_BOUND_S, f"the system is healthy after {name} was paused")
    assert campaign.owner(partition)["epoch"] == successor["epoch"], "the old writer must not disturb its successor"
    campaign.no_acks_below(partition, int(successor["epoch"]), woke)


def pause_store(campaign: Campaign, name: str) -> None:
    """SIGSTOP a replica until it is replaced, then SIGCONT it. It must become a spare."""
    system = campaign.system
    pid = system.pid_of(name)
    served = [p for p in range(system.partitions) if name in campaign.owner(p)["members"]]
    began = campaign.note_fault(f"SIGSTOP of {name}", SPARE_BOUND_S)
    system.signal(pid, signal.SIGSTOP)
    try:
        campaign.probe(began, "SIGSTOP of a store", SPARE_BOUND_S)
        for partition in served:
            assert name not in campaign.owner(partition)["members"], f"{name} was replaced in partition {partition}"
    finally:
        woke = campaign.note_fault(f"SIGCONT of {name}", SPARE_BOUND_S)
        system.signal(pid, signal.SIGCONT)
    campaign.probe(woke, "SIGCONT of a store", SPARE_BOUND_S)
    eventually(system.is_well, ACTOR_BOUND_S, f"the system is healthy after {name} was paused")
    campaign.until_whole()


def diverge(campaign: Campaign, kill_it: bool) -> None:
    """Make the replicas' logs diverge, so that the next writer must reconcile different log ends.

    Two stores are paused, so no spare is available and frames reach only two of three replicas. Then the writer is killed. The
    lagging store is resumed, or killed if `kill_it` is true.
    """
    system = campaign.system
    owner = campaign.owner(0)
    behind = campaign.dice.choice(owner["members"])
    pids = {name: system.pid_of(name) for name in (behind, *owner["spares"])}
    for pid in pids.values():
        system.signal(pid, signal.SIGSTOP)
    eventually(lambda: campaign.waiting() > PILED_UP, ACTOR_BOUND_S, f"messages wait for {behind}, which is paused")
    system.signal(int(owner["pid"]), signal.SIGKILL)
    what = f"a store's {'kill -9' if kill_it else 'SIGCONT'} after a kill -9 of the writer"
    began = campaign.note_fault(what, ACTOR_BOUND_S)
    system.signal(pids.pop(behind), signal.SIGKILL if kill_it else signal.SIGCONT)
    for pid in pids.values():
        system.signal(pid, signal.SIGCONT)
    campaign.probe(began, what, ACTOR_BOUND_S)
    eventually(system.is_well, ACTOR_BOUND_S, f"the system is healthy after {behind} was left behind")
    campaign.until_whole()


def pause_program(campaign: Campaign, name: str, others_ack: int) -> None:
    """SIGSTOP a load program while the others continue, then SIGCONT it."""
    program = campaign.programs[name]
    others = [other for other in campaign.programs.values() if other is not program]
    before = sum(other.ask("counts")["acked"] for other in others)
    program.signal(signal.SIGSTOP)
    try:
        eventually(
            lambda: sum(other.ask("counts")["acked"] for other in others) > before + others_ack,
            3 * ACTOR_BOUND_S,
            f"{others_ack} messages are acked while {name} is paused",
        )
    finally:
        program.signal(signal.SIGCONT)


class Rival:
    """A competing writer: a SessionActor in its own process, unknown to Ray and the Supervisor.

    On entry, the partition's owner and the Supervisor are paused, and the rival has taken over the partition. Call
    `let_the_supervisor_go_on` and `let_the_owner_go_on` next. The rival is stopped on exit.
    """

    def __init__(self, campaign: Campaign, partition: int, detours: dict[str, str] | None = None) -> None:
        self._campaign, self._system, self._partition = campaign, campaign.system, partition
        self._detours = detours or {}
        self.epoch = 0

    def __enter__(self) -> Rival:
        system = self._system
        owner = self._campaign.owner(self._partition)
        self._supervisor, self._owner, self._owner_name = system.pid_of("supervisor"), int(owner["pid"]), str(owner["name"])
        for pid in (self._supervisor, self._owner):
            system.signal(pid, signal.SIGSTOP)
        self._log = (system.root / "rival.log").open("ab")
        self._process = subprocess.Popen(
            [sys.executable, "-m", "local_system.rival", str(system.data), str(self._partition), json.dumps(self._detours)],
            env=system.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        assert self._process.stdout is not None
        self.address = self._process.stdout.readline().strip()
        try:
            eventually(self.is_open, ACTOR_BOUND_S, lambda: f"the rival is open: {self.status()}, see {self._log.name}")
        except BaseException:
            self.__exit__(None, None, None)
            raise
        self.epoch = int(self.status()["epoch"])
        assert self.epoch > int(owner["epoch"])
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._process.kill()
        self._process.wait()
        if self._process.stdout is not None:
            self._process.stdout.close()
        self._log.close()
        for pid in (self._supervisor, self._owner):
            with contextlib.suppress(OSError):
                self._system.signal(pid, signal.SIGCONT)

    def let_the_supervisor_go_on(self) -> None:
        """Resume the Supervisor. It cannot find the partition's writer, so it orders spares to take over."""
        self._system.signal(self._supervisor, signal.SIGCONT)

    def let_the_owner_go_on(self) -> None:
        """Resume the deposed owner, which must then exit."""
        self._system.signal(self._owner, signal.SIGCONT)
        self._system.until_replaced(self._owner_name, self._owner, ACTOR_BOUND_S)

    def status(self) -> dict[str, Any]:
        """Return the rival's status, or an empty dict if it does not respond."""
        try:
            return dict(asyncio.run(ask(self.address, self._system.token, wire.Status())))
        except Unavailable:
            return {}

    def is_open(self) -> bool:
        """Return whether the rival is serving the partition."""
        return bool(self.status().get("state") == "open")

    def members(self) -> list[str]:
        """Return the stores that the rival writes to."""
        return list(self.status().get("members", []))

    def wait_until_deposed(self, deadline_s: float) -> None:
        """Wait for the rival to exit with code 70, which means that it was deposed and did not crash."""
        assert self._process.wait(deadline_s) == 70, f"the rival exited with {self._process.returncode}: see {self._log.name}"
