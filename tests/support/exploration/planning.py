"""The rules that decide what runs next. They read no clock and start nothing.

A test has one turn in each round, so no failing or skipped file starves the others. A file that the end of the budget cuts off
continues with its remaining tests in the next run. A test does not start if it is known to need more time than is left.
"""

import math
from collections.abc import Collection
from random import Random
from typing import NamedTuple

from exploration.record import Failure, LongTest, Outcome, Record

LANES = 2
LEVELS_WITHOUT_A_SYSTEM = ("tests/tidy/", "tests/unit/", "tests/model/", "tests/simulation/", "tests/fuzz/")
SIMULATIONS_PART = 0.25
OPENING_S_MAX = 300.0
TURN_S_MIN, TURN_S_MAX = 3.0, 60.0
TURNS_PART = 0.5
"""The part of a phase that one turn of each simulation may plan. Starting a process and ending the last seed take the rest."""
CLEAN_UP_S = 30.0
CUT_OFF_FACTOR = 1.2
"""A test that was cut off starts again only with this much more time, so that it is not cut off at the same point."""


class Phases(NamedTuple):
    """When each phase ends, in seconds after the start. The simulations run before and after the tests."""

    opening_s: float
    tests_s: float
    closing_s: float


class FileTurn(NamedTuple):
    """Tests of one file that run in one process. Failed tests have `repeated_seed`, so that a new seed hides no failure."""

    file: str
    tests: list[str]
    repeated_seed: int | None


def budget_s_of(minutes: str) -> float:
    try:
        budget_s = 60 * float(minutes)
    except ValueError:
        budget_s = math.nan
    if not 0 < budget_s < math.inf:
        raise ValueError(f"the budget must be a positive number of minutes, such as 20 or 0.5, not {minutes!r}")
    return budget_s


def phases_of(budget_s: float) -> Phases:
    """Divide the budget. The opening is short, so that a long run that is interrupted early has also run tests."""
    working_s = budget_s - min(CLEAN_UP_S, budget_s / 10)
    simulations_s = SIMULATIONS_PART * working_s
    opening_s = min(simulations_s, OPENING_S_MAX)
    return Phases(opening_s, working_s - (simulations_s - opening_s), working_s)


def simulation_turn_s(phase_s: float, simulations: int) -> float:
    """Return how long a simulation starts new seeds, so that each gets a turn in the phase."""
    return min(max(TURNS_PART * phase_s * LANES / max(1, simulations), TURN_S_MIN), TURN_S_MAX)


def next_simulation(record: Record, excluded: Collection[str], rng: Random) -> str | None:
    """Return the least recently tried simulation. Ties are drawn, so that fresh clones begin with different ones."""
    names = [name for name in record.simulations if name not in excluded]
    return min(names, key=lambda name: (record.simulations[name].tried_at, rng.random()), default=None)


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def files_of(record: Record) -> dict[str, dict[str, LongTest]]:
    files: dict[str, dict[str, LongTest]] = {}
    for test_id, test in record.tests.items():
        files.setdefault(file_of(test_id), {})[test_id] = test
    return files


def runs_alone(file: str) -> bool:
    """A real system under faults needs both cores, and Ray's processes time out beside other work."""
    return not file.startswith(LEVELS_WITHOUT_A_SYSTEM)


def passed_at(tests: Collection[LongTest]) -> float:
    """Return when a file last passed, or 0. A file whose tests were all skipped has not passed."""
    return min((test.passed_at for test in tests if test.outcome != "skipped"), default=0.0)


def advance_round(record: Record, available_s: float, had_turns: Collection[str]) -> None:
    """Begin the next round if this one has no test left that fits `available_s`, and this run can start another test."""
    fitting = {name: test for name, test in record.tests.items() if test.needs_s <= available_s}
    if all(test.round == record.round for test in fitting.values()) and any(name not in had_turns for name in fitting):
        record.round += 1


def next_file(record: Record, left_s: float, excluded: Collection[str], seed: int) -> FileTurn | None:
    """Return the due tests of the least recently passed file, as far as they fit. `excluded` has test ids.

    Among equals, a file that was begun comes first. Then `seed` decides, so that fresh clones begin with different files.
    """
    turns = []
    for file, tests in files_of(record).items():
        due = {name: test for name, test in tests.items() if test.round < record.round and name not in excluded}
        if turn := _fitting_turn(file, due, left_s):
            is_new = len(due) == len(tests)
            turns.append(((passed_at(tests.values()), is_new, Random(f"{seed} {file}").random()), turn))
    return min(turns)[1] if turns else None


def _fitting_turn(file: str, due: dict[str, LongTest], left_s: float) -> FileTurn | None:
    turn = None
    for name, test in due.items():
        seed = test.failure.seed if test.failure else None
        if test.needs_s <= left_s and (turn is None or seed == turn.repeated_seed):
            turn = turn or FileTurn(file, [], seed)
            turn.tests.append(name)
            left_s -= test.needs_s
    return turn


def note_result(record: Record, test_id: str, outcome: Outcome, took_s: float, now: float, attempt: Failure) -> None:
    """End the test's turn. `attempt` is kept if it failed."""
    test = record.tests[test_id]
    test.outcome = outcome
    test.round = record.round
    test.seed = attempt.seed
    test.commit = attempt.commit
    test.took_s = took_s
    if outcome == "passed":
        test.passed_at = now
        test.needs_s = took_s
        test.failure = None
    if outcome == "failed":
        test.failure = attempt


def note_cut_off(test: LongTest, ran_s: float) -> None:
    test.needs_s = max(test.needs_s, CUT_OFF_FACTOR * ran_s)
