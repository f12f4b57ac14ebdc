"""A seeded run of a whole system: the faults that are injected, and the checks that must pass afterwards.

Faults stay within the fault model: at most one store per run may lose synced data. **Automatic recovery in a seeded run**:
within `PATIENCE_S` of the last fault, every enqueued message is acked and read by all readers, and each partition has all its
copies in one range. The checker is the same as for real processes (``history_checker``). In addition, each ack is compared with
the disks' contents at the time of the ack.
"""

import json
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Collection, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

from planting import Patch, check_targets, plant

from history_checker import Fault, History, check_history, load
from local_system.load import Program
from real_shells.system import PORT, SESSIONS, Disk, System
from real_shells.world import BEGIN_S, World
from torn_writes import torn
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, Limits, tuned
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Places, session_names, store_names
from trilogue.durable.replay import assumptions

COPIES = 3
CLIENTS = ("client-1", "client-2")
FAULTS_BEGIN_S, FAULTS_END_S = 0.5, 8.0
PATIENCE_S = 20.0
HANGS_S = 900
"""A run takes about a second, so one that exceeds this limit is considered hung."""

FAULTS = {
    "kill": 6, "kill_at_work": 4, "take_out": 2, "vanish": 2, "pause": 6, "cut_off": 4, "reset": 4, "flap": 2,
    "slow_network": 1, "slow_disk": 2, "fill_disk": 1, "fail_sync": 2, "tear": 3, "wipe": 1, "power_cut": 1, "jump_clock": 1,
}  # fmt: skip
"""The relative weight of each fault."""


TIGHT = tuned(
    resting_bytes_max=500, streams_hot_max=2,
    sessions_hot_max=1, senders_hot_max=8, session_senders_hot_max=3, states_names_max=32, loads_at_once_max=1,
    subscribe_sessions_max=1, senders_answered_max=2, index_recent_bytes_max=16 * KIB, index_resting_bytes_max=1,
    index_merge_segments_max=2, page_messages_max=16, credit_bytes_max=64 * KIB, frames_in_flight_max=2,
)  # fmt: skip
"""Tiny caches force repeated session lookups, and make readers fetch from the stores."""


class Step(NamedTuple):
    """The fault `what` hits `who` at `at_s` seconds into the run, and lasts `for_s` seconds."""

    number: int
    at_s: float
    what: str
    who: str
    for_s: float = 0.0
    seed: int = 0

    def __str__(self) -> str:
        return f"{self.number:3}  at {self.at_s:5.3f} s  {self.what:12} {self.who:10} for {self.for_s:5.3f} s"


class Plan(NamedTuple):
    """The faults of a run. They are drawn in advance, so that steps can be removed without changing the others."""

    stores: int
    min_copies: int
    limits: Limits
    steps: list[Step]


def plan_of(seed: int) -> Plan:
    """Generate the plan for a seed."""
    rng = Random(f"plan {seed}")
    record = _record(rng.choice((3, 4, 5)), rng.choice((2, 3)))
    stores, sessions = store_names(record), session_names(record)
    actors = (*stores, *sessions, *sessions, SUPERVISOR)
    whom = {
        "take_out": actors, "vanish": actors, "jump_clock": actors, "slow_disk": stores, "fill_disk": stores,
        "fail_sync": stores, "flap": CLIENTS, "kill_at_work": (*stores, *CLIENTS, *CLIENTS),
        **dict.fromkeys(("tear", "wipe"), (rng.choice(stores),)), **dict.fromkeys(("slow_network", "power_cut"), ("all",)),
    }  # fmt: skip
    steps = []
    for number, what in enumerate(rng.choices(list(FAULTS), list(FAULTS.values()), k=rng.randrange(3, 16))):
        at_s = rng.uniform(FAULTS_BEGIN_S, FAULTS_END_S)
        for_s = min(rng.choice((0.1, 1.0, 4.0)) * rng.uniform(0.5, 1.5), FAULTS_END_S - at_s)
        who = rng.choice(whom.get(what, (*actors, *CLIENTS, *CLIENTS)))
        steps.append(Step(number, at_s, what, who, for_s, rng.getrandbits(32)))
    return Plan(record.stores, record.min_copies, rng.choice((DEFAULT_LIMITS, TIGHT)), steps)


