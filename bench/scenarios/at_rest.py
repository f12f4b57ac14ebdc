"""`trilogue bench idle` and `sessions`: what a system without traffic costs, when it is empty and when it has many sessions."""

import contextlib
import os
import random
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import psutil

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import MIB
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench
from trilogue.bench.harness.system import (
    ROLES,
    MeasuredSystem,
    actor_pids,
    cpu_percents,
    empty_actors,
    pids_by_role,
    scratch_directory,
    until_idle,
    wait,
)
from trilogue.bench.load.driver import BenchSubprocess, LoadTarget
from trilogue.bench.load.sending import access_cold_sessions, first_ack, send_all
from trilogue.bench.load.workload import at_random, in_rounds
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, Progress
from trilogue.cluster import terminal
from trilogue.cluster.files import data_run_file, read_run_file
from trilogue.cluster.on_ray.head import members
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather, healthy
from trilogue.cluster.status_types import SystemStatus


def idle(bench: Bench, *, seconds: int, after: int) -> BenchOutcome:
    def at_rest() -> tuple[int, float, float]:
        pids = [int(one["pid"]) for one in system.status()["actors"].values()]
        with empty_actors(len(pids)) as empty:
            wait(bench.progress, after, "waiting for the system to become idle")
            actors_percent, empty_percent = cpu_percents(bench.progress, seconds, [pids, empty])
        return len(pids), actors_percent, empty_percent

    settings = {"idle_s": seconds, "after_s": after, "seed": bench.seed}
    with bench.system() as system:
        load = partial(send_all, target=system.target, workload=at_random(20_000, 64, limits.BODY_BYTES, bench.seed))
        run = bench.run(replace(bench.sending([load], settings, system), measures={"at rest": at_rest}))
    actors, actors_percent, empty_percent = run.measures["at rest"]
    result = run.result("idle", actors=actors, actors_percent=actors_percent, empty_percent=empty_percent)
    more = f"{actors_percent - empty_percent:.1f} % of a core more than as many empty Ray actors"
    rest = f"of a core, all {actors} actors; {actors} empty actors: {empty_percent:.2f} %; for {seconds} s"
    return run.outcome(result, f"{actors} idle processes use {more}", rows=[("at rest", f"{actors_percent:.2f} %", rest)])


