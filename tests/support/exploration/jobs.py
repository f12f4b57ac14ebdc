"""The processes that exploration starts, and how their events change the record."""

import os
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from exploration import events, planning
from exploration.events import Event
from exploration.record import HISTORY_MAX, Failure, LongTest, Outcome, Record, SeedRange
from exploration.regressions import add_regression

SUPPORT = Path(__file__).parents[1]
FOLDER = Path(".exploration")
SIMULATION_FOLDER = Path("tests/simulation")
REGRESSIONS = SIMULATION_FOLDER / "regressions.txt"
SELECTION = "(long and not fixed) or hypothesis or campaign"
NO_TESTS_COLLECTED = 5


@dataclass
class Context:
    """What the jobs of one run share. `lock` is the descriptor that excludes other runs."""

    record: Record
    commit: str
    seed: int
    lock: int
    had_turns: set[str] = field(default_factory=set)
    failed_simulations: set[str] = field(default_factory=set)


def pytest_variables(file: str, seed: int) -> dict[str, str]:
    """The processes of a real system get different hash seeds, as in production."""
    return {"TEST_SEED": str(seed), "PYTHONHASHSEED": "random" if planning.runs_alone(file) else "0"}


def pytest_options(seed: int, has_properties: bool) -> list[str]:
    return ["-p", "repeatable", "--hypothesis-profile=explore", f"--hypothesis-seed={seed}"] if has_properties else []


class Job:
    """A Python process under a guard. Subclasses interpret its events and its end."""

    runs_alone = False

    def __init__(self, context: Context, name: str, arguments: list[str], variables: dict[str, str]) -> None:
        self.name = name
        self._context = context
        self._record = context.record
        self._running: str | None = None
        self._keeps_log = False
        self._since = time.monotonic()
        self._log = FOLDER / "logs" / f"{name.replace('/', '-')}-{time.time_ns()}.log"
        self._events_path = self._log.with_suffix(".events")
        self._events = events.EventReader(self._events_path)
        environment = {**os.environ, **variables, events.VARIABLE: str(self._events_path.absolute())}
        guard = [sys.executable, "-P", str(Path(__file__).with_name("guard.py")), str(planning.CLEAN_UP_S)]
        with self._log.open("w") as log:
            # The guard shares the lock, so that after a kill no new run starts until the old processes are gone.
            self._guard = subprocess.Popen(
                [*guard, sys.executable, *arguments],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[context.lock],
            )

    def poll(self) -> bool:
        """Apply the new events, and return whether the job has ended."""
        code = self._guard.poll()
        for event in self._events.read():
            self._running = event.subject if event.kind == "started" else None
            if event.kind != "started":
                self._on_event(event)
        if code is not None:
            self._on_exit(code)
        return code is not None

    def stop(self) -> None:
        """Begin to stop the process. Later events are ignored, because the interruption may have caused them."""
        self._on_cut_off()
        self._guard.stdin.close()

    def close(self) -> None:
        """Wait until all its processes are gone."""
        self._guard.stdin.close()
        self._guard.wait()
        self._events_path.unlink()
        if not self._keeps_log:
            self._log.unlink()

    def _lap_s(self) -> float:
        """Return the time since the previous call, or since the start."""
        since, self._since = self._since, time.monotonic()
        return self._since - since

    def _attempt(self, seed: int | None) -> Failure:
        return Failure(seed=seed, commit=self._context.commit, log=str(self._log))

    def _on_event(self, event: Event) -> None:
        raise NotImplementedError

    def _on_exit(self, code: int) -> None:
        raise NotImplementedError

    def _on_cut_off(self) -> None:
        pass


def _pytest(*arguments: str) -> list[str]:
    return ["-m", "pytest", "-o", f"pythonpath={shlex.quote(str(SUPPORT))}", "-p", "exploration.reporting_plugin", *arguments]


