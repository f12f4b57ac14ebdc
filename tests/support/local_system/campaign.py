"""The workload of the log itself: senders and readers, the faults that they must survive, and the check of their history.

Each fault is recorded and followed by probes: new messages to every session, which must be acked within the fault's recovery
bound. All waits are for conditions, never for fixed durations.
"""

import json
import os
import random
import signal
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from time import monotonic_ns
from typing import Any, NamedTuple

from campaigns.runner import Fault, Strike, Workload
from history_checker import Anomaly, History, check_history, load, read_register, summary
from local_system.load import Config
from local_system.programs import LoadProgram
from local_system.system import LocalSystem
from local_system.waiting import eventually

# Recovery bounds for messages enqueued after a fault. On two idle cores a spare takes over in 0.1 s (1 s if the writer
# hangs), and a full restart from `kill -9` through `trilogue up` takes 10 to 15 s. `trilogue bench failover` measures this.
# The bounds here hold on a machine that is ten times slower.
SPARE_BOUND_S = 100.0
ACTOR_BOUND_S = 200.0
SYSTEM_BOUND_S = 600.0
QUIET_BOUND_S = 600.0  # Deadline for all pending acks after the load has stopped.


class Recovery(NamedTuple):
    """A fault, and the time until every session had acked a later message."""

    what: str
    seconds: float