def sessions(bench: Bench, *, sessions: int, body_bytes: int) -> BenchOutcome:
    """Measure the cost of many idle sessions: memory, the time of a full restart, and the latency of a first access.

    Memory is each process's unique set size while idle. For a restart, all processes are killed. The restart is then timed from
    `trilogue up` until a client gets its first ack. That client keeps retrying during the restart.
    """
    each, cold_count = 3, min(limits.COLD_SESSIONS, sessions // 4)
    drawn = random.Random(bench.seed).sample(range(sessions), min(sessions, 2 * cold_count + limits.READ_BACK_SESSIONS))
    workload = in_rounds(each, sessions, body_bytes, bench.seed)
    filled = workload.messages
    # Extend the workload by one message for each of `cold_count` sessions. These messages are sent only after the restart.
    more = replace(workload, order=np.concatenate([workload.order, drawn[cold_count : 2 * cold_count]]))
    settings = {"sessions": sessions, "messages_each": each, "body_bytes": body_bytes, "outbox": "memory", "seed": bench.seed}
    progress = bench.progress
    with scratch_directory(bench.options) as directory, RestartableSystem(directory, bench.options.timeout_s) as restartable:
        progress.phase("starting the system")
        system = restartable.up()
        bench.call(first_ack, system.target)
        system, empty_s = _restart(restartable, system, progress, "an empty log")
        until_idle(system, progress)
        empty_mib = _uss_mib(system)
        load = partial(send_all, target=system.target, workload=workload, reads_back=False)
        run = bench.run(bench.sending([load], settings, system))
        until_idle(system, progress)
        full_mib = _uss_mib(system)
        roles = {name: one["role"] for name, one in system.status()["actors"].items() if name in empty_mib.keys() & full_mib}
        system, full_s = _restart(restartable, system, progress, f"{sessions:,} sessions")
        until_idle(system, progress)
        access = bench.call(access_cold_sessions, system.target, more, filled, drawn[:cold_count], drawn[2 * cold_count :])
        progress.phase("stopping the system")
    run.report.verdict.add(access.verdict)
    grew = {name: round(full_mib[name] - empty_mib[name], 1) for name in sorted(roles)}
    most = {role: max(mib for name, mib in grew.items() if roles[name] == role) for role in ROLES}
    cold = {"first history": access.pages_ns, "first send": access.sends_ns}
    result = run.result(
        "sessions",
        sessions=sessions,
        memory=[{"name": name, "role": roles[name], "empty_mib": empty_mib[name], "full_mib": full_mib[name]} for name in grew],
        session_grew_mib=most["session"],
        store_grew_mib=most["store"],
        restart_s={"empty": round(empty_s, 2), "full": round(full_s, 2)},
        cold_history_ms=Latency.of(access.pages_ns),
        cold_send_ms=Latency.of(access.sends_ns),
        asked_sessions=len(access.pages_ns),
        read_back_sessions=access.sessions,
        read_back_messages=access.messages,
    )
    rows = [
        *(
            (name, f"{mib:+,.0f} MiB", f"from {empty_mib[name]:.0f} to {full_mib[name]:.0f}; private (USS)")
            for name, mib in grew.items()
        ),
        ("restart", f"{full_s:.1f} s", f"{empty_s:.1f} with an empty log; `up` after kill -9 of all, to the first ack"),
        *(Latency.of(waits_ns).row(name, f"in each of {cold_count:,} cold sessions") for name, waits_ns in cold.items()),
    ]
    grown = f"{most['session']:+,.0f} MiB a SessionActor, {most['store']:+,.0f} MiB a store"
    summary = f"{sessions:,} idle sessions: {grown}, {full_s - empty_s:+.1f} s at a restart"
    verified = f"{access.messages:,} messages of {access.sessions:,} sessions, and all heads, read back"
    panels = [plots.percentiles(cold), plots.ranking("Private MiB (USS) over the empty system", grew)]
    return run.outcome(result, summary, read=verified, rows=rows, panels=panels)


def _restart(owner: RestartableSystem, system: MeasuredSystem, progress: Progress, what: str) -> tuple[MeasuredSystem, float]:
    """Kill all processes and restart the system. Return the system and the seconds until the first ack."""
    progress.phase(f"killing everything: {what}")
    owner.kill()
    with BenchSubprocess(first_ack, system.target) as client:
        next(client.reports())  # wait until the client has started retrying
        progress.phase(f"restarting with {what}")
        began_ns = time.monotonic_ns()
        starting = owner.begin()
        try:
            for _ in client.reports():
                if starting.poll():  # It has failed, and `up` raises its error.
                    break
            return owner.up(starting), (client.result - began_ns) / 1e9
        finally:
            starting.kill()
            starting.communicate()


def _uss_mib(system: MeasuredSystem) -> dict[str, float]:
    """Return each actor's unique set size in MiB, which excludes shared libraries."""
    return {name: round(psutil.Process(pid).memory_full_info().uss / MIB, 1) for name, pid in actor_pids(system).items()}


class RestartableSystem:
    """A system run by `trilogue up` in a directory. All its processes can be killed at once, as in a power failure.

    It is stopped when the `with` block ends.
    """

    def __init__(self, directory: Path, timeout_s: float) -> None:
        self._directory = directory
        self._data = directory / "data"
        self._timeout_s = timeout_s
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("TRILOGUE_", "RAY_"))}
        self._environment = kept | {"XDG_STATE_HOME": str(directory / "state"), "XDG_DATA_HOME": str(directory / "share")}

    def __enter__(self) -> RestartableSystem:
        return self

    def __exit__(self, *_: object) -> None:
        if self._data.exists():
            with contextlib.suppress(Unavailable):
                self._until_done("down", self._trilogue("down"))
            self.kill()

    def begin(self) -> subprocess.Popen[str]:
        """Start `trilogue up` without waiting. Return its process, which the caller passes to the method `up`."""
        return self._trilogue("up", "--partitions", "1", "--copies", str(limits.COPIES), "--timeout", str(self._timeout_s))

    def up(self, starting: subprocess.Popen[str] | None = None) -> MeasuredSystem:
        """Start the system and return it once it is healthy. Raises `Unavailable` if it cannot be started."""
        self._until_done("up", starting or self.begin())
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                status = self._status()
                if healthy(status):
                    known = locate(None, self._data)
                    target = LoadTarget(known.addresses[0], known.token, limits.COPIES, pids_by_role(status))
                    return MeasuredSystem(target, 1, 1, self._directory, self._status)
            time.sleep(limits.POLL_S)
        raise Unavailable(f"the system in {self._data} did not become healthy within {self._timeout_s:.0f} s")

    def kill(self) -> None:
        known = read_run_file(data_run_file(self._data))
        deadline = time.monotonic() + limits.KILL_TIMEOUT_S
        while known is not None and (found := members(known.ray)) and time.monotonic() < deadline:
            for process in found:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(found, 1.0)

    def _status(self) -> SystemStatus:
        return terminal.run(gather(locate(None, self._data)))

    def _until_done(self, command: str, process: subprocess.Popen[str]) -> None:
        timeout_s = self._timeout_s + limits.STUCK_S  # The command's own error is the better one.
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            raise Unavailable(f"`trilogue {command}` did not finish within {timeout_s:.0f} s") from None
        if process.returncode != 0:
            raise Unavailable(f"`trilogue {command}` failed: {output.strip()}")

    def _trilogue(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "trilogue.cluster", *arguments, "--data", str(self._data)],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
