"""`trilogue bench scale`: CPU time per message by partition count. ``scale_out`` compares numbers of machines instead."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.bench.harness.clients import Clients, ClientWork
from trilogue.bench.harness.measure import Bench, MeasuredRun, merged_runs, warm_up_count
from trilogue.bench.harness.system import MeasuredSystem, ray_nodes, running_system
from trilogue.bench.harness.trial import Trial
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.driver import LoadTarget, Report, Shape, send_all, send_share
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Progress
from trilogue.bench.scenarios.scale_out import scale_out

# Fill the outbox before yielding to the event loop, so that the batch size does not depend on the partition count. With small
# bursts, more partitions would mean smaller batches, and the results would reflect the batch size instead.
BURST_MESSAGES: Final = DEFAULT_LIMITS.outbox_messages_max
SENDING: Final = Shape("pipelined", "sending", "pipelined", 1, 1)


def scale(
    bench: Bench, *, counts: Sequence[int] | None, messages: int, sessions: int, processes: int | None, **by_machines: Any
) -> BenchOutcome:
    """Run the same load on a fresh system for each partition count. Without `counts`, run `scale_out`."""
    if counts is None:
        return scale_out(bench, **by_machines)
    runs: list[MeasuredRun[Report]] = []
    with ray_nodes(bench.options, bench.progress):
        for count in counts:
            bench.progress.about = f"{counted(count, 'partition')}: "
            with running_system(replace(bench.options, partitions=count), bench.progress) as system:
                runs.append(_measure(bench, system, messages, sessions, processes))
    bench.progress.about = ""
    rows = [run.result("scale", partitions=count, nodes=run.settings["nodes"]) for run, count in zip(runs, counts, strict=True)]
    total = merged_runs(runs, {"partitions": ",".join(map(str, counts)), "messages_each": messages})
    result = replace(total.result("scale"), rows=rows)
    first, last = rows[0].cpu_us_per_message.total, rows[-1].cpu_us_per_message.total
    partitions = counted(counts[0], "partition") if len(counts) == 1 else f"{counts[0]} to {counts[-1]} partitions"
    summary = f"{result.messages_per_s:,.0f} messages/s over {partitions}"
    if len(rows) > 1 and first is not None and last is not None:
        summary = f"{last / first - 1:+.1%} CPU time per message from {partitions}"
    examples = [f"{n} partitions: {one}" for run, n in zip(runs, counts, strict=True) for one in run.report.verdict.examples]
    panels = [plots.cpu_by_partitions(rows), plots.rate_by_partitions(rows)]
    return total.outcome(result, summary, examples=examples, panels=panels)


def _measure(bench: Bench, system: MeasuredSystem, messages: int, sessions: int, processes: int | None) -> MeasuredRun[Report]:
    """Divide the messages and sessions among the client processes: by default, one for each machine."""
    clients = system.clients()
    processes = processes or min(clients.machines, messages, sessions)
    settings = {
        "sessions": sessions,
        "body_bytes": BODY_BYTES,
        "outbox": "memory",
        "burst_messages": BURST_MESSAGES,
        "seed": bench.seed,
        "processes": processes,
    }
    if processes == clients.machines == 1:
        warm_up = warm_up_count(messages)
        workload = at_random(warm_up + messages, sessions, BODY_BYTES, bench.seed)
        return bench.measure(system, settings, send_all, workload, warm_up=warm_up, burst_messages=BURST_MESSAGES)
    loads = divided(system.target, messages, sessions, processes, bench.seed)
    return bench.between_baselines(system, settings, partial(_send_together, loads, clients, bench.progress))


def divided(target: LoadTarget, messages: int, sessions: int, processes: int, seed: int) -> list[ClientWork]:
    """Divide the measured messages and the sessions evenly. No two clients share a session, as the checker requires."""
    loads = list[ClientWork]()
    for k in range(processes):
        own_messages, own_sessions = (len(range(k, total, processes)) for total in (messages, sessions))
        warm_up = warm_up_count(own_messages)
        workload = at_random(warm_up + own_messages, own_sessions, BODY_BYTES, seed + k, f"client-{k}/")
        loads.append(partial(send_share, target=target, workload=workload, warm_up=warm_up, burst_messages=BURST_MESSAGES))
    return loads


def _send_together(loads: Sequence[ClientWork], clients: Clients, progress: Progress) -> Report:
    with ExitStack() as stack:
        trial = Trial(stack, loads, clients, progress)
        measurement = trial.run(SENDING, seconds=0)
        trial.verify()
        return measurement