class Collection(Job):
    """Lists the tests to explore. `tree` identifies the state of the source tree."""

    def __init__(self, context: Context, tree: str) -> None:
        super().__init__(context, "collection", _pytest("--collect-only", "-qq", "-m", SELECTION, "tests"), {})
        self._tree = tree
        self._listed: dict[str, LongTest] = {}

    def _on_event(self, event: Event) -> None:
        test = self._listed[event.subject] = self._record.tests.get(event.subject, LongTest())
        test.is_property = event.detail == "property"

    def _on_exit(self, code: int) -> None:
        if code in (0, NO_TESTS_COLLECTED):
            self._record.tests = self._listed
            self._record.collected_from = self._tree
            self._record.collection_failure = None
        else:
            self._record.tests |= self._listed  # A file that cannot be imported keeps its history.
            self._record.collected_from = ""
            self._record.collection_failure = self._attempt(None)
            self._keeps_log = True


class FileJob(Job):
    """Runs tests of one file."""

    def __init__(self, context: Context, turn: planning.FileTurn) -> None:
        self.runs_alone = planning.runs_alone(turn.file)
        self.waiting = [*turn.tests]
        self._seed = context.seed if turn.repeated_seed is None else turn.repeated_seed
        self._last: str | None = None
        options = pytest_options(self._seed, any(context.record.tests[name].is_property for name in turn.tests))
        super().__init__(context, turn.file, _pytest("-v", *options, *turn.tests), pytest_variables(turn.file, self._seed))
        print(f"{turn.file}: {len(turn.tests)} to run", flush=True)

    def _on_event(self, event: Event) -> None:
        if event.subject in self.waiting:
            self._end_turn(event.subject, event.kind)

    def _end_turn(self, test_id: str, outcome: Outcome) -> None:
        planning.note_result(self._record, test_id, outcome, self._lap_s(), time.time(), self._attempt(self._seed))
        self.waiting = [name for name in self.waiting if name != test_id]
        self._context.had_turns.add(test_id)
        self._last = test_id
        if outcome == "failed":
            self._keeps_log = True
            print(f"FAILED {test_id}", flush=True)

    def _on_exit(self, code: int) -> None:
        """If pytest ended abnormally, blame the tests that were nearest. The others stay due."""
        if self._running in self.waiting:
            self._end_turn(self._running, "failed")
        elif self._last is None:
            for test_id in self.waiting:
                self._end_turn(test_id, "failed")
        elif code and not self._keeps_log:
            self._end_turn(self._last, "failed")

    def _on_cut_off(self) -> None:
        if self.waiting:
            test_id = self._running if self._running in self.waiting else self.waiting[0]
            planning.note_cut_off(self._record.tests[test_id], self._lap_s())


class SimulationJob(Job):
    """Repeats the failed seeds of a simulation, and plays new ones."""

    def __init__(self, context: Context, name: str, first: int, turn_s: float) -> None:
        self._seeds = context.record.simulations[name]
        self._seeds.tried_at = time.time()
        self._range = SeedRange(first=first, commit=context.commit)
        self._seeds.ranges = [*self._seeds.ranges, self._range][-HISTORY_MAX:]
        repeated = [str(failure.seed) for failure in self._seeds.failures if failure.seed is not None]
        variables = {"PYTHONPATH": os.pathsep.join([str(SIMULATION_FOLDER.absolute()), str(SUPPORT)]), "PYTHONHASHSEED": "0"}
        super().__init__(context, name, ["-m", "exploration.seed_player", name, str(turn_s), str(first), *repeated], variables)
        print(f"--{name}: seeds from {first}", flush=True)

    def _on_event(self, event: Event) -> None:
        seed = int(event.subject)
        self._seeds.took_s += self._lap_s()
        if seed == self._range.first + self._range.count:
            self._range.count += 1
            self._seeds.count += 1
        if event.kind == "failed":
            add_regression(REGRESSIONS, self.name, seed, event.detail)
            self._fail(seed)
        else:
            self._forget(seed)

    def _forget(self, seed: int | None) -> None:
        """Forget the failure of this seed, and a failure to load the simulation."""
        self._seeds.failures = [failure for failure in self._seeds.failures if failure.seed not in (seed, None)]

    def _fail(self, seed: int | None) -> None:
        self._forget(seed)
        self._seeds.failures.append(self._attempt(seed))
        self._context.failed_simulations.add(self.name)
        self._keeps_log = True
        print(f"FAILED --{self.name}" + ("" if seed is None else f", seed {seed}"), flush=True)

    def _on_exit(self, code: int) -> None:
        if self._running is not None:
            self._on_event(Event("failed", self._running, "the process crashed or hung"))
        elif code:
            self._fail(None)
