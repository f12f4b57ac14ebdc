"""Runs the manual's batch job against a service on loopback, and verifies it. As a program, it measures the job.

PYTHONPATH=tests/support python tests/support/batch_job.py
"""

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
from pathlib import Path
from typing import NamedTuple

import psutil
import pyarrow.parquet
from aiohttp import web

from local_system.ports import unused_port
from local_system.system import LocalSystem
from local_system.waiting import eventually

PROGRAM = re.search(r"```python\n(.*?)```", (Path(__file__).parents[2] / "docs/jobs.md").read_text(), re.DOTALL)[1]
RATE, CONCURRENCY = 500, 64
PATIENCE_S = 900
TICK_S = 0.05


class Service:
    """Notes the time, the document and the key of each request. The topic of document n is n modulo 4."""

    def __init__(self):
        self.times_s, self.requests = [], []
        self.longest_stall_s = 0.0  # Requests bunch during a stall, and a limit allows only for one second of that.
        self._port = unused_port()
        self.url = f"http://127.0.0.1:{self._port}/"

    async def _serve(self, request):
        self.times_s.append(time.monotonic())
        number = int((await request.read())[:8])
        self.requests.append((number, request.headers["Idempotency-Key"]))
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


def processor_s(system):
    """Return the processor time of the system, its Ray and the workers."""
    total_s = 0
    for process in system.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:2])
    return total_s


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
    texts = [f"{n:<8}" + f"On page {n}, the report of 2021 has more to say. " * 100 for n in range(documents)]
    pyarrow.parquet.write_table(pyarrow.table({"text": [text[:4000] for text in texts]}), path)
    program = PROGRAM.replace(f"rate={RATE}", f"rate={rate}") if rate else PROGRAM.replace("with service(), ", "with ")
    (folder / "job.py").write_text(program.replace("        job = ", "        print()\n        job = "))
    with Service().running() as service:
        command = [sys.executable, "-u", "job.py", path, service.url]
        with subprocess.Popen(command, cwd=folder, env=system.environment, stdout=subprocess.PIPE, text=True) as job:
            try:
                assert job.stdout.readline() == "\n"
                began_s, before_s = time.monotonic(), processor_s(system)
                for k, fault in enumerate(faults, 1):
                    due = documents * k // (len(faults) + 1)
                    eventually(lambda due=due: len(service.requests) >= due, PATIENCE_S, f"{due} documents are served")
                    fault(system)
                assert "100%" in next_line(job, path.name)
                assert (failed := next_line(job, r"\d+ failed")) == "0 failed\n", failed
                took_s, used_s = time.monotonic() - began_s, processor_s(system) - before_s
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
    return Figures(round(documents / took_s), round(served_per_s), round(used_s, 1), service.most_in_a_second, repeated)


def kill_worker(system, partition):
    [group] = json.loads(system.run("handlers", "status", "--json").stdout)["groups"]
    worker = next(name for name, partitions in group["workers"].items() if partition in partitions)
    system.signal(int(worker.rpartition(":")[2]), signal.SIGKILL)


def kill_limit_table(system):
    system.signal(system.pid_of(system.owner_of(0)["name"]), signal.SIGKILL)


FAULTS = partial(kill_worker, partition=1), kill_limit_table


def measure(rounds=3):
    """Print the figures of alternating runs, each on a new system, and then those of a run with faults."""

    def run(*arguments):
        with LocalSystem(2) as system, tempfile.TemporaryDirectory() as folder:
            figures = run_job(system, Path(folder), *arguments)
        print(arguments[:2], figures, flush=True)
        return figures

    runs = [(run(2_000, RATE), run(20_000, RATE), run(20_000, None)) for _ in range(rounds)]
    print("share of the rate:", statistics.median(large.per_s / min(RATE, free.per_s) for _, large, free in runs))
    print("processor time:", statistics.median(large.processor_s / small.processor_s for small, large, _ in runs))
    run(20_000, RATE, FAULTS)


if __name__ == "__main__":
    measure()
