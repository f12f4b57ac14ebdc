"""`trilogue bench idle`: the CPU use of a system without traffic."""

from trilogue.bench.harness.idle import cpu_percents, empty_actors, wait
from trilogue.bench.harness.measure import Bench
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import at_random
from trilogue.bench.output.report import BenchOutcome


def idle(bench: Bench, *, seconds: int, after: int) -> BenchOutcome:
    """Measure the CPU use of an idle system's actors.

    For comparison, the same number of empty actors is measured at the same time, on the same Ray cluster.
    """
    settings = {"idle_s": seconds, "after_s": after, "seed": bench.seed}
    with bench.system() as system:
        run = bench.measure(system, settings, send_all, at_random(20_000, 64, BODY_BYTES, bench.seed))
        pids = {name: int(one["pid"]) for name, one in system.status()["actors"].items()}
        with empty_actors(len(pids)) as empty:
            wait(bench.progress, after, "waiting for the system to become idle")
            actors_percent, empty_percent = cpu_percents(bench.progress, seconds, [[*pids.values()], empty])
    result = run.result("idle", actors=len(pids), actors_percent=actors_percent, empty_percent=empty_percent)
    more = f"{actors_percent - empty_percent:.1f} % of a core more than as many empty Ray actors"
    rest = f"of a core, all {len(pids)} actors; {len(pids)} empty actors: {empty_percent:.2f} %; for {seconds} s"
    return run.outcome(result, f"{len(pids)} idle processes use {more}", rows=[("at rest", f"{actors_percent:.2f} %", rest)])
