"""Runs the chosen workloads on each installed system. All systems run at once, and take turns."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.bench.harness.clients import LocalClients
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.rounds import Rounds, turn_seconds
from trilogue.bench.harness.system import scratch_directory
from trilogue.bench.harness.trial import CLOSED_LOOPS, WARM_UP, Measurement, Trial, combined, shares_of
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load import callers
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Shape
from trilogue.bench.load.traffic import OPEN_ORDERS, ROOMS
from trilogue.bench.output.report import BenchOutcome
from trilogue.bench.peers import output
from trilogue.bench.peers.on_kafka import KAFKA
from trilogue.bench.peers.on_nats import NATS
from trilogue.bench.peers.on_redis import REDIS
from trilogue.bench.peers.on_trilogue import TRILOGUE
from trilogue.bench.peers.output import SystemResult
from trilogue.bench.peers.peer import PARTITIONS, Peer

PEERS: Final = (TRILOGUE, NATS, KAFKA, REDIS)
PIPELINED: Final = Shape("pipelined", "pipelined, 64 sessions", "pipelined", 1, 64)
BULK: Final = Shape("bulk", "in bulk, 64 sessions", "bulk", 1, 64)
FAILOVER: Final = Shape("failover", "leader killed, 64 callers", "failover", 64, 64)
COLD_READS: Final = Shape("cold-reads", "send and read the last 20, 256 callers, 10,000 new sessions", "history", 256, 10_000)
READ_BULK: Final = Shape("read-bulk", "reading what was sent in bulk", "reading", 1, 64, reads="bulk")
REAL_TRAFFIC: Final = (
    Shape("chat", "a chat with many senders, in bulk", "bulk", 1, ROOMS),
    Shape("read-chat", "reading the chat", "reading", 1, ROOMS, reads="chat"),
    Shape("orders", "order events with a header, in bulk", "bulk", 1, OPEN_ORDERS),
    Shape("read-orders", "reading the order events", "reading", 1, OPEN_ORDERS, reads="orders"),
)
SHAPES: Final = (*CLOSED_LOOPS, PIPELINED, FAILOVER, COLD_READS, BULK, READ_BULK, *REAL_TRAFFIC)
"""The order of the results, which programs may rely on."""
RUNNING_ORDER: Final = (*CLOSED_LOOPS, COLD_READS, PIPELINED, BULK, READ_BULK, *REAL_TRAFFIC)
"""The failover follows the rounds, because it leaves a server dead."""
BEFORE_KILL_S: Final = 1.0


def peers(
    bench: Bench,
    *,
    peers: Collection[str] | None,
    configurations: Collection[str],
    workloads: Collection[str],
    seconds: int,
    warm_up: int | None,
    rounds: int,
) -> BenchOutcome:
    """Compare the named systems, or all that are installed. Raises `Unavailable` if a named one is not installed."""
    chosen = [peer for peer in PEERS if peers is None or peer.name in peers]
    missing = {peer.name: advice for peer in chosen if (advice := peer.missing())}
    if missing and peers is not None:
        raise Unavailable("; ".join(line for advice in missing.values() for line in advice))
    needed = {*workloads, *(shape.reads for shape in SHAPES if shape.name in workloads)}
    shapes = [shape for shape in SHAPES if shape.name in needed]
    # A system that has only one configuration always runs it, whichever configurations were chosen.
    entrants = [
        _Entrant(bench, peer, configuration, shapes, warm_up or max(seconds / 3, peer.warm_up_s_min))
        for peer in chosen
        if peer.name not in missing
        for configuration in [one for one in peer.acks if one in configurations] or peer.acks
    ]
    with scratch_directory(bench.options) as scratch:
        floor = bench.baseline(scratch)
        results = _compare(bench, entrants, rounds, turn_seconds(seconds, rounds))
        failures = {one.name: one.failure for one in entrants if one.failure is not None}
        measurements = [one for result in results for one in result.measurements.values()]
        if not measurements:
            reasons = [f"{name}: {why}" for name, why in failures.items()] or ["these systems cannot run these workloads"]
            raise Unavailable(f"nothing was measured: {'; '.join(reasons)}")
        verdict = Anomalies.total(result.verdict for result in results)
        settings = {"seconds_each": seconds, "body_bytes": BODY_BYTES, "partitions": PARTITIONS, "seed": bench.seed}
        run = combined(measurements, verdict, floor.merged_with(bench.baseline(scratch)), scratch, settings)
    return output.outcome(run, shapes, results, missing, failures, rounds)


def _compare(bench: Bench, entrants: Sequence[_Entrant], rounds: int, turn_s: float) -> list[SystemResult]:
    with ExitStack() as stack:
        for one in entrants:
            stack.enter_context(one.stack)
            one.attempt(one.start)
        turns = {
            shape: {one.name: partial(one.attempt, partial(one.turn, shape, turn_s)) for one in entrants if shape in one.shapes}
            for shape in RUNNING_ORDER
        }
        measured = Rounds(rounds, sum(map(len, turns.values())), bench.progress).run(turns)
        results = [one.attempt(partial(one.finish, measured)) for one in entrants]
    bench.progress.about = ""
    return [result for result in results if result is not None]


class _Entrant:
    """One system in one configuration. If it fails, it is stopped, because the others' results are still worth having."""

    def __init__(self, bench: Bench, peer: Peer, configuration: str, shapes: Sequence[Shape], warm_up_s: float) -> None:
        self.name = f"{peer.name}, {configuration}"
        self.shapes = [shape for shape in shapes if shape.name not in peer.unsupported]
        self.failure: str | None = None
        self.stack = ExitStack()
        self._bench = bench
        self._peer = peer
        self._configuration = configuration
        self._warm_up_s = warm_up_s

    def attempt[Value](self, work: Callable[[], Value]) -> Value | None:
        """Return the result of `work`, or None if the system has failed."""
        try:
            return work() if self.failure is None else None
        except (Unavailable, LaunchError) as error:
            self.failure = str(error)
            self.stack.close()
            return None

    def start(self) -> None:
        """Start the system and its client, and warm them up."""
        bench = self._bench
        bench.progress.about = f"{self.name}: "
        bench.progress.phase("starting the system")
        directory = self.stack.enter_context(scratch_directory(bench.options))
        self._deployment = self.stack.enter_context(self._peer.deploy(directory, self._configuration, bench.progress))
        loads = shares_of(callers.serve, 1, endpoint=self._deployment.endpoint, seed=bench.seed, shapes=self.shapes)
        self._trial = Trial(self.stack, loads, LocalClients(self._deployment.pids), bench.progress)
        self.turn(WARM_UP, self._warm_up_s)

    def turn(self, shape: Shape, seconds: float) -> Measurement:
        """Run one turn."""
        return self._trial.turn(shape, seconds, self._peer.deferral_s)

    def finish(self, measured: Mapping[Shape, Mapping[str, Sequence[Measurement | None]]]) -> SystemResult:
        """Measure the failover, verify everything, and stop the system."""
        self._bench.progress.about = f"{self.name}: "
        with self.stack:
            killed = self._trial.run(FAILOVER, BEFORE_KILL_S, self._deployment.leader()) if FAILOVER in self.shapes else None
            verdict = self._trial.verify()
        measurements = {
            shape.name: killed
            if killed and shape is FAILOVER
            else Measurement.of_turns([*filter(None, measured[shape][self.name])])
            for shape in self.shapes
        }
        return SystemResult(self._peer, self._configuration, self._deployment.version, self._warm_up_s, measurements, verdict)
