"""Measures the time from the start of Python to the result of a first call, in a new in-process system."""

import statistics
import subprocess
import sys
import tempfile
import time

from figures import report_figures

RUNS = 5
PROGRAM = """
import sys
from dataclasses import dataclass
from trilogue import App, SyncClient, launch

app = App("starting")

@app.actor
@dataclass
class Counter:
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count

with launch(in_process=True, data=sys.argv[1], allow_tmpfs=True), app.start(), SyncClient() as client:
    count = client.actor(Counter, "one").add()
    print(count, next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM")), flush=True)
"""


def measure() -> tuple[float, float]:
    """Return the seconds until the result, and the peak memory in MiB."""
    with tempfile.TemporaryDirectory() as data:
        began_s = time.monotonic()
        with subprocess.Popen([sys.executable, "-c", PROGRAM, data], stdout=subprocess.PIPE, text=True) as process:
            count, peak_kib = map(int, process.stdout.readline().split())
            took_s = time.monotonic() - began_s
    assert (count, process.returncode) == (1, 0)
    return took_s, peak_kib / 1024


if __name__ == "__main__":
    seconds, mib = map(statistics.median, zip(*(measure() for _ in range(RUNS)), strict=True))
    report_figures(seconds=seconds, mib=mib)
