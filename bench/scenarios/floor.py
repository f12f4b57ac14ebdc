"""`trilogue bench floor`: the hardware baseline alone."""

import numpy as np

from trilogue.bench import limits
from trilogue.bench.harness.baseline import RATE_FRAME_BYTES
from trilogue.bench.harness.measure import Bench, MeasuredRun
from trilogue.bench.harness.system import scratch_directory
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import machine_facts
from trilogue.bench.output import plots
from trilogue.bench.output.report import FLOOR, BenchOutcome


def floor(bench: Bench, alone_s: float = limits.FLOOR_ALONE_S) -> BenchOutcome:
    """Measure only the hardware baseline."""
    with scratch_directory(bench.options) as directory:
        measured, machine = bench.baseline(directory, alone_s), machine_facts(directory)
    small_ns = np.array(measured.small_frames_ns)
    report = Report.of_waits(small_ns, messages=measured.messages, seconds=measured.seconds, cpu_s={}, verdict=Anomalies())
    settings = {
        "copies": limits.COPIES,
        "latency_frame_bytes": measured.body_bytes,
        "rate_frame_bytes": RATE_FRAME_BYTES,
        "seed": bench.seed,
    }
    result = MeasuredRun(report, measured, machine, settings).result("floor")
    summary = f"{result.floor.latency_ms_p50:.3f} ms (p50) and {result.messages_per_s:,.0f} messages/s are {FLOOR}"
    return BenchOutcome(result=result, summary=summary, panels=[plots.percentiles({"one frame": small_ns})])
