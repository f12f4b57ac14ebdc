"""Replay a seeded run of the simulation with its trace, shrink a failing run, or run a range of seeds.

.venv/bin/python tests/simulation/replay.py 1234                    print the full trace
.venv/bin/python tests/simulation/replay.py 1234 --shrink           find a few steps that still fail, and print their trace
.venv/bin/python tests/simulation/replay.py 1234 --only 3,17,101    run only these steps
.venv/bin/python tests/simulation/replay.py 0-5000                  print one line per failing seed
--profile NAME selects the fault profile. --bug NAME first plants a bug from `simulated/bugs.py`.
--real simulates the real processes (``real_shells``), and takes bugs from `real_shells/bugs.py`.
--handlers simulates handlers (``handled``). These runs are short, so all stored messages are printed.
--shares is like --handlers, on workers that divide partitions.
--logs is like --handlers, with all timers and steps in record logs.
--calls simulates calls to durable actors (``called``), and prints the same.
--features is like --real, with patterns, headers and retention rules (`real_shells/features.py`).
--long-calls is like --real, with calls that stream, wait and are stopped (`real_shells/long_calls.py`).
--growth is like --real, with growing actors on more workers than partitions (`real_shells/growth.py`).
--division is like --growth, while partitions are added (`real_shells/division.py`).
--one-copy is like --real, while one copy grows to three (`real_shells/one_copy.py`).
--moves is like --real, while replicas move between stores (`real_shells/moves.py`).
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))
sys.path.append(str(Path(__file__).parents[1] / "support"))

from called.seeded_run import CallsRun
from handled import seeded_run as handled
from handled.logged_run import LoggedRun
from handled.shared_run import SharedRun
from planting import plant
from real_shells.bugs import REAL_BUGS
from real_shells.seeded_run import Outcome, Plan, SystemRun, plan_of
from real_shells.seeded_run import play as play_real
from simulated.bugs import BUGS
from simulated.plan import PROFILES
from simulated.seeded_run import PartitionRun
from simulated.shrink import anomalies_of, kind_of, shrink, shrunk


def replay(seed: int, profile: str, only: set[int] | None) -> bool:
    """Print the trace of one seeded run, and return whether it violated a guarantee."""
    run = PartitionRun(seed, profile, only)
    run.keep_trace = True
    print(f"seed {seed}, profile {run.profile}, the plan:")
    for step in run.steps:
        print("   ", step)
    outcome = None
    try:
        outcome = run.play()
    finally:
        print("\n".join(run.trace))
    print(f"seed {seed}: trace {outcome.fingerprint}")
    for anomaly in outcome.anomalies:
        print("ANOMALY", anomaly)
    return bool(outcome.anomalies)


def shrink_and_replay(seed: int, profile: str) -> bool:
    """Shrink a failing run to few steps and replay it."""
    if not anomalies_of(seed, profile):
        print(f"seed {seed} violates no guarantee: there is nothing to shrink")
        return False
    before = len(PartitionRun(seed, profile).steps)
    left, _ = shrink(seed, profile)
    numbers = ",".join(str(step.number) for step in left)
    print(f"{len(left)} of {before} steps are left: --only {numbers}")
    return replay(seed, profile, {step.number for step in left})


def play_many(first: int, last: int, profile: str) -> bool:
    """Run a range of seeds, and print one line per failure."""
    broken = 0
    for seed in range(first, last):
        if found := anomalies_of(seed, profile):
            broken += 1
            print(f"seed {seed}: {found[0]}", flush=True)
    print(f"{last - first} runs, {broken} failed")
    return broken > 0


def replay_real(
    first: int,
    last: int | None,
    bug: str | None,
    only: set[int] | None,
    shrinks: bool,
    kind: type[SystemRun],
    plan_of: Callable[[int], Plan],
) -> bool:
    """Replay one seed of the real processes with its trace, or run a range and print one line per failure."""

    def play(seed: int, **options: Any) -> Outcome:
        return play_real(seed, plan_of(seed), kind=kind, patches=REAL_BUGS[bug].patches if bug is not None else [], **options)

    if last is not None:
        failed = [outcome for seed in range(first, last) if (outcome := play(seed)).anomalies]
        for outcome in failed:
            print(f"seed {outcome.seed}: {outcome.anomalies[0]}")
        print(f"{last - first} runs, {len(failed)} failed")
        return bool(failed)
    if shrinks:
        kinds = [kind_of(one) for one in play(first).anomalies[:1]]

        def fails(only: set[int]) -> bool:
            return [kind_of(one) for one in play(first, only=only).anomalies[:1]] == kinds

        only = set(shrunk([step.number for step in plan_of(first).steps], fails))
        print(f"{len(only)} steps are left: --only {','.join(map(str, sorted(only)))}")
    outcome = play(first, only=only, trace=True)
    print(f"seed {first}: {outcome.took_s:.1f} s, trace {outcome.fingerprint}")
    for anomaly in outcome.anomalies:
        print("ANOMALY", anomaly)
    return bool(outcome.anomalies)


def replay_handlers(run: handled.HandlerRun) -> bool:
    """Play a run of handlers or of calls, and print its trace."""
    anomalies = run.play()
    print(*run.trace(), *(f"ANOMALY {anomaly}" for anomaly in anomalies), sep="\n")
    return bool(anomalies)


def main() -> int:
    """Return exit code 0 if all guarantees held, and 1 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", help="a seed, or FIRST-LAST")
    parser.add_argument("--profile", default="", choices=["", *PROFILES])
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--handlers", action="store_true")
    parser.add_argument("--shares", action="store_true")
    parser.add_argument("--logs", action="store_true")
    parser.add_argument("--calls", action="store_true")
    parser.add_argument("--features", action="store_true")
    parser.add_argument("--long-calls", action="store_true")
    parser.add_argument("--growth", action="store_true")
    parser.add_argument("--division", action="store_true")
    parser.add_argument("--one-copy", action="store_true")
    parser.add_argument("--moves", action="store_true")
    parser.add_argument("--bug", choices=sorted([*BUGS, *REAL_BUGS]))
    parser.add_argument("--shrink", action="store_true")
    parser.add_argument("--only", help="comma-separated step numbers")
    options = parser.parse_args()
    only = {int(number) for number in options.only.split(",")} if options.only is not None else None
    first, _, last = options.seed.partition("-")
    if options.handlers or options.shares or options.logs or options.calls:
        run = CallsRun if options.calls else SharedRun if options.shares else LoggedRun if options.logs else handled.HandlerRun
        return int(replay_handlers(run(int(first))))
    real = options.real, options.features, options.long_calls, options.growth, options.division, options.one_copy, options.moves
    if any(real):
        kind, plans = SystemRun, plan_of
        if options.long_calls:
            from real_shells.long_calls import LongCallsRun as kind
        if options.growth:
            from real_shells import growth

            kind, plans = growth.GrowthRun, growth.growth_plan
        if options.division:
            from real_shells import division

            kind, plans = division.DivisionRun, division.division_plan
        if options.one_copy:
            from real_shells import one_copy

            kind, plans = one_copy.OneCopyRun, one_copy.one_copy_plan
        if options.moves:
            from real_shells import moves

            kind, plans = moves.MovesRun, moves.moves_plan
        if options.features:
            from real_shells.features import FeaturesRun as kind  # Only these runs need Arrow and pandas.
        return int(replay_real(int(first), int(last) if last else None, options.bug, only, options.shrink, kind, plans))
    if options.bug:
        plant(BUGS[options.bug].patches)
        options.profile = options.profile or BUGS[options.bug].profile
    if last:
        return int(play_many(int(first), int(last), options.profile))
    if options.shrink:
        return int(shrink_and_replay(int(first), options.profile))
    return int(replay(int(first), options.profile, only))


if __name__ == "__main__":
    sys.exit(main())
