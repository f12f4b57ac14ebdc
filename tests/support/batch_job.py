"""Runs examples/batch_job.py against a service on loopback, and verifies it. As a program, it measures the job.

PYTHONPATH=tests/support python tests/support/batch_job.py [--memory 15000 150000]
"""

import argparse
import asyncio
import bisect
import contextlib
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import psutil
import pyarrow.parquet
from aiohttp import web

from example_programs import source_with
from local_system.ports import unused_port
from local_system.system import LocalSystem
from local_system.waiting import eventually

RATE, CONCURRENCY = 500, 64
PATIENCE_S = 900
TICK_S = 0.05
WORKERS = 3
MEMORY_RATIO_MAX = 2


def write_texts(path, texts):
    """Write one row group, which is the hardest to read in pieces."""
    table = pyarrow.table({"text": pyarrow.array(texts, pyarrow.string())})
    pyarrow.parquet.write_table(table, path, row_group_size=len(table) or None)


class Service:
    """Notes the time, the document and the key of each request. The topic of document n is n modulo 4."""

    def __init__(self):
        self.times_s, self.requests = [], []
        self.longest_stall_s = 0.0  # Requests bunch during a stall, and a limit allows only for one second of that.
        self.refused, self.held = (), ()  # Documents that get an error, and those that get no response yet.
        self._port = unused_port()
        self.url = f"http://127.0.0.1:{self._port}/"

    async def _serve(self, request):
        self.times_s.append(time.monotonic())
        number = int((await request.content.read())[:8])  # `request.read` refuses more than 1 MiB.
        self.requests.append((number, request.headers["Idempotency-Key"]))
        while number in self.held:  # noqa: ASYNC110  # Another thread changes it.
            await asyncio.sleep(TICK_S)
        if number in self.refused:
            return web.Response(status=503, reason=f"no topic for {number}")
        return web.Response(text=f"topic {number % 4}")

    def _tick(self, due_s):
        now_s = time.monotonic()
        self.longest_stall_s = max(self.longest_stall_s, now_s - due_s)
        asyncio.get_running_loop().call_later(TICK_S, self._tick, now_s + TICK_S)

    async def _start(self):
        self._tick(time.monotonic())
        await (runner := web.ServerRunner(web.Server(self._serve))).setup()
        await web.TCPSite(runner, "127.0.0.1", self._port, backlog=1024).start()
        return runner

    @contextlib.contextmanager
    def running(self):
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            runner = loop.run_until_complete(self._start())
            (thread := threading.Thread(target=loop.run_forever)).start()
            try:
                yield self
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()
                loop.run_until_complete(runner.cleanup())

    @property
    def most_in_a_second(self):
        return max(bisect.bisect_left(self.times_s, at_s + 1) - k for k, at_s in enumerate(self.times_s))


class Figures(NamedTuple):
    """`per_s` and `processor_s` count from the job's call to its result, and `served_per_s` between the requests."""

    per_s: float
    served_per_s: float
    processor_s: float
    most_in_a_second: int
    repeated: int
    longest_pause_s: float
    largest_worker_mib: int


def processor_s(system):
    """Return the processor time of the system, its Ray and the workers."""
    total_s = 0
    for process in system.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:2])
    return total_s


def worker_partitions(system):
    """Return the partitions of each worker, by its process id."""
    [group] = json.loads(system.run("handlers", "status", "--json").stdout)["groups"]
    return {int(name.rpartition(":")[2]): partitions for name, partitions in group["workers"].items()}


def peak_mib(pid):
    """Return the most resident memory that the process has ever had."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmHWM"].split()[0]) >> 10


def next_line(job, pattern):
    """Return the job's next line that begins with `pattern`. Ray prints what it reports about the workers in between."""
    for line in job.stdout:
        if re.match(pattern, line):
            return line
        print(line, end="")
    raise AssertionError(f"the job ended before it printed {pattern}")


