"""`trilogue bench peers`: the same workloads on each installed log system. All run at once, and take turns."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from rich.text import Text

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, Entrant, Scenario, Stage, Trial, shares_of, turn_seconds
from trilogue.bench.harness.system import LocalClients, scratch_directory
from trilogue.bench.load import callers
from trilogue.bench.load.driver import Shape
from trilogue.bench.load.workload import OPEN_ORDERS, ROOMS
from trilogue.bench.output import plots
from trilogue.bench.output.comparison import ComparedSystem, Comparison
from trilogue.bench.output.report import BenchOutcome, Measurement
from trilogue.bench.peers.on_kafka import KAFKA
from trilogue.bench.peers.on_nats import NATS
from trilogue.bench.peers.on_redis import REDIS
from trilogue.bench.peers.peer import PARTITIONS, TRILOGUE, Peer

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
SHAPES: Final = (*callers.CLOSED_LOOPS, PIPELINED, FAILOVER, COLD_READS, BULK, READ_BULK, *REAL_TRAFFIC)
"""The order of the results, which programs may rely on."""
RUNNING_ORDER: Final = (*callers.CLOSED_LOOPS, COLD_READS, PIPELINED, BULK, READ_BULK, *REAL_TRAFFIC, FAILOVER)
BEFORE_KILL_S: Final = 1.0
COLOURS: Final = {"default": "#b4bcc6", "syncing": plots.QUIET}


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
    configured = [
        _Configured(peer, configuration, warm_up or max(seconds / 3, peer.warm_up_s_min))
        for peer in chosen
        if peer.name not in missing
        for configuration in [one for one in peer.acks if one in configurations] or peer.acks
    ]
    stage = Stage(sorted(shapes, key=RUNNING_ORDER.index), [one.entrant(bench, shapes) for one in configured])
    settings = {"seconds_each": seconds, "body_bytes": limits.BODY_BYTES, "partitions": PARTITIONS, "seed": bench.seed}
    run = bench.run(Scenario([stage], settings, seconds=turn_seconds(seconds, rounds), rounds=rounds, outlives_failures=True))

    systems = {one: one.compared(run.measured[one.name], shapes) for one in configured if one.name in run.measured}
    comparison = Comparison(shapes, [*systems.values()], "an ack")
    described = [one.as_json(system) | {"trilogue_ratios": comparison.ratios_json(system)} for one, system in systems.items()]
    result = run.result("peers", systems=described, not_installed=missing, failures=run.failures)
    notes = [Text(f"{name} was skipped. {line}", "yellow") for name, advice in missing.items() for line in advice]
    cold = [one for one in systems if one.warm_up_s < one.peer.warm_up_s_min]
    notes += [Text(f"{one.name} needs a warm-up of {one.peer.warm_up_s_min} s to reach its full speed.") for one in cold]
    names = dict.fromkeys(one.peer.name for one in systems)
    return run.outcome(result, f"The same work on {', '.join(names)}", **comparison.presentation(*notes))


class _Configured:
    def __init__(self, peer: Peer, configuration: str, warm_up_s: float) -> None:
        self.name = f"{peer.name}, {configuration}"
        self.peer = peer
        self.warm_up_s = warm_up_s
        self._configuration = configuration

    def entrant(self, bench: Bench, shapes: Sequence[Shape]) -> Entrant:
        def kill_leader(trial: Trial, shape: Shape) -> Measurement:
            return trial.run(shape, BEFORE_KILL_S, self._deployment.leader())

        return Entrant(
            self._deployed(bench, [shape for shape in shapes if shape.name not in self.peer.unsupported]),
            name=self.name,
            skips=self.peer.unsupported,
            faults={FAILOVER.name: kill_leader},
            warm_up=(callers.WARM_UP, self.warm_up_s),
            deferral_s=self.peer.deferral_s,
        )

    @contextmanager
    def _deployed(self, bench: Bench, shapes: Sequence[Shape]) -> Iterator[Trial]:
        bench.progress.phase("starting the system")
        with (
            scratch_directory(bench.options) as directory,
            self.peer.deploy(directory, self._configuration, bench.progress, bench.options.timeout_s) as self._deployment,
        ):
            loads = shares_of(callers.serve, 1, endpoint=self._deployment.endpoint, seed=bench.seed, shapes=shapes)
            with bench.clients(loads, LocalClients(self._deployment.pids)) as trial:
                yield trial

    def compared(self, measured: Mapping[str, Measurement], shapes: Sequence[Shape]) -> ComparedSystem:
        peer, is_ours = self.peer, self.peer is TRILOGUE
        return ComparedSystem(
            label=peer.name if is_ours else self.name,
            version=self._deployment.version,
            means=peer.acks[self._configuration],
            measured={shape.name: measured[shape.name] for shape in shapes if shape.name in measured},
            colour=plots.BLUE if is_ours else COLOURS[self._configuration],
            notes={name: f"{peer.name}: {note}" for name, note in {**peer.client_calls, **peer.unsupported}.items()},
        )

    def as_json(self, system: ComparedSystem) -> dict[str, Any]:
        failover = system.measured.get(FAILOVER.name)
        return {
            "system": self.peer.name,
            "configuration": self._configuration,
            "version": system.version,
            "ack_means": system.means,
            "client_calls": self.peer.client_calls,
            "stall_ms": failover.stall_ms if failover else None,
            "workloads": [one.as_json() for one in system.measured.values()],
            "unsupported": self.peer.unsupported,
            "warm_up_s": round(self.warm_up_s, 2),
        }
