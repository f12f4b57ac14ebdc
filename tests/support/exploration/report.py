"""The report on a record: what has not run yet, the recorded durations, and what failed."""

import shlex
from collections.abc import Callable, Iterator

from exploration import planning
from exploration.jobs import REGRESSIONS, pytest_options, pytest_variables
from exploration.record import Failure, LongTest, Record

ReplayCommand = Callable[[str, int], str]


def report(record: Record, replay_command: ReplayCommand) -> str:
    tests = record.tests.values()
    never_played = [f"--{name}" for name, seeds in record.simulations.items() if not seeds.count]
    sections = {
        "Simulations without a new seed yet": [" ".join(never_played)] if never_played else [],
        "Not run yet": _by_file(record, lambda test: test.outcome == "not run"),
        f"Not yet run again in round {record.round}": _by_file(record, lambda test: 0 < test.round < record.round),
        "Skipped, and so not passed": _by_file(record, lambda test: test.outcome == "skipped"),
    }
    lines = [line for title, entries in sections.items() for line in _section(title, entries)]
    if not record.tests:
        lines += ["", "No long test has run yet: they have not been listed."]
    passed = sum(test.outcome == "passed" for test in tests)
    measured = sum(test.outcome != "not run" for test in tests)
    tests_s = sum(test.took_s for test in tests)
    seeds = sum(one.count for one in record.simulations.values())
    seeds_s = sum(one.took_s for one in record.simulations.values())
    lines += [
        "",
        f"Tests: {passed} of {len(tests)} passed. The {measured} recorded durations total {tests_s / 60:.1f} minutes.",
        f"Simulations: {seeds} new seeds in {seeds_s / 60:.1f} minutes.",
    ]
    return "\n".join(lines + (_section("FAILED", [*_failures(record, replay_command)]) or ["Nothing has failed."]))


def _section(title: str, entries: list[str]) -> list[str]:
    return ["", f"{title}:", *(f"  {entry}" for entry in entries)] if entries else []


def _by_file(record: Record, is_listed: Callable[[LongTest], bool]) -> list[str]:
    lines = []
    for file, tests in planning.files_of(record).items():
        if listed := [test for test in tests.values() if is_listed(test)]:
            needs_s = max(test.needs_s for test in listed)
            budget = f"; one needs at least {needs_s / 60:.1f} minutes" if needs_s >= 60 else ""
            lines.append(f"{file}: {len(listed)} of {len(tests)}{budget}")
    return lines


def _failures(record: Record, replay_command: ReplayCommand) -> Iterator[str]:
    if record.collection_failure:
        yield from _failure("the listing of the tests", record.collection_failure, ".venv/bin/pytest --collect-only -qq tests")
    for name, seeds in record.simulations.items():
        for failure in seeds.failures:
            yield from _failure(f"the simulation --{name}", failure, replay_command(name, failure.seed or 0))
            if failure.seed is not None:
                yield f"  fixed case: `{name} {failure.seed}` is in {REGRESSIONS}; commit it with the fix"
    for test_id, test in record.tests.items():
        if test.failure:
            yield from _failure(test_id, test.failure, _pytest_command(test_id, test))
            yield from _fixed_case(test_id, test)


def _failure(what: str, failure: Failure, command: str) -> list[str]:
    return [f"{what}, at {failure.commit}", f"  output: {failure.log}", f"  repeat: {command}"]


def _pytest_command(test_id: str, test: LongTest) -> str:
    variables = [f"{name}={value}" for name, value in pytest_variables(test_id, test.failure.seed).items()]
    return shlex.join([*variables, ".venv/bin/pytest", *pytest_options(test.failure.seed, test.is_property), test_id])


def _fixed_case(test_id: str, test: LongTest) -> list[str]:
    if test.is_property:
        return ["  fixed case: add the falsifying example in the output to the test, as @example(...)"]
    case = test_id.partition("[")[2].removesuffix("]")
    marker = f"case({case!r}, marks=pytest.mark.fixed)" if case else "fixed"
    return [
        f"  fixed case: mark the test with @pytest.mark.{marker}",
        f"    If the output names a seed, add with_seed({test.failure.seed}, ...) to the test's cases, and mark that case.",
    ]
