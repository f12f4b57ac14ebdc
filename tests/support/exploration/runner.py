"""One run of exploration: it starts the jobs that the planning rules choose, and saves the record as they report."""

import fcntl
import hashlib
import os
import signal
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import SystemRandom

from exploration import planning
from exploration.jobs import FOLDER, Collection, Context, FileJob, Job, SimulationJob
from exploration.record import HISTORY_MAX, Record, Refused, Run, load, save

RECORD = FOLDER / "record.json"
POLL_S = 0.25
TEST_SEED_MAX = 2**32
FIRST_SEED_MAX = 10**12


def git(*arguments: str) -> str:
    """Return the command's output, which is empty outside a repository."""
    return subprocess.run(["git", "--no-optional-locks", *arguments], capture_output=True, text=True).stdout.strip()


def state_of_tree() -> str:
    """Return a digest that changes with any source file, or "" outside a repository."""
    paths = [Path(name) for name in git("ls-files", "--cached", "--others", "--exclude-standard").splitlines()]
    stamps = [(str(path), path.stat().st_mtime_ns) for path in paths if path.exists()]
    return hashlib.sha256(repr(stamps).encode()).hexdigest() if stamps else ""


def take_lock() -> int:
    (FOLDER / "logs").mkdir(parents=True, exist_ok=True)
    lock = os.open(FOLDER / "lock", os.O_CREAT | os.O_RDWR, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Refused("another exploration is running in this folder, or is still stopping its processes") from None
    return lock


class Runner:
    """Explores the suite in the working directory. `stop_signal` is the signal that interrupted it, or 0."""

    def __init__(self, simulations: list[str]) -> None:
        self.stop_signal = 0
        self._began = time.monotonic()
        self._rng = SystemRandom()
        lock = take_lock()
        self.record: Record = load(RECORD, simulations)
        commit = git("describe", "--always", "--dirty", "--exclude=*") or "unknown"
        self._context = Context(self.record, commit, self._rng.randrange(1, TEST_SEED_MAX), lock)
        self._jobs: list[Job] = []

    def explore(self, budget_s: float) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._interrupt)
        run = Run(began_at=time.time(), commit=self._context.commit, seed=self._context.seed)
        self.record.runs = [*self.record.runs, run][-HISTORY_MAX:]
        print(f"Exploring {run.commit} for {budget_s / 60:g} minutes, with TEST_SEED={run.seed}.", flush=True)
        phases = planning.phases_of(budget_s)
        self._simulate(phases.opening_s)
        self._collect(phases.tests_s)
        self._run_jobs(phases.tests_s, partial(self._start_file, self._left_s(phases.tests_s)))
        self._simulate(phases.closing_s)

    def _interrupt(self, number: int, _frame: object) -> None:
        self.stop_signal = number

    def _left_s(self, end_s: float) -> float:
        return self._began + end_s - time.monotonic()

    def _simulate(self, end_s: float) -> None:
        turn_s = planning.simulation_turn_s(self._left_s(end_s), len(self.record.simulations))
        self._run_jobs(end_s, partial(self._start_simulation, turn_s))

    def _start_simulation(self, turn_s: float, _left_s: float) -> Job | None:
        excluded = self._context.failed_simulations | {job.name for job in self._jobs}
        name = planning.next_simulation(self.record, excluded, self._rng)
        return None if name is None else SimulationJob(self._context, name, self._rng.randrange(FIRST_SEED_MAX), turn_s)

    def _collect(self, end_s: float) -> None:
        """List the tests, unless the source tree is unchanged. Listing imports every test, which is slow."""
        tree = state_of_tree()
        trees = [] if tree and tree == self.record.collected_from else [tree]
        self._run_jobs(end_s, lambda _left_s: Collection(self._context, trees.pop()) if trees else None)

    def _start_file(self, available_s: float, left_s: float) -> Job | None:
        if any(job.runs_alone for job in self._jobs):
            return None
        if not self._jobs:
            planning.advance_round(self.record, available_s, self._context.had_turns)
        excluded = self._context.had_turns | {name for job in self._jobs for name in job.waiting}
        turn = planning.next_file(self.record, left_s, excluded, self._context.seed)
        if turn is None or (self._jobs and planning.runs_alone(turn.file)):
            return None
        return FileJob(self._context, turn)

    def _run_jobs(self, end_s: float, start: Callable[[float], Job | None]) -> None:
        """Keep the lanes busy with the jobs of `start`, until it has none, the time is over or a signal arrives."""
        try:
            while not self.stop_signal and (left_s := self._left_s(end_s)) > 0:
                while len(self._jobs) < planning.LANES and (job := start(left_s)):
                    self._jobs.append(job)
                if not self._jobs:
                    break
                time.sleep(min(POLL_S, left_s))
                self._poll()
        finally:
            self._stop_jobs()

    def _poll(self) -> None:
        before = self.record.model_dump_json()
        for job in [job for job in self._jobs if job.poll()]:
            self._jobs.remove(job)
            job.close()
        if self.record.model_dump_json() != before:
            save(RECORD, self.record)

    def _stop_jobs(self) -> None:
        for job in self._jobs:
            job.stop()
        save(RECORD, self.record)
        while self._jobs:
            self._jobs.pop().close()