def _record(stores: int, min_copies: int) -> ClusterRecord:
    places = Places({}, {SUPERVISOR: PORT})
    return ClusterRecord("c" * 32, 7, 2, COPIES, stores, "now", COPIES, min_copies, 2, places=places)


class SystemRun:
    """One seeded run: a system and its fault plan."""

    SYSTEM = System

    @classmethod
    def prepare(cls) -> None:
        """Do the slow set-up in the parent process, from which the process of each run inherits it."""

    def __init__(self, seed: int, plan: Plan, root: Path) -> None:
        self.world, self.plan, self._root = World(seed), plan, root
        self.world.enter()
        self.system = self.SYSTEM(self.world, _record(plan.stores, plan.min_copies), plan.limits, root, CLIENTS)
        self._lost: list[Disk] = []

    # ------------------------------------------------------------------ the phases

    def inject_faults(self) -> None:
        """Inject all planned faults."""
        world, system = self.world, self.system
        for step in self.plan.steps:
            world.after(step.at_s, self._do, step)
        world.run(FAULTS_END_S)
        world.note("calm")
        for disk in system.disks.values():
            disk.stops_in_write = None
        for process in system.processes.values():
            process.killed_at_work = ""

    def play(self) -> list[str]:
        """Run the simulation and return all anomalies, worst first."""
        world, system = self.world, self.system
        self.inject_faults()
        calm_ns = round(world.now * 1e9)
        late = self._await_recovery()
        history = load(self._root / "history")
        history.faults.append(Fault(calm_ns, "the last fault", PATIENCE_S, tuple(SESSIONS)))
        world.covered.update(f"ack: {ack.copies} copies" for ack in history.acked)
        register = system.register()
        world.covered["simulated ms in all"] = round((world.now - BEGIN_S) * 1000)
        world.covered["takeover"] = sum(one.epoch - 1 for one in register.partitions.values())
        found = check_history(history, system.contents(), self.plan.min_copies, register)
        return [*world.problems, *map(str, found), *self._overstated(history), *late]

    def _await_recovery(self) -> list[str]:
        """Wait until everything is acked, read and fully replicated. Return anomalies for any unmet condition."""
        system, world = self.system, self.world
        world.run(1.0)  # Let processes that just exited restart.

        async def flush(program: Program) -> None:
            for command in ("hold", "probe", "flush"):
                await program.obey(command, None)

        flushed = system.run_on_programs(flush, PATIENCE_S)
        if len(flushed) < len(CLIENTS):
            return [f"stuck: {name} has unacked messages" for name in CLIENTS if name not in flushed]
        backs = system.run_on_programs(lambda program: program.obey("read back", None), PATIENCE_S)
        if len(backs) < len(CLIENTS):
            return [f"stuck: {name} cannot read" for name in CLIENTS if name not in backs]
        heads = {session: max(back["heads"][session] for back in backs.values()) for session in SESSIONS}
        read = system.run_on_programs(lambda program: program.obey("read to", heads), PATIENCE_S)
        found = [f"behind: {name} has not received all its messages" for name in CLIENTS if name not in read]
        if not world.run(PATIENCE_S, until=self._is_whole):
            found.append(f"not whole: {system.register().partitions}")
        world.run(1.0)  # Let each store receive its last frame.
        return found

    def _is_whole(self) -> bool:
        partitions = self.system.register().partitions.values()
        return all(len(one.ranges) == 1 and len(one.ranges[0].members) == COPIES for one in partitions)

    def _overstated(self, history: History) -> list[str]:
        """Report acks that claim more copies than existed when they arrived."""
        disks, found = [*self.system.disks.values(), *self._lost], []
        for ack in history.acked:
            word = ack.mark.partition("#")[0]
            copies = sum(disk.synced.get(word, ack.at_ns + 1) <= ack.at_ns for disk in disks)
            if copies < ack.copies:
                found.append(f"overstated: {ack.mark} was acked with {ack.copies} copies, and {copies} disks had it")
        return found

    # ------------------------------------------------------------------ faults

    def _do(self, step: Step) -> None:
        self.world.note("fault", step)
        self.world.covered[f"fault: {step.what}"] += 1
        getattr(self, step.what)(step.who, step.for_s, Random(step.seed))

    def kill(self, who: str, _for_s: float, _dice: Random) -> None:
        """`kill -9` the process. It restarts shortly afterwards."""
        self.system.processes[who].end()

    def kill_at_work(self, who: str, _for_s: float, rng: Random) -> None:
        """Like `kill`, at the process's next file write: the outbox, a vote or an index."""
        self.system.processes[who].killed_at_work = rng.choice(("before", "after"))

    def take_out(self, who: str, for_s: float, _dice: Random, silent_s: float = 0.0) -> None:
        """Like `kill`, but delay the restart by `for_s` seconds."""
        self.system.away_until[who] = self.world.now + for_s
        self.system.processes[who].end(silent_s)

    def vanish(self, who: str, for_s: float, rng: Random) -> None:
        """Like `take_out`, but its peers see no connection close at first."""
        self.take_out(who, for_s, rng, silent_s=for_s)

    def pause(self, who: str, for_s: float, _dice: Random) -> None:
        """Pause the process. It may have been replaced by the time it resumes."""
        self.system.processes[who].pause(for_s)

    def power_cut(self, _who: str, _for_s: float, _dice: Random) -> None:
        """Kill all actors simultaneously."""
        for name, process in [*self.system.processes.items()]:
            if name not in CLIENTS:
                process.end()

    def jump_clock(self, who: str, _for_s: float, rng: Random) -> None:
        """Offset the wall clock of the process's machine from now on."""
        self.system.clock_offset_s[who] += rng.choice((-86_400.0, -0.5, 0.5, 3_600.0))
        self.system.processes[who].clock_offset_s = self.system.clock_offset_s[who]

    def cut_off(self, who: str, for_s: float, rng: Random) -> None:
        """Disconnect the process from some or all others, in both directions."""
        for other in self._others(who, rng):
            self.system.network.cut(who, other, for_s)

    def reset(self, who: str, _for_s: float, rng: Random) -> None:
        """Reset the process's connections to some others."""
        for other in self._others(who, rng):
            self.system.network.reset(who, other)

    def _others(self, who: str, rng: Random) -> list[str]:
        others = [name for name in self.system.processes if name != who]
        return rng.sample(others, rng.choice((1, 1, 2, len(others))))

    def flap(self, who: str, for_s: float, rng: Random) -> None:
        """Disconnect and reconnect a client repeatedly."""
        passed_s = 0.0
        while passed_s < for_s:
            down_s = min(rng.uniform(0.05, 0.5), for_s - passed_s)
            self.world.after(passed_s, self._take_down, who, down_s)
            passed_s += down_s + rng.uniform(0.05, 0.5)

    def _take_down(self, who: str, for_s: float) -> None:
        for other in self.system.processes:
            self.system.network.cut(who, other, for_s)
            self.system.network.reset(who, other)

    def slow_network(self, _who: str, for_s: float, rng: Random) -> None:
        """Delay all network traffic."""
        self.system.network.late_s = rng.choice((0.005, 0.05, 0.3))
        self.world.after(for_s, setattr, self.system.network, "late_s", 0.0)

    def slow_disk(self, who: str, for_s: float, rng: Random) -> None:
        """Slow down each sync on a store's disk."""
        disk = self.system.disks[who]
        self.world.after(for_s, setattr, disk, "sync_s", Disk.SYNC_S)
        disk.sync_s = rng.choice((0.01, 0.1, 0.6))

    def fill_disk(self, who: str, for_s: float, _dice: Random) -> None:
        """Make a store's disk full for `for_s` seconds."""
        disk = self.system.disks[who]
        disk.bytes_free = 0
        self.world.after(for_s, setattr, disk, "bytes_free", None)

    def fail_sync(self, who: str, _for_s: float, _dice: Random) -> None:
        """Make the next sync fail, although the data was written."""
        self.system.disks[who].stops_in_write = bytes

    def tear(self, who: str, _for_s: float, rng: Random) -> None:
        """Crash the machine during its next write, so that only some sectors reach the disk."""
        self.system.disks[who].stops_in_write = torn(rng)

    def wipe(self, who: str, _for_s: float, _dice: Random) -> None:
        """Replace the store's disk with an empty one."""
        self.system.processes[who].end()
        self._lost.append(self.system.disks[who])
        self.system.disks[who] = Disk()
        if (directory := self.system.directory(who)).exists():  # The store may not have restarted since the last wipe.
            shutil.rmtree(directory)