def run_job(system, folder, documents, rate=RATE, faults=()):
    """Run the job, without a limit if `rate` is None. The `faults` are called at even intervals of its progress."""
    path = folder / f"documents-{len([*folder.iterdir()])}.parquet"
    write_texts(
        path, ((f"{n:<8}" + f"On page {n}, the report of 2021 has more to say. " * 100)[:4000] for n in range(documents))
    )
    limit = {f"rate={RATE}": f"rate={rate}"} if rate else {"with service(), ": "with "}
    pauses = {
        line: f"input('paused\\n')\n        {line}" for line in ("with Progress()", "states = ")
    }  # The workers still run.
    (folder / "job.py").write_text(source_with("batch_job.py", limit | pauses))
    with Service().running() as service:
        command, pipe = [sys.executable, "-u", "job.py", path, service.url], subprocess.PIPE
        with subprocess.Popen(command, cwd=folder, env=system.environment, stdin=pipe, stdout=pipe, text=True) as job:
            try:
                next_line(job, "paused")
                first_workers = {*worker_partitions(system)}
                began_s, before_s = time.monotonic(), processor_s(system)
                print(file=job.stdin, flush=True)
                for k, fault in enumerate(faults, 1):
                    due = documents * k // (len(faults) + 1)
                    eventually(lambda due=due: len(service.requests) >= due, PATIENCE_S, f"{due} documents are served")
                    fault(system)
                assert "100%" in next_line(job, path.name)
                next_line(job, "paused")
                took_s, used_s = time.monotonic() - began_s, processor_s(system) - before_s
                workers = {*worker_partitions(system)}
                assert faults or (workers == first_workers and len(workers) == WORKERS), "a worker's peak is missing"
                largest_mib = max(map(peak_mib, workers))
                print(file=job.stdin, flush=True)
                assert (failed := next_line(job, r"\d+ failed")) == "0 failed\n", failed
                assert next_line(job, r"\[") == f"{[(f'topic {k}', documents // 4) for k in range(4)]}\n"
                assert job.wait(PATIENCE_S) == 0
            finally:
                job.kill()
    assert Counter(number for number, _ in {*service.requests}) == dict.fromkeys(range(documents), 1)
    repeated = len(service.requests) - documents
    assert faults or not repeated
    report = f"{service.most_in_a_second} in a second; the service itself stalled for up to {service.longest_stall_s:.2f} s"
    assert rate is None or service.most_in_a_second <= rate, report
    served_per_s = documents / (service.times_s[-1] - service.times_s[0])
    return Figures(
        per_s=round(documents / took_s),
        served_per_s=round(served_per_s),
        processor_s=round(used_s, 1),
        most_in_a_second=service.most_in_a_second,
        repeated=repeated,
        longest_pause_s=round(max(later - earlier for earlier, later in pairwise(service.times_s)), 2),
        largest_worker_mib=largest_mib,
    )


def kill_worker(system, partition):
    pid = next(pid for pid, partitions in worker_partitions(system).items() if partition in partitions)
    system.signal(pid, signal.SIGKILL)


def kill_limit_table(system):
    system.signal(system.pid_of(system.owner_of(0)["name"]), signal.SIGKILL)


FAULTS = partial(kill_worker, partition=1), kill_limit_table


def run(*arguments):
    with LocalSystem(2) as system, tempfile.TemporaryDirectory() as folder:
        figures = run_job(system, Path(folder), *arguments)
    print(arguments[:2], figures, flush=True)
    return figures


def compare_memory(few, many):
    """Run the job with both numbers of rows, each on a new system, and check the growth of its largest worker."""
    small, large = run(few), run(many)
    print(f"memory: {large.largest_worker_mib / small.largest_worker_mib:.2f} times")
    assert large.largest_worker_mib <= MEMORY_RATIO_MAX * small.largest_worker_mib


def measure(rounds=3):
    """Print the figures of alternating runs, each on a new system, and then those of a run with faults."""
    runs = [(run(2_000, RATE), run(20_000, RATE), run(20_000, None)) for _ in range(rounds)]
    print("share of the rate:", statistics.median(large.per_s / min(RATE, free.per_s) for _, large, free in runs))
    print("processor time:", statistics.median(large.processor_s / small.processor_s for small, large, _ in runs))
    run(20_000, RATE, FAULTS)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--memory", type=int, nargs=2, metavar="ROWS", help="compare two sizes, which are multiples of 4")
    if sizes := parser.parse_args().memory:
        compare_memory(*sizes)
    else:
        measure()
