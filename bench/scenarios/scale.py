"""`trilogue bench scale`: CPU time per message by partition count. ``scale_out`` compares numbers of machines instead."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.bench.harness.clients import ClientWork
from trilogue.bench.harness.measure import Bench, MeasuredRun, merged_runs, warm_up_count
from trilogue.bench.harness.rounds import Rounds
from trilogue.bench.harness.system import MeasuredSystem, ray_nodes
from trilogue.bench.harness.trial import Measurement, Trial, combined
from trilogue.bench.limits import BODY_BYTES, OWN_DEFERRAL_S
from trilogue.bench.load.driver import CLIENT_CALLS, LoadTarget, Report, Shape, send_share
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.ratios import RATIO_NOTE, RoundRatio, Steadiness
from trilogue.bench.output.report import FLOOR, BenchOutcome, partitions_table
from trilogue.bench.scenarios.scale_out import scale_out

# Fill the outbox before yielding to the event loop, so that the batch size does not depend on the partition count. With small
# bursts, more partitions would mean smaller batches, and the results would reflect the batch size instead.
BURST_MESSAGES: Final = DEFAULT_LIMITS.outbox_messages_max
SENDING: Final = Shape("pipelined", "sending", "pipelined", 1, 1)


def scale(
    bench: Bench,
    *,
    counts: Sequence[int] | None,
    messages: int,
    sessions: int,
    processes: int | None,
    repeats: int,
    workloads: Collection[str],
    **by_machines: Any,
) -> BenchOutcome:
    """Run the same load on a system for each partition count, in rounds. Without `counts`, run `scale_out`."""
    if counts is None:
        return scale_out(bench, rounds=repeats, workloads=workloads, **by_machines)
    bulk = "bulk" in workloads
    with ray_nodes(bench.options, bench.progress), ExitStack() as stack:
        systems = {}
        for k, count in enumerate(counts):
            name = counted(count, "partition") + " again" * counts[:k].count(count)
            bench.progress.about = f"{name}: "
            options = replace(bench.options, partitions=count, name=f"partitions-{k}")
            systems[name] = stack.enter_context(replace(bench, options=options).system())
        first = next(iter(systems.values()))
        processes = processes or min(first.clients().machines, messages, sessions)
        rounds = min(repeats, messages // processes)  # Each process needs a message in each round.
        floor = bench.baseline(first.scratch)
        sizes = [len(range(k, messages, rounds)) for k in range(rounds)]
        turns = {
            name: partial(next, _turns(bench, system, sizes, sessions, processes, bulk=bulk))
            for name, system in systems.items()
        }
        # Each turn has new clients, which warm up themselves.
        measured: dict[str, list[Measurement]] = Rounds(rounds, len(turns), bench.progress, warms_up=False).run(
            {SENDING: turns}
        )[SENDING]
        floor = floor.merged_with(bench.baseline(first.scratch))
        settings = {"sessions": sessions, "body_bytes": BODY_BYTES, "outbox": "memory", "burst_messages": BURST_MESSAGES}
        settings |= {"seed": bench.seed, "processes": processes, "call": CLIENT_CALLS["bulk" if bulk else "pipelined"]}
        totals = [Measurement.of_turns(measured[name]) for name in systems]
        runs = [
            combined([total], total.verdict, floor, first.scratch, settings | system.settings)
            for total, system in zip(totals, systems.values(), strict=True)
        ]
    return _outcome(counts, messages, runs, totals)


def _turns(
    bench: Bench, system: MeasuredSystem, sizes: Sequence[int], sessions: int, processes: int, *, bulk: bool
) -> Iterator[Measurement]:
    """Yield a verified measurement for each number of messages in `sizes`."""
    for number, messages in enumerate(sizes):
        loads = divided(system.target, messages, sessions, processes, bench.seed, f"{number}/" if number else "", bulk=bulk)
        with ExitStack() as stack:
            trial = Trial(stack, loads, system.clients(), bench.progress)
            measurement = trial.run(SENDING, seconds=0)
            trial.verify()
            trial.settle(OWN_DEFERRAL_S, system.partitions)
        yield measurement


def _cost_ratio(total: Measurement, first: Measurement) -> RoundRatio | None:
    """Return the ratio of the CPU times per message, or None if one is unknown."""
    if any(None in turn.cpu_s.values() for turn in (*total.turns, *first.turns)):
        return None
    own, other = ([sum(filter(None, turn.cpu_us.values())) for turn in one.turns] for one in (total, first))
    return RoundRatio.of(own, other)


def _outcome(
    counts: Sequence[int], messages: int, runs: Sequence[MeasuredRun[Report]], totals: Sequence[Measurement]
) -> BenchOutcome:
    costs = [_cost_ratio(total, totals[0]) for total in totals]
    rows = [
        run.result("scale", partitions=count, nodes=run.settings["nodes"], cpu_ratio=cost and cost.as_json())
        for run, count, cost in zip(runs, counts, costs, strict=True)
    ]
    steadiness = Steadiness.of(len(totals[0].turns), (total.rates for total in totals))
    settings = {"partitions": ",".join(map(str, counts)), "messages_each": messages, "call": runs[0].settings["call"]}
    total = merged_runs(runs, settings)
    result = replace(total.result("scale", **steadiness.as_json()), rows=rows)
    partitions = counted(counts[0], "partition") if len(counts) == 1 else f"{counts[0]} to {counts[-1]} partitions"
    summary = f"{result.messages_per_s:,.0f} messages/s over {partitions}"
    if len(rows) > 1 and (cost := costs[-1]) is not None:
        summary = f"CPU time per message from {partitions}: {cost.text}"
    examples = [f"{n} partitions: {one}" for run, n in zip(runs, counts, strict=True) for one in run.report.verdict.examples]
    table = partitions_table(rows, ["", *("–" if cost is None else cost.text for cost in costs[1:])])
    return total.outcome(
        result,
        steadiness.headline(summary),
        examples=examples,
        tables=[table, Text(f"The rates are compared with {FLOOR}. {RATIO_NOTE}", "dim"), *steadiness.notes],
        panels=[plots.cpu_by_partitions(rows), plots.rate_by_partitions(rows)],
    )


def divided(
    target: LoadTarget, messages: int, sessions: int, processes: int, seed: int, prefix: str = "", *, bulk: bool = False
) -> list[ClientWork]:
    """Divide the measured messages and the sessions evenly. No two clients share a session, as the checker requires."""
    loads = list[ClientWork]()
    for k in range(processes):
        own_messages, own_sessions = (len(range(k, total, processes)) for total in (messages, sessions))
        warm_up = warm_up_count(own_messages)
        workload = at_random(warm_up + own_messages, own_sessions, BODY_BYTES, seed + k, f"{prefix}client-{k}/")
        loads.append(
            partial(send_share, target=target, workload=workload, warm_up=warm_up, burst_messages=BURST_MESSAGES, bulk=bulk)
        )
    return loads