# ---------------------------------------------------------------------- one process per seeded run


class Outcome(NamedTuple):
    """The result of a seeded run. `covered` counts the faults and some of their consequences."""

    seed: int
    anomalies: list[str]
    fingerprint: int = 0
    covered: dict[str, int] = {}  # noqa: RUF012  (never mutated)
    took_s: float = 0.0


def play(
    seed: int,
    plan: Plan | None = None,
    *,
    only: Collection[int] | None = None,
    patches: Sequence[Patch] = (),
    trace: bool = False,
    kind: type[SystemRun] = SystemRun,
) -> Outcome:
    """Run `seed` in a child process, in which the simulation replaces the operating system.

    `only` restricts the plan to these steps. `patches` are planted in the child. `trace` prints every event.
    """
    check_targets(patches)
    kind.prepare()
    plan = plan or plan_of(seed)
    if only is not None:
        plan = plan._replace(steps=[step for step in plan.steps if step.number in only])
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    root = Path(tempfile.mkdtemp(prefix="trilogue-simulation-", dir=memory))
    reader, writer = os.pipe()
    sys.stdout.flush()
    child = os.fork()
    if not child:
        _play_in_child(kind, seed, plan, root, patches, trace, writer)
    os.close(writer)
    try:
        with os.fdopen(reader, "rb") as pipe:
            result = pipe.read()
    finally:
        os.kill(child, signal.SIGKILL)  # It still runs only if this process was interrupted.
        os.waitpid(child, 0)
        shutil.rmtree(root, ignore_errors=True)
    return Outcome(*json.loads(result)) if result else Outcome(seed, ["crash: the child process exited without a result"])


def _play_in_child(
    kind: type[SystemRun], seed: int, plan: Plan, root: Path, patches: Sequence[Patch], trace: bool, writer: int
) -> None:
    end, clock = os._exit, time.monotonic
    began_s, world = clock(), None
    signal.alarm(HANGS_S)
    logging.disable(logging.NOTSET if trace else logging.WARNING)
    logging.basicConfig(handlers=[logging.lastResort], format="%(message)s", force=True)  # Log why a process exits.
    try:
        plant(patches)
        assumptions._failed_in_process = []  # The trials would take simulated time, unless the parent has already run them.
        run = kind(seed, plan, root)
        world = run.world
        if trace:
            print("the plan:", *plan.steps, "", sep="\n", flush=True)
            world.is_traced = True
            logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stderr, force=True)
        anomalies = run.play()
    except BaseException as error:
        anomalies = [f"crash: {''.join(traceback.format_exception(error))}"]
    sys.stdout.flush()
    fingerprint, covered = (world.fingerprint, world.covered) if world is not None else (0, {})
    with os.fdopen(writer, "w") as pipe:
        json.dump(Outcome(seed, anomalies, fingerprint, covered, clock() - began_s), pipe)
    end(0)
