"""Replicas move and are released all the time, under load and every kind of fault.

During the faults, the Supervisor gives random orders, most of them wrong, so safety rests on the writers and stores alone.
Afterwards its real rule must make the stores even, and no disk may keep a frame of a log that has left it.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from planting import Patch, first_detection, plant

from history_checker.journals import FILL, FRAME, HEADER, MAGIC, THIN
from real_shells.seeded_run import COPIES, Outcome, Plan, SystemRun, plan_of, play
from real_shells.system import Disk
from trilogue.actors.protocol.limits import KIB, tuned
from trilogue.actors.protocol.replication.ensemble import ReplicaMove
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.storage.store_state import WriteJoin
from trilogue.actors.store.compactor import Compactor
from trilogue.actors.store.contents import StoreContents
from trilogue.cluster.control.balance import BalanceSchedule, Leftover, Move, Orders

EVEN_S = 20
SEEDS_MAX = 20


def moves_plan(seed: int) -> Plan:
    """Generate the plan for a seed. Every fifth has no faults, and then no log may ever lack a whole copy."""
    plan = plan_of(seed)
    limits = tuned(plan.limits, copy_bytes_per_s=512 * KIB, fill_frames_max=8, machines_look_ms=100, spread_after_ms=500)
    limits = tuned(limits, balance_busy_poll_ms=150, balance_idle_poll_ms=500, balance_patience_ms=1_000)
    return Plan(max(plan.stores, 4 + seed % 3), plan.min_copies, limits, plan.steps if seed % 5 else [])


class MovesRun(SystemRun):
    def inject_faults(self) -> None:
        update = BalanceSchedule.update
        plant([(BalanceSchedule, "update", staticmethod(self._random_orders))])
        self._watch_releases()
        self._watch_whole_copies()
        super().inject_faults()
        plant([(BalanceSchedule, "update", update)])
        for _ in range(EVEN_S):
            self.world.run(1.0)
            if not (problem := self._unfinished()):
                break
        else:
            self.world.problems.append(problem)
        self.power_cut("all", 0, self.world.rng)  # Every journal is replayed.
        self.world.run(1.5)
        torn = {step.who for step in self.plan.steps if step.what == "tear"}
        damaged = [one.name for one in self.system.contents() if one.identity[1] > 1 and one.name not in torn]
        self.world.problems += [f"damaged: {name} believes that it has lost data" for name in damaged]

    def _random_orders(self, wanted: list[str], _stores: Any, logs: Any, _now_ms: int) -> Orders:
        rng = self.world.rng
        moves = [Move(log, rng.choice(one.replicas), rng.choice(wanted)) for log, one in logs.items()]
        releases = [Leftover(log, store) for log in logs for store in rng.sample(wanted, 2)]
        return Orders(moves, releases, [], 1, "")

    def _watch_releases(self) -> None:
        stored, world = StoreContents.stored, self.world
        released: set[tuple[str, int]] = set()

        def watched(contents: StoreContents, writes: Any, positions: Any) -> None:
            for join in (write for write in writes if isinstance(write, WriteJoin)):
                store, log = world.running.name, join.partition
                if (join.first, join.prev_crc) != (1, 1):
                    world.covered["a released store joins again"] += (store, log) in released
                elif log in contents.partitions():
                    released.add((store, log))
                    world.covered["a store is released"] += 1
                    if store in self._replicas().get(log, ()):
                        world.problems.append(f"released: {store} is a replica of {log}")
            stored(contents, writes, positions)

        plant([(StoreContents, "stored", watched)])

    def _watch_whole_copies(self) -> None:
        settled, world = LogWriter._on_settled, self.world

        def watched(writer: LogWriter, event: Any) -> Any:
            before = len(writer.members)
            if before > COPIES:
                world.covered["a move is completed" if writer.move else "a move is abandoned"] += 1
            effects = settled(writer, event)
            if not self.plan.steps and len(writer.whole) < COPIES:
                world.problems.append(f"fewer copies: only {writer.whole} are whole")
            return effects

        plant([(LogWriter, "_on_settled", watched)])

    def _replicas(self) -> dict[int, set[str]]:
        records = self.system.register().partitions
        return {log: {name for one in record.ranges for name in one.members} for log, record in records.items()}

    def _unfinished(self) -> str:
        replicas = self._replicas()
        loads = Counter(store for stores in replicas.values() for store in stores)
        if not replicas or not self._is_whole() or max(loads.values()) > min(loads[name] for name in self.system.stores) + 1:
            return f"uneven: {replicas}"
        kept = [(name, log) for name, disk in self.system.disks.items() for log in _logs_on(disk) if name not in replicas[log]]
        return f"not freed: {kept}" if kept else ""


def _logs_on(disk: Disk) -> set[int]:
    """Return the logs of which the disk has any frame, even an obsolete one."""
    logs = set()
    for data in disk.segments.values():
        at = -1
        while 0 <= (at := data.find(MAGIC, at + 1)) <= len(data) - HEADER.size:
            _, _, _, flags, _, log, *_ = HEADER.unpack_from(data, at)
            if flags in (FRAME, FILL, THIN):
                logs.add(log)
    return logs


def play_moves(
    seed: int, *, only: Collection[int] | None = None, patches: Sequence[Patch] = (), trace: bool = False
) -> Outcome:
    """Like `play`, while replicas move."""
    return play(seed, moves_plan(seed), only=only, patches=patches, trace=trace, kind=MovesRun)


def _without_waiting(move: ReplicaMove, members: Any, _whole: Any, step: Any = ReplicaMove.next_replicas) -> Any:
    return step(move, members, [member.key for member in members])


MOVE_BUGS: dict[str, list[Patch]] = {
    "the source leaves before the target is whole": [(ReplicaMove, "next_replicas", _without_waiting)],
    "a joining store is released": [(LogWriter, "_can_do_without", lambda writer, store: store not in writer.members)],
    "frames after a release are removed too": [(Compactor, "release", Compactor.drop)],
    "a release frees nothing": [(Compactor, "release", lambda *_: None)],
}


def first_anomaly_with_move_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly with its seed, or an empty string if there is none."""
    outcomes = (play_moves(seed, patches=MOVE_BUGS[bug]) for seed in range(SEEDS_MAX))
    return first_detection(f"{anomaly} (seed {outcome.seed})" for outcome in outcomes for anomaly in outcome.anomalies)
