"""Measures the manual's batch job: under its limit at a tenth of the size and at full size, and then without a limit."""

import argparse
import tempfile
from pathlib import Path

from batch_job import RATE, run_job
from figures import report_figures
from local_system.system import LocalSystem


def measure(documents: int, rate: int | None) -> dict[str, object]:
    with LocalSystem(2) as system, tempfile.TemporaryDirectory() as folder:
        return {"documents": documents, "rate": rate, **run_job(system, Path(folder), documents, rate)._asdict()}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=20_000, help="a multiple of 40")
    count = parser.parse_args().documents
    report_figures(jobs=[measure(count // 10, RATE), measure(count, RATE), measure(count, None)])