class Campaign(Workload):
    """A system with its load and faults. Use as a context manager. `check` verifies the history recorded so far."""

    def __init__(self, system: LocalSystem, seed: int, sessions_each: int = 3) -> None:
        super().__init__(seed)
        self.system = system
        self.history_directory = system.root / "history"
        self.history_directory.mkdir()
        self.sessions = [
            session for partition in range(system.partitions) for session in system.sessions_of(partition, sessions_each)
        ]
        self.programs: dict[str, LoadProgram] = {}
        self.recoveries: list[Recovery] = []
        self._heads: dict[str, int] = {}  # session -> last seq already read back
        self._account = self.enter_context((self.history_directory / "nemesis.1.jsonl").open("a", buffering=1))
        self.callback(self._end_programs)

    def _end_programs(self) -> None:
        for program in self.programs.values():
            program.end()

    def reseed(self, seed: int) -> None:
        """Begin a new series of choices, so that a test on a shared system draws the same ones when it runs alone."""
        self.seed = seed
        self.dice.seed(seed)

    # ------------------------------------------------------------------ load

    def start_programs(self) -> None:
        """Start two senders with file outboxes, one sender with a memory outbox, and readers of all sessions."""
        everything: dict[str, int | None] = dict.fromkeys(self.sessions, 0)
        from_now_on: dict[str, int | None] = dict.fromkeys(self.sessions[::2])
        programs = [
            self.start_program("alice", senders=["alice"], outbox=True, reads=from_now_on),
            self.start_program("gateway", senders=["bob", "carol", "dörte"], outbox=True),
            self.start_program("memory", senders=["erin"], reads=everything),
        ]
        for program in programs:
            program.wait_until_started()
        self.pour()

    def start_program(self, name: str, *, outbox: bool = False, **values: Any) -> LoadProgram:
        """Start a load program that records its history. Call `wait_until_started` next."""
        config = Config(
            name=name,
            life=1,
            history=str(self.history_directory),
            seed=self.dice.randrange(1 << 32),
            outbox=str(self.system.root / f"{name}.db") if outbox else None,
            **{"sessions": self.sessions, "senders": [name], **values},
        )
        self.programs[name] = LoadProgram(self.system, config)
        return self.programs[name]

    def pour(self) -> None:
        """Make all programs send continuously."""
        for program in self.programs.values():
            if program.config.pours:
                program.ask("pour")

    def await_progress(self) -> None:
        self.until_acked(self.dice.randrange(50, 200))

    def until_acked(self, count: int, deadline_s: float = QUIET_BOUND_S) -> None:
        """Wait until `count` more messages are acked."""
        wanted = self.acked() + count
        eventually(lambda: self.acked() >= wanted, deadline_s, lambda: f"{count} more messages are acked: {self.troubles()}")

    def acked(self) -> int:
        """Return the number of acks that the running programs have received."""
        return sum(program.ask("counts")["acked"] for program in self.programs.values())

    def waiting(self) -> int:
        """Return the number of unacked messages in the running programs."""
        return sum(program.ask("counts")["waiting"] for program in self.programs.values())

    def troubles(self) -> dict[str, str]:
        """Return the error that each program's client currently reports."""
        return {name: program.ask("trouble")["trouble"] for name, program in self.programs.items()}

    # ------------------------------------------------------------------ faults

    def faults(self) -> dict[str, Fault]:
        """Return a kill of each kind of actor and of each program, and the loss of a store's directory."""
        actors = {kind: partial(self._aim, self.kill_actor, kind) for kind in ("session", "store", "supervisor")}
        programs = {name: partial(self._aim_at_program, name) for name in self.programs}
        return {**actors, **programs, "directory": partial(self._aim, self.delete_store, "store")}

    def _aim(self, fault: Callable[[str], None], kind: str, _: random.Random) -> Strike:
        name = self.victim(kind)
        return Strike(name, partial(fault, name))

    def _aim_at_program(self, name: str, _: random.Random) -> Strike:
        return Strike(name, partial(self.kill_program, name))

    def note_fault(self, what: str, bound_s: float) -> int:
        """Record that a fault starts or ends now, and return the timestamp in ns."""
        now = monotonic_ns()
        event = {"e": "fault", "t": now, "what": what, "bound_s": bound_s, "sessions": self.sessions}
        self._account.write(json.dumps(event) + "\n")
        return now

    def probe(self, since_ns: int, what: str, bound_s: float) -> None:
        """Send probe messages, and require their acks within `bound_s` of `since_ns`."""
        prober = self.programs["memory"]
        left_s = bound_s - (monotonic_ns() - since_ns) / 1e9
        try:
            prober.ask("probe", deadline_s=max(left_s, 1.0))
        except AssertionError as error:
            shown = ("partition", "state", "epoch", "members", "spares", "committed", "waiting_bytes", "ranges")
            actors = self.system.status().get("actors", {})
            owners = [{key: one[key] for key in shown} for one in actors.values() if one.get("partition") is not None]
            troubles = {name: one.ask("trouble")["trouble"] for name, one in self.programs.items() if one is not prober}
            found = "\n".join(map(str, [*owners, troubles, sorted(actors)]))
            raise AssertionError(f"seed {self.seed}: after {what}: {error}\n{found}") from None
        self.recoveries.append(Recovery(what, (monotonic_ns() - since_ns) / 1e9))

    def victim(self, kind: str) -> str:
        """Pick an active actor of this kind: a partition's owner or one of its replicas."""
        owner = self.owner(self.dice.randrange(self.system.partitions))
        return str({"session": owner["name"], "store": self.dice.choice(owner["members"])}.get(kind, kind))

    def owner(self, partition: int) -> dict[str, Any]:
        """Return the status of the partition's current owner."""
        return eventually(lambda: self.system.owner_of(partition) or {}, ACTOR_BOUND_S, f"partition {partition} is served")

    def kill_actor(self, name: str) -> None:
        """`kill -9` an actor, then wait until messages are acked again and the actor has restarted."""
        pid = self.system.pid_of(name)
        kind = name.partition("-")[0]
        began = self.note_fault(f"kill -9 of {name}", SPARE_BOUND_S)
        self.system.signal(pid, signal.SIGKILL)
        self.probe(began, f"kill -9 of a {kind}", SPARE_BOUND_S)
        self.system.until_replaced(name, pid, ACTOR_BOUND_S)
        eventually(self.system.is_well, ACTOR_BOUND_S, f"the system is healthy after {name} was killed")

    def until_whole(self, deadline_s: float = ACTOR_BOUND_S) -> None:
        """Wait until every partition's log is fully replicated again."""
        eventually(lambda: not self.system.lacks(), deadline_s, lambda: f"all copies are complete: {self.system.lacks()}")

    def until_may_lose(self, store: str) -> None:
        """Wait until the other stores have a whole copy of each log, and a majority of the register."""
        self.until_whole()
        eventually(lambda: self._may_lose(store), ACTOR_BOUND_S, f"the register has a majority without {store}")

    def _may_lose(self, store: str) -> bool:
        """Return whether the fault model allows this store to lose all data. The register must keep a majority."""
        register = read_register(self.system.stores)
        there = {own_id for name, own_id in self.system.acceptors().items() if name != store}
        keepers = there & set(register.acceptors.values())
        return 2 * len(keepers) > len(register.acceptors)

    def delete_store(self, name: str) -> None:
        """Delete a running store's directory. The store must be replaced immediately and then recreated."""
        pid = self.system.pid_of(name)
        self.until_may_lose(name)
        began = self.note_fault(f"the directory of {name} is gone", SPARE_BOUND_S)
        self.system.delete_directory(name)
        self.probe(began, "a store's directory deleted", SPARE_BOUND_S)
        self.system.until_replaced(name, pid, ACTOR_BOUND_S)
        eventually(self.system.is_well, ACTOR_BOUND_S, f"the system is healthy after {name} was emptied")
        self.until_whole()

    def kill_actors(self, names: Sequence[str]) -> None:
        """`kill -9` several actors simultaneously."""
        pids = {name: self.system.pid_of(name) for name in names}
        began = self.note_fault(f"kill -9 of {', '.join(names)}", ACTOR_BOUND_S)
        for pid in pids.values():
            self.system.signal(pid, signal.SIGKILL)
        self.probe(began, f"kill -9 of {len(names)} actors at once", ACTOR_BOUND_S)
        for name, pid in pids.items():
            self.system.until_replaced(name, pid, ACTOR_BOUND_S)
        eventually(self.system.is_well, ACTOR_BOUND_S, f"the system is healthy after {names} were killed")

    def kill_everything(self, programs: Sequence[str] = ()) -> None:
        """`kill -9` the whole system, including Ray, and these programs. Then run `trilogue up` on the same data."""
        began = self.note_fault("kill -9 of everything", SYSTEM_BOUND_S)
        for name in programs:
            self.programs[name].kill()
        assert self.system.kill_everything() > 5, "the raylet, the GCS and the actors were not running"
        self.note_fault("everything is dead", SYSTEM_BOUND_S)  # Earlier acks do not prove recovery.
        self.system.up()
        self.probe(began, "kill -9 of everything", SYSTEM_BOUND_S)
        for name in programs:
            self.live_again(name)

    def kill_part_of_ray(self, name: str) -> None:
        """`kill -9` one of Ray's own processes, then run `trilogue up`."""
        doomed = [process for process in self.system.processes() if process.name() == name]
        assert len(doomed) == 1, f"{len(doomed)} processes are named {name}"
        began = self.note_fault(f"kill -9 of {name}", SYSTEM_BOUND_S)
        doomed[0].kill()
        self.system.up()
        self.probe(began, f"kill -9 of {name}", SYSTEM_BOUND_S)

    def kill_program(self, name: str) -> None:
        """`kill -9` a load program, and restart it where it left off."""
        self.programs[name].kill()
        self.live_again(name)

    def live_again(self, name: str) -> None:
        """Restart a killed program on the same outbox. It resumes reading after the last message it had read."""
        program = self.programs[name]
        reads = dict(program.config.reads)
        for reading in load(self.history_directory).readings:
            ours = reading.reader.startswith(f"{name}.") and reading.read_upto is None
            if ours and reading.session in reads and reading.reads:
                reads[reading.session] = max(reading.reads[-1].seq, reads[reading.session] or 0)
        program.live_again(reads=reads)
        program.ask("pour")

    def end_program(self, name: str) -> None:
        """Stop a program cleanly, with nothing left to send."""
        self.programs.pop(name).stop()

    # ------------------------------------------------------------------ checking

    def stop_and_check(self) -> None:
        self.stop()
        self.check()

    def check(self) -> None:
        """Check the history of a system that is at rest. Then resume the load."""
        self.checked_history()
        self.pour()

    def shut_down(self) -> None:
        """Quiesce the system and run `trilogue down`, unless it is down already. The idle programs keep running."""
        if self.system.is_up:
            self.until_acked(200)
            self.stop()
            self.system.down()

    def start(self) -> None:
        """Start the system if it is down, and make all programs send."""
        if not self.system.is_up:
            self.system.up()
        self.pour()

    def stop(self) -> None:
        """Pause the load, wait for all acks, read everything back, and wait for all readers to catch up."""
        programs = list(self.programs.values())
        for program in programs:
            if program.config.pours:
                program.ask("hold")
        for program in programs:
            program.ask("flush", deadline_s=QUIET_BOUND_S)
        self._heads = programs[0].ask("read back", self._heads, deadline_s=QUIET_BOUND_S)["heads"]
        for program in programs:
            program.ask("read to", self._heads, deadline_s=QUIET_BOUND_S)
        self.until_whole(QUIET_BOUND_S)

    def no_acks_below(self, partition: int, epoch: int, since_ns: int) -> None:
        """Assert that no client has accepted an ack from a writer below `epoch` since `since_ns`."""
        history = load(self.history_directory)
        sessions = set(self.system.sessions_of(partition, len(self.sessions)))
        handed = {one.mark: one.session for one in history.handed}
        late = [ack for ack in history.acked if ack.at_ns > since_ns and ack.epoch < epoch and handed[ack.mark] in sessions]
        assert not late, f"seed {self.seed}: a deposed writer got {len(late)} messages acked, {late[0]} among them"

    def checked_history(self) -> History:
        """Return the history, or raise AssertionError with the anomalies that the checker finds in it."""
        history = load(self.history_directory)
        assert history.acked, "nothing was acked"
        anomalies = self.anomalies(history, self.system.stores)
        if anomalies and os.environ.get("TRILOGUE_FAULT_KEEP"):
            (self.system.root / "anomalies.txt").write_text("\n".join(map(str, anomalies)))
        assert not anomalies, f"seed {self.seed} ({self.system.root}):\n{summary(anomalies)}"
        return history

    def anomalies(self, history: History, stores: Sequence[Path]) -> list[Anomaly]:
        """Return the anomalies that the checker finds in these stores. Reread them after a concurrent commit or move."""
        while True:
            before, register = self.system.committed(), read_register(self.system.stores)
            contents = list(map(self.system.contents_of, stores))
            if (self.system.committed(), read_register(self.system.stores)) == (before, register):
                return check_history(history, contents, copies=self.system.copies, register=register)
