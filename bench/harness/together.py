"""Divides a pipelined load among several client processes, and measures them as one."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import NamedTuple

import numpy as np

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.clients import ClientProcess, Clients
from trilogue.bench.harness.measure import warm_up_count
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import LoadTarget, Report, send_share
from trilogue.bench.load.subprocesses import ProgressUpdate
from trilogue.bench.load.workload import Workload, at_random
from trilogue.bench.output.report import Progress


class LoadShare(NamedTuple):
    """One client's messages. The first `warm_up` of them are verified but not measured."""

    workload: Workload
    warm_up: int


def divided(messages: int, sessions: int, processes: int, seed: int) -> list[LoadShare]:
    """Divide the measured messages and the sessions evenly. No two clients share a session, as the checker requires."""
    shares = []
    for k in range(processes):
        own_messages, own_sessions = (len(range(k, total, processes)) for total in (messages, sessions))
        warm_up = warm_up_count(own_messages)
        workload = at_random(warm_up + own_messages, own_sessions, limits.BODY_BYTES, seed + k, f"client-{k}/")
        shares.append(LoadShare(workload, warm_up))
    return shares


def send_together(
    clients: Clients, target: LoadTarget, shares: Sequence[LoadShare], burst_messages: int, progress: Progress
) -> Report:
    """Send and verify all shares. The time lasts from the common start until the last ack of any client.

    Raises `Unavailable` if a client fails.
    """
    with ExitStack() as stack:
        progress.phase("connecting")
        workers = [clients.start(stack, send_share, target, one.workload, one.warm_up, burst_messages) for one in shares]
        _until_all_pause(workers, progress)
        stop_meter = clients.start_meter()
        starts_ns = clients.common_start_ns()
        for worker, start_ns in zip(workers, starts_ns, strict=True):
            worker.send(start_ns)
        _until_all_pause(workers, progress)
        cpu_s = stop_meter()
        for worker in workers:
            worker.send(None)
        _until_all_pause(workers, progress)
        reports: list[Report] = [worker.result for worker in workers]
    verdict = Anomalies()
    for report in reports:
        verdict.add(report.verdict)
    waits_ns = np.concatenate([report.waits_ns for report in reports])
    return Report(
        messages=sum(report.messages for report in reports),
        seconds=max((one.began_ns - start_ns) / 1e9 + one.seconds for one, start_ns in zip(reports, starts_ns, strict=True)),
        cpu_s=cpu_s | {"client": sum(report.cpu_s["client"] or 0.0 for report in reports)},
        verdict=verdict,
        submitted_ns=np.zeros_like(waits_ns),
        acked_ns=waits_ns,
    )


def _until_all_pause(workers: Sequence[ClientProcess], progress: Progress) -> None:
    """Show the workers' progress until each has reported None or finished. Raises `Unavailable` after `STUCK_S` without any.

    The workers are read in turns, because a worker whose reports are not read would eventually block.
    """
    running = {k: worker.reports() for k, worker in enumerate(workers)}
    latest: dict[int, ProgressUpdate] = {}
    since = time.monotonic()
    while running:
        for k, reports in [*running.items()]:
            if (update := next(reports, None)) is None:
                del running[k]
                since = time.monotonic()
            elif update != latest.get(k):
                latest[k], since = update, time.monotonic()
                alike = [one for one in latest.values() if one.phase == update.phase]
                progress.phase(update.phase, sum(one.done for one in alike), sum(one.total for one in alike))
            elif time.monotonic() - since > limits.STUCK_S:
                raise Unavailable(f"{update.phase}: no client has made progress for {limits.STUCK_S:.0f} s")
