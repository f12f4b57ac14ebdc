"""Replay a seeded run of the simulation with its trace, shrink a failing run, or run a range of seeds.

.venv/bin/python tests/simulation/replay.py 1234                    print the full trace
.venv/bin/python tests/simulation/replay.py 1234 --shrink           find a few steps that still fail, and print their trace
.venv/bin/python tests/simulation/replay.py 1234 --only 3,17,101    run only these steps
.venv/bin/python tests/simulation/replay.py 0-5000                  print one line per failing seed
--profile NAME selects the fault profile. --bug NAME first plants a bug from `simulated/bugs.py`.
An option such as --real selects another simulation of the table in `simulations.py`.
The simulations of the real processes take bugs from `real_shells/bugs.py`. Those of handlers print all stored messages.
"""

import argparse
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

from simulations import SIMULATIONS, Handlers, Partition, RealShells, Simulation, add_options

# isort: split
from handled.seeded_run import HandlerRun
from planting import plant
from real_shells.bugs import REAL_BUGS
from real_shells.seeded_run import Outcome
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
    simulation: RealShells, first: int, last: int | None, bug: str | None, only: set[int] | None, shrinks: bool
) -> bool:
    """Replay one seed of the real processes with its trace, or run a range and print one line per failure."""

    def play(seed: int, **options: Any) -> Outcome:
        return simulation.outcome_of(seed, patches=REAL_BUGS[bug].patches if bug is not None else [], **options)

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

        only = set(shrunk([step.number for step in simulation.plan_of(first).steps], fails))
        print(f"{len(only)} steps are left: --only {','.join(map(str, sorted(only)))}")
    outcome = play(first, only=only, trace=True)
    print(f"seed {first}: {outcome.took_s:.1f} s, trace {outcome.fingerprint}")
    for anomaly in outcome.anomalies:
        print("ANOMALY", anomaly)
    return bool(outcome.anomalies)


def replay_handlers(run: HandlerRun) -> bool:
    """Play a run of handlers or of calls, and print its trace."""
    anomalies = run.play()
    print(*run.trace(), *(f"ANOMALY {anomaly}" for anomaly in anomalies), sep="\n")
    return bool(anomalies)


def print_anomalies(simulation: Simulation, seeds: range) -> bool:
    """Run the seeds without a trace, and print their anomalies."""
    failed = 0
    for seed in seeds:
        anomalies = simulation.play(seed).anomalies
        failed += bool(anomalies)
        for anomaly in anomalies:
            print(f"seed {seed}: ANOMALY {anomaly}", flush=True)
    print(f"{len(seeds)} runs, {failed} failed")
    return failed > 0


def main() -> int:
    """Return exit code 0 if all guarantees held, and 1 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", help="a seed, or FIRST-LAST")
    parser.add_argument("--profile", default="", choices=["", *PROFILES])
    add_options(parser)
    parser.add_argument("--bug", choices=sorted([*BUGS, *REAL_BUGS]))
    parser.add_argument("--shrink", action="store_true")
    parser.add_argument("--only", help="comma-separated step numbers")
    options = parser.parse_args()
    only = {int(number) for number in options.only.split(",")} if options.only is not None else None
    first, _, last = options.seed.partition("-")
    simulation = SIMULATIONS[options.simulation]
    if options.profile and not isinstance(simulation, Partition):
        parser.error(f"--{options.simulation} has no profiles")
    if isinstance(simulation, RealShells):
        return int(replay_real(simulation, int(first), int(last) if last else None, options.bug, only, options.shrink))
    if not isinstance(simulation, Partition):
        if options.bug or options.shrink or options.only:
            parser.error(f"--{options.simulation} does not support --bug, --shrink or --only")
        if isinstance(simulation, Handlers) and not last:
            return int(replay_handlers(simulation.load()(int(first))))
        return int(print_anomalies(simulation, range(int(first), int(last) if last else int(first) + 1)))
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
