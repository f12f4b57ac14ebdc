"""Measures what long calls and many schedules cost, at full size and at a tenth of it, and checks their results.

    python tests/support/long_call_costs.py [--count 10000] [WORKLOAD …]

Each measurement has a new in-process system, so the process's processor time and written bytes include the
client, the worker, the SessionActors and the store. It needs Linux. The exit status is 1 if a ratio exceeds 15.
"""

import argparse
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from trilogue.client import SyncClient
from trilogue.cluster import App, Context, launch

RATIO_MAX = 15
DAY_S = 86_400
app = App("costs")
runs: list[int] = []


async def work(number: int, size: int) -> bytes:
    runs.append(number)
    return Random(number).randbytes(size)


@app.actor
@dataclass
class Job:
    done: int = 0

    async def steps(self, ctx: Context, count: int, size: int) -> None:
        for number in range(count):
            assert await ctx.once(f"step {number}", work, number, size) == Random(number).randbytes(size)

    async def calls(self, ctx: Context, count: int) -> None:
        for number in range(count):
            assert await ctx.actor(Job, "callee").advance(number) == number + 1

    def plan(self, ctx: Context, first: int, count: int, after_s: float) -> None:
        for number in range(first, first + count):
            ctx.actor(self).advance.schedule(after=after_s)(number)

    def advance(self, number: int) -> int:
        assert number == self.done
        self.done += 1
        return self.done


def steps(job, count, size=8):
    job.steps.start(count, size).result(600)
    assert runs == [*range(count)]


def large_steps(job, count):
    steps(job, count, 20_000)


def awaited_calls(job, count):
    job.calls.start(count).result(600)


def check_schedules(job, count):
    assert [one.arguments["number"] for one in job.advance.schedules()] == [*range(count)]


def one_schedule_per_call(job, count):
    for number in range(count):
        job.plan(number, 1, DAY_S)
    check_schedules(job, count)


def schedules_in_one_call(job, count):
    job.plan(0, count, DAY_S)
    check_schedules(job, count)


def schedules_from_a_client(job, count):
    for number in range(count):
        job.advance.schedule(after=DAY_S)(number)
    check_schedules(job, count)


def firing_schedules(job, count):
    job.plan(0, count, 0)
    assert job.advance.start(count).result(600) == count + 1


WORKLOADS = {
    steps: "One call of {:,} steps",
    large_steps: "One call of {:,} steps with 20 KB results",
    awaited_calls: "One call that awaits {:,} calls",
    one_schedule_per_call: "{:,} schedules, one per call",
    schedules_in_one_call: "{:,} schedules in one call",
    schedules_from_a_client: "{:,} schedules from a client",
    firing_schedules: "{:,} schedules that all fire",
}


def written_bytes() -> int:
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["wchar"])


def measure(workload, count):
    """Return the written bytes and the processor's seconds."""
    runs.clear()
    with (
        tempfile.TemporaryDirectory() as data,
        launch(in_process=True, data=data, allow_tmpfs=True),
        app.start(),
        SyncClient() as client,
    ):
        client.actor(Job, "warm-up").advance(0)
        before_bytes, before_s = written_bytes(), time.process_time()
        workload(client.actor(Job, "job"), count)
        return written_bytes() - before_bytes, time.process_time() - before_s


def main():
    by_name = {workload.__name__: workload for workload in WORKLOADS}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", help=", ".join(by_name))
    parser.add_argument("--count", type=int, default=10_000, help="a multiple of 100; large_steps takes a tenth of it")
    options = parser.parse_args()
    if unknown := {*options.names} - by_name.keys():
        parser.error(f"unknown workloads {sorted(unknown)}: choose among {[*by_name]}")
    rows = []
    for name in options.names or by_name:
        workload = by_name[name]
        count = options.count // 10 if workload is large_steps else options.count
        (small_bytes, small_s), (size_bytes, seconds) = measure(workload, count // 10), measure(workload, count)
        row = {
            "mb": size_bytes / 1e6,
            "mb_ratio": size_bytes / small_bytes,
            "seconds": seconds,
            "seconds_ratio": seconds / small_s,
        }
        rows.append({"title": WORKLOADS[workload].format(count), **row})
        print(
            "{title}: {mb:.1f} MB ({mb_ratio:.1f} x), {seconds:.2f} s ({seconds_ratio:.1f} x)".format_map(rows[-1]), flush=True
        )
    return int(any(max(row["mb_ratio"], row["seconds_ratio"]) > RATIO_MAX for row in rows))


if __name__ == "__main__":
    sys.exit(main())
