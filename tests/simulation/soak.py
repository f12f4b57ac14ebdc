"""Run simulation seeds on all cores until stopped, and report their coverage.

.venv/bin/python tests/simulation/soak.py                    run until Ctrl-C; the first seed is derived from the clock
.venv/bin/python tests/simulation/soak.py --real             simulate the real processes (``real_shells``)
.venv/bin/python tests/simulation/soak.py --handlers         simulate handlers (``handled``)
.venv/bin/python tests/simulation/soak.py --shares           the same, on workers that divide partitions
.venv/bin/python tests/simulation/soak.py --logs             the same, with all timers and steps in record logs
.venv/bin/python tests/simulation/soak.py --calls            simulate calls to durable actors (``called``)
.venv/bin/python tests/simulation/soak.py --features         simulate patterns, headers and retention rules (``real_shells``)
.venv/bin/python tests/simulation/soak.py --long-calls       simulate calls that stream, wait and are stopped (``real_shells``)
.venv/bin/python tests/simulation/soak.py --growth           simulate growing actors on many workers (``real_shells``)
.venv/bin/python tests/simulation/soak.py --division         the same, while partitions are added
.venv/bin/python tests/simulation/soak.py --one-copy         simulate the growth from one copy to three (``real_shells``)
.venv/bin/python tests/simulation/soak.py --moves            simulate replicas that move between stores (``real_shells``)
.venv/bin/python tests/simulation/soak.py --seeds 20000      run 20,000 seeds, starting at 0
.venv/bin/python tests/simulation/soak.py --minutes 30 --first 1000000
The exit code is 1 if a run violated a guarantee. Each failing run is printed with the command that replays it.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parent))
sys.path.append(str(Path(__file__).parents[1] / "support"))

from called import seeded_run as called
from handled import seeded_run as handled
from handled.logged_run import play_logged
from handled.shared_run import play_shared
from real_shells.seeded_run import Outcome, play
from simulated.seeded_run import PartitionRun
from simulated.shrink import anomalies_of

CHUNK = 20
PROGRESS_INTERVAL_S = 30.0
REPLAY = ".venv/bin/python tests/simulation/replay.py"


class SoakResult(NamedTuple):
    """The combined result of several seeded runs."""

    seeds: int
    covered: Counter[str]
    failed: list[tuple[int, str]]


def play_chunk(first: int, count: int) -> SoakResult:
    """Run `count` consecutive seeds, starting at `first`."""
    covered: Counter[str] = Counter()
    failed: list[tuple[int, str]] = []
    for seed in range(first, first + count):
        run = PartitionRun(seed)
        try:
            anomalies = run.play().anomalies
        except Exception:
            anomalies = anomalies_of(seed)  # Rerun the seed to format its exception as an anomaly.
        covered.update(run.covered)
        covered["simulated ms in all"] += run.now
        covered.update(f"history: {fact[0]}" for fact in run.history)
        if anomalies:
            failed.append((seed, anomalies[0]))
    return SoakResult(count, covered, failed)


def play_real_chunk(first: int, count: int, play: Callable[[int], Outcome] = play) -> SoakResult:
    """Like `play_chunk`, for the real processes."""
    outcomes = [play(seed) for seed in range(first, first + count)]
    covered: Counter[str] = Counter()
    for outcome in outcomes:
        covered.update(outcome.covered)
    return SoakResult(count, covered, [(outcome.seed, outcome.anomalies[0]) for outcome in outcomes if outcome.anomalies])


def play_features_chunk(first: int, count: int) -> SoakResult:
    """Like `play_real_chunk`, with the load of ``features``."""
    from real_shells.features import FeaturesRun  # Only these runs need Arrow and pandas.

    return play_real_chunk(first, count, partial(play, kind=FeaturesRun))


def play_long_calls_chunk(first: int, count: int) -> SoakResult:
    """Like `play_real_chunk`, with long calls."""
    from real_shells.long_calls import LongCallsRun  # Only these runs need its actor classes.

    return play_real_chunk(first, count, partial(play, kind=LongCallsRun))


def play_growth_chunk(first: int, count: int) -> SoakResult:
    """Like `play_real_chunk`, with growing actors."""
    from real_shells.growth import play_growth  # Only these runs need its actor classes.

    return play_real_chunk(first, count, play_growth)


def play_division_chunk(first: int, count: int) -> SoakResult:
    """Like `play_growth_chunk`, while partitions are added."""
    from real_shells.division import play_division

    return play_real_chunk(first, count, play_division)


def play_one_copy_chunk(first: int, count: int) -> SoakResult:
    """Like `play_real_chunk`, while one copy grows to three."""
    from real_shells.one_copy import play_one_copy

    return play_real_chunk(first, count, play_one_copy)


def play_moves_chunk(first: int, count: int) -> SoakResult:
    """Like `play_real_chunk`, while replicas move."""
    from real_shells.moves import play_moves

    return play_real_chunk(first, count, play_moves)


def play_handlers_chunk(first: int, count: int, play: Callable[[int], Any] = handled.play) -> SoakResult:
    """Like `play_chunk`, for handlers."""
    played = SoakResult(count, Counter(), [])
    for seed in range(first, first + count):
        anomalies, covered = play(seed)
        played.covered.update(covered)
        played.failed.extend((seed, anomaly) for anomaly in anomalies[:1])
    return played


play_calls_chunk = partial(play_handlers_chunk, play=called.play)
play_shares_chunk = partial(play_handlers_chunk, play=play_shared)
play_logs_chunk = partial(play_handlers_chunk, play=play_logged)
KINDS = {
    "": play_chunk,
    " --real": play_real_chunk,
    " --handlers": play_handlers_chunk,
    " --shares": play_shares_chunk,
    " --logs": play_logs_chunk,
    " --calls": play_calls_chunk,
    " --features": play_features_chunk,
    " --long-calls": play_long_calls_chunk,
    " --growth": play_growth_chunk,
    " --division": play_division_chunk,
    " --one-copy": play_one_copy_chunk,
    " --moves": play_moves_chunk,
}


def play_until_covered(
    pool: ProcessPoolExecutor, play: Callable[[int, int], SoakResult], wanted: Collection[str], seeds: int, seeds_max: int
) -> SoakResult:
    """Run the first `seeds` seeds. Then continue until every `wanted` event has occurred, a run fails or `seeds_max` is hit.

    Any change to the product alters what each seed does, so no small fixed set of seeds keeps reaching the rare transitions.
    """
    covered: Counter[str] = Counter()
    failed: list[tuple[int, str]] = []
    played, count = 0, max(1, seeds // 10)
    while played < seeds or (played < seeds_max and not failed and not all(covered[name] for name in wanted)):
        for one in pool.map(play, (played, played + count), (count, count)):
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


def soak(first: int, seeds: int | None, minutes: float | None, processes: int, option: str) -> bool:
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
                    running.add(pool.submit(KINDS[option], at, CHUNK if last is None else min(CHUNK, last - at)))
                if not running:
                    break
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for one in (future.result() for future in done):
                    played += one.seeds
                    covered.update(one.covered)
                    failed += len(one.failed)
                    for seed, anomaly in one.failed:
                        print(f"seed {seed}: {anomaly}\n    {REPLAY} {seed}{option}", flush=True)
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
    simulations = {
        "--real": "the real processes",
        "--handlers": "handlers",
        "--shares": "handlers on workers that divide partitions",
        "--logs": "handlers with record logs",
        "--calls": "calls to actors",
        "--features": "patterns, headers and retention rules",
        "--long-calls": "calls that stream, wait and are stopped",
        "--growth": "growing actors on many workers",
        "--division": "divisions of the partitions",
        "--one-copy": "the growth from one copy to three",
        "--moves": "replicas that move between stores",
    }
    for name, what in simulations.items():
        parser.add_argument(name, dest="option", action="store_const", const=f" {name}", default="", help=f"simulate {what}")
    parser.add_argument("--seeds", type=int, help="the number of seeds to run (default: until Ctrl-C)")
    parser.add_argument("--minutes", type=float)
    parser.add_argument("--first", type=int, help="the first seed")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    fresh = 0 if options.seeds is not None else int(time.time()) % 1_000_000 * 1_000
    first = options.first if options.first is not None else fresh
    return int(soak(first, options.seeds, options.minutes, options.processes, options.option))


if __name__ == "__main__":
    sys.exit(main())
