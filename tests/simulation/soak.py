"""Run simulation seeds on all cores until stopped, and report their coverage.

.venv/bin/python tests/simulation/soak.py                    run until Ctrl-C, from a random first seed
.venv/bin/python tests/simulation/soak.py --real             run another simulation of the table in `simulations.py`
.venv/bin/python tests/simulation/soak.py --seeds 20000      run 20,000 seeds, starting at 0
.venv/bin/python tests/simulation/soak.py --minutes 30 --first 1000000
The exit code is 1 if a run violated a guarantee. Each failing run is printed with the command that replays it.
"""

import argparse
import gc
import itertools
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import Collection
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from typing import NamedTuple

from simulations import SIMULATIONS, add_options, replay_command

CHUNK = 20
PROGRESS_INTERVAL_S = 30.0


class SoakResult(NamedTuple):
    """The combined result of several seeded runs."""

    seeds: int
    covered: Counter[str]
    failed: list[tuple[int, str]]


def play_seeds(name: str, first: int, count: int) -> SoakResult:
    """Run `count` consecutive seeds of a simulation, starting at `first`."""
    result = SoakResult(count, Counter(), [])
    for seed in range(first, first + count):
        anomalies, covered = SIMULATIONS[name].play(seed)
        result.covered.update(covered)
        result.failed.extend((seed, anomaly) for anomaly in anomalies[:1])
    return result


def failures_of(name: str, result: SoakResult) -> list[str]:
    """Describe each failed seed, with the command that replays it."""
    return [f"seed {seed}: {anomaly}\n    {replay_command(name, seed)}" for seed, anomaly in result.failed]


def play_until_covered(pool: ProcessPoolExecutor, name: str, wanted: Collection[str], seeds: int, seeds_max: int) -> SoakResult:
    """Run the first `seeds` seeds. Then continue until every `wanted` event has occurred, a run fails or `seeds_max` is hit.

    Any change to the product alters what each seed does, so no small fixed set of seeds keeps reaching the rare transitions.
    """
    covered: Counter[str] = Counter()
    failed: list[tuple[int, str]] = []
    played, count = 0, max(1, seeds // 10)
    while played < seeds or (played < seeds_max and not failed and not all(covered[event] for event in wanted)):
        for one in pool.map(partial(play_seeds, name), (played, played + count), (count, count)):
            played += one.seeds
            covered.update(one.covered)
            failed += one.failed
    return SoakResult(played, covered, failed)


def report(seeds: int, covered: Counter[str], failed: int, took_s: float) -> str:
    """Format the final report."""
    hours = covered["simulated ms in all"] / 3_600_000
    lines = [f"{seeds} runs, {hours:.2f} simulated hours, in {took_s:.0f} s; {failed} failed"]
    for prefix, title in (("fault: ", "faults injected"), ("history: ", "the history"), ("", "transitions covered")):
        names = [name for name in sorted(covered) if name.startswith(prefix) and "simulated ms" not in name]
        if not prefix:
            names = [name for name in names if not name.startswith(("fault: ", "history: "))]
        lines.append(f"\n{title}:")
        lines += [f"  {covered[name]:>9}  {name.removeprefix(prefix)}" for name in names]
    return "\n".join(lines)


def soak(first: int, seeds: int | None, minutes: float | None, processes: int, name: str) -> bool:
    """Run until the seed or time limit, or Ctrl-C. Return whether any run violated a guarantee."""
    began = reported_at = time.monotonic()
    end = began + 60 * minutes if minutes is not None else None
    last = first + seeds if seeds is not None else None
    covered: Counter[str] = Counter()
    played = failed = 0
    chunks = itertools.count(first, CHUNK) if last is None else iter(range(first, last, CHUNK))
    running: set[Future[SoakResult]] = set()
    gc.freeze()
    gc.set_threshold(200_000)  # Less frequent garbage collection saves a sixth of the time.
    with ProcessPoolExecutor(processes) as pool:
        try:
            while True:
                while len(running) < 2 * processes and (end is None or time.monotonic() < end):
                    if (at := next(chunks, None)) is None:
                        break
                    running.add(pool.submit(play_seeds, name, at, CHUNK if last is None else min(CHUNK, last - at)))
                if not running:
                    break
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for one in (future.result() for future in done):
                    played += one.seeds
                    covered.update(one.covered)
                    failed += len(one.failed)
                    for failure in failures_of(name, one):
                        print(failure, flush=True)
                if time.monotonic() - reported_at > PROGRESS_INTERVAL_S:
                    reported_at = time.monotonic()
                    print(f"{played} runs, {failed} failed, {reported_at - began:.0f} s", flush=True)
        except (KeyboardInterrupt, BrokenProcessPool) as stopped:
            print(f"stopped: {type(stopped).__name__}", flush=True)
            for future in running:
                future.cancel()
    print(report(played, covered, failed, time.monotonic() - began))
    return failed > 0


def main() -> int:
    """Return exit code 0 if all guarantees held, and 1 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_options(parser)
    parser.add_argument("--seeds", type=int, help="the number of seeds to run (default: until Ctrl-C)")
    parser.add_argument("--minutes", type=float)
    parser.add_argument("--first", type=int, help="the first seed")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    fresh = 0 if options.seeds is not None else secrets.randbelow(10**12)
    first = options.first if options.first is not None else fresh
    return int(soak(first, options.seeds, options.minutes, options.processes, options.simulation))


if __name__ == "__main__":
    sys.exit(main())
