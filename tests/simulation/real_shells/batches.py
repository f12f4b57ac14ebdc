"""Run real writers and readers of atomic batches under the simulated faults. ``batch_load`` has the checker."""

from typing import Any

from planting import first_detection

from batch_load import BatchLoad
from real_shells.gateways import WithoutPrograms
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, SystemRun, play
from real_shells.system import PORT, TOKEN
from real_shells.world import BEGIN_S, Process
from trilogue.actors.protocol.format.records import RUN, Run, part_of
from trilogue.actors.protocol.limits import KIB
from trilogue.actors.protocol.sequencing import sequencer
from trilogue.actors.protocol.sequencing.mutations import decide
from trilogue.client import Client, Limits
from trilogue.client.direct import mutation_requests
from trilogue.cluster.files import SUPERVISOR

IMPATIENT = Limits(request_timeout_ms=1_000, credit_bytes_max=64 * KIB, subscribe_sessions_max=1)


class BatchesRun(SystemRun):
    """Three clients in one process use one session. Their connections are reset often, in addition to the planned faults."""

    SYSTEM = WithoutPrograms

    def play(self) -> list[str]:
        world, network = self.world, self.system.network
        user = Process(world, "user", lambda _: None, network).create_task(self._use())
        for _ in range(20):
            world.after(world.rng.uniform(0.5, FAULTS_END_S), network.reset, "user", world.rng.choice([*self.system.sessions]))
        self.inject_faults()
        world.run(4 * PATIENCE_S, until=user.done)
        return [*world.problems, *(user.result() if user.done() else ["stuck: no answer"])]

    async def _use(self) -> list[str]:
        load = BatchLoad(self.world.rng, lambda: self.world.now > BEGIN_S + FAULTS_END_S + 1, 0.6, 64 * KIB)
        options = {"address": f"{SUPERVISOR}:{PORT}", "token": TOKEN, "limits": IMPATIENT, "connect_timeout_s": 100}
        anomalies = await load.run([await Client("ann", **options).open() for _ in range(3)])
        self.world.covered.update(load.counts)
        return anomalies


def _in_separate_frames(self: sequencer.Sequencer, index: int, cut: Any = sequencer.Sequencer.cut_frame) -> list[Any]:
    """Log the first message of a batch in a frame of its own."""
    queue = self.queue
    record, source = queue._waiting[0]
    if len(queue) == 1 and source is None and record[0] == RUN and len(record[7]) > 1:
        run = Run(*record)
        queue._waiting[:] = [
            (part_of(run, run.first_seq, 1), None),
            (part_of(run, run.first_seq + 1, len(run.bodies) - 1), None),
        ]
        queue._sizes[:] = [self._limits.frame_bytes_target, 1]
        queue.waiting_bytes = sum(queue._sizes)
    return cut(self, index)


BATCH_BUGS = {
    "a batch is split across frames": (sequencer.Sequencer, "cut_frame", _in_separate_frames),
    "expected_seq is ignored": (sequencer, "decide", lambda mutation, *more: decide(mutation._replace(if_head=-1), *more)),
    "a repeated call gets new numbers": (mutation_requests, "UNANSWERED_BATCHES_MAX", 0),
}


def first_anomaly_with_batch_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly, or an empty string if there is none."""
    outcomes = (play(seed, patches=[BATCH_BUGS[bug]], kind=BatchesRun) for seed in range(60))
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
