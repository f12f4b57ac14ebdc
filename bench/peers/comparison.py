"""Runs the chosen workloads on each installed system, one system at a time."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.bench.harness.clients import LocalClients
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.system import scratch_directory
from trilogue.bench.harness.trial import CLOSED_LOOPS, WARM_UP, Trial, combined, shares_of
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load import callers
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Shape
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
FAILOVER: Final = Shape("failover", "leader killed, 64 callers", "failover", 64, 64)
COLD_READS: Final = Shape("cold-reads", "send and read the last 20, 256 callers, 10,000 new sessions", "history", 256, 10_000)
SHAPES: Final = (*CLOSED_LOOPS, PIPELINED, FAILOVER, COLD_READS)  # the order of the results, which programs may rely on
# The pipelined load leaves background work that would slow down the reads, and the failover leaves a server dead.
RUNNING_ORDER: Final = (*CLOSED_LOOPS, COLD_READS, PIPELINED, FAILOVER)
BEFORE_KILL_S: Final = 1.0


def peers(
    bench: Bench,
    *,
    peers: Collection[str] | None,
    configurations: Collection[str],
    workloads: Collection[str],
    seconds: int,
    warm_up: int | None,
) -> BenchOutcome:
    """Compare the named systems, or all that are installed. Raises `Unavailable` if a named one is not installed."""
    chosen = [peer for peer in PEERS if peers is None or peer.name in peers]
    missing = {peer.name: advice for peer in chosen if (advice := peer.missing())}
    if missing and peers is not None:
        raise Unavailable("; ".join(line for advice in missing.values() for line in advice))
    shapes = [shape for shape in SHAPES if shape.name in workloads]
    results, failures = list[SystemResult](), dict[str, str]()
    with scratch_directory(bench.options) as scratch:
        floor = bench.baseline(scratch)
        for peer in chosen:
            # A system that has only one configuration always runs it, whichever configurations were chosen.
            for configuration in [] if peer.name in missing else [c for c in peer.acks if c in configurations] or peer.acks:
                warm_up_s = warm_up or max(seconds / 3, peer.warm_up_s_min)
                try:
                    results.append(_measure(bench, peer, configuration, shapes, seconds, warm_up_s))
                except (Unavailable, LaunchError) as error:  # the other systems' results are still worth having
                    failures[f"{peer.name}, {configuration}"] = str(error)
        bench.progress.about = ""
        measurements = [one for result in results for one in result.measurements.values()]
        if not measurements:
            reasons = [f"{name}: {why}" for name, why in failures.items()] or ["these systems cannot run these workloads"]
            raise Unavailable(f"nothing was measured: {'; '.join(reasons)}")
        verdict = Anomalies.total(result.verdict for result in results)
        settings = {"seconds_each": seconds, "body_bytes": BODY_BYTES, "partitions": PARTITIONS, "seed": bench.seed}
        run = combined(measurements, verdict, floor.merged_with(bench.baseline(scratch)), scratch, settings)
    return output.outcome(run, shapes, results, missing, failures)


def _measure(
    bench: Bench, peer: Peer, configuration: str, shapes: Sequence[Shape], seconds: int, warm_up_s: float
) -> SystemResult:
    bench.progress.about = f"{peer.name}, {configuration}: "
    bench.progress.phase("starting the system")
    supported = [shape for shape in shapes if shape.name not in peer.unsupported]
    measured = {}
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory(bench.options))
        deployment = stack.enter_context(peer.deploy(directory, configuration, bench.progress))
        loads = shares_of(callers.serve, 1, endpoint=deployment.endpoint, seed=bench.seed)
        trial = Trial(stack, loads, LocalClients(deployment.pids), bench.progress)
        trial.run(WARM_UP, warm_up_s)
        for shape in sorted(supported, key=RUNNING_ORDER.index):
            if shape is PIPELINED:
                trial.run(replace(shape, title=WARM_UP.title), min(warm_up_s / 2, seconds))
            duration_s, victims = (BEFORE_KILL_S, deployment.leader()) if shape is FAILOVER else (seconds, ())
            measured[shape] = trial.run(shape, duration_s, victims)
        measurements = {shape.name: measured[shape] for shape in supported}
        return SystemResult(peer, configuration, deployment.version, warm_up_s, measurements, trial.verify())
