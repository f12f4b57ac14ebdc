"""The rules by which `make explore` chooses what to run, and its record."""

from random import Random

import pytest

from exploration import planning
from exploration.record import Failure, LongTest, Record, Refused, Seeds, load, save
from exploration.regressions import add_regression, read_regressions
from exploration.report import report


def record_of(*test_ids):
    return Record(tests={name: LongTest() for name in test_ids})


def run(record, budget_s, took_s, outcomes=None, now=1.0, seed=7):
    """Follow the rules for one run with one lane, and return the tests that ended."""
    ended, left_s = [], budget_s
    while True:
        planning.advance_round(record, budget_s, ended)
        turn = planning.next_file(record, left_s, ended, seed)
        if turn is None:
            return ended
        for name in turn.tests:
            if took_s[name] > left_s:
                planning.note_cut_off(record.tests[name], left_s)
                return ended
            left_s -= took_s[name]
            ended.append(name)
            attempt = Failure(seed=turn.repeated_seed or seed, commit="c", log="out.log")
            planning.note_result(record, name, (outcomes or {}).get(name, "passed"), took_s[name], now, attempt)


def test_whole_files_run_with_the_least_recently_passed_first():
    record = record_of("a::1", "b::1", "b::2", "c::1", "d::1")
    for name, passed_at in {"a::1": 30, "b::1": 40, "b::2": 10, "c::1": 20}.items():
        record.tests[name].passed_at = passed_at
    assert run(record, 100, dict.fromkeys(record.tests, 1)) == ["d::1", "b::1", "b::2", "c::1", "a::1"]


def test_fresh_records_begin_with_different_files_and_simulations():
    record = Record(tests=record_of("a::1", "b::1").tests, simulations={"x": Seeds(), "y": Seeds()})
    assert {planning.next_file(record, 1, (), seed).file for seed in range(20)} == {"a", "b"}
    assert {planning.next_simulation(record, (), Random(seed)) for seed in range(20)} == {"x", "y"}


def test_a_file_that_is_longer_than_the_budget_continues_and_starves_nothing():
    took_s = {**{f"long::{number}": 4 for number in range(6)}, "short::1": 4}
    record = record_of(*took_s)
    ended = [name for now in range(1, 5) for name in run(record, 10, took_s, now=now)]
    assert sorted(ended[: len(took_s)]) == sorted(took_s)


def test_a_test_that_is_longer_than_the_budget_waits_for_a_larger_one():
    took_s = {"a::huge": 1_000, "a::small": 1, "b::1": 1}
    record = record_of(*took_s)
    runs = [run(record, 100, took_s, now=now) for now in range(1, 6)]
    assert [sorted(ended) for ended in runs[-2:]] == [["a::small", "b::1"]] * 2
    assert "Not run yet:\n  a: 1 of 2; one needs at least 2.0 minutes" in report(record, None)
    assert "a::huge" in run(record, 2_000, took_s)


@pytest.mark.parametrize("outcome", ["failed", "skipped"])
def test_a_file_that_never_passes_is_first_in_each_round_but_starves_nothing(outcome):
    took_s = {"bad::1": 10, "b::1": 10, "c::1": 10}
    record = record_of(*took_s)
    ended = [name for now in range(1, 7) for name in run(record, 10, took_s, {"bad::1": outcome}, now)]
    assert sorted(ended[:3]) == sorted(ended[3:]) == sorted(took_s)
    assert ended[3] == "bad::1"
    assert "Tests: 2 of 3 passed. The 3 recorded durations total 0.5 minutes." in report(record, None)


def test_a_large_budget_runs_every_test_once_also_in_the_middle_of_a_round():
    took_s = {"a::1": 10, "b::1": 10, "c::1": 10}
    record = record_of(*took_s)
    run(record, 10, took_s)
    assert sorted(run(record, 1_000, took_s)) == sorted(took_s)


def test_a_failed_test_keeps_its_seed_and_its_failure_until_it_passes():
    took_s = {"a::1": 1, "a::2": 1}
    record = record_of(*took_s)
    run(record, 10, took_s, {"a::1": "failed"}, seed=5)
    run(record, 10, took_s, {"a::1": "skipped"}, seed=6)
    assert record.has_failures()
    run(record, 10, took_s, seed=7)
    assert [test.seed for test in record.tests.values()] == [5, 7]
    assert not record.has_failures()


def test_the_least_recently_tried_simulation_is_next():
    record = Record(simulations={"x": Seeds(tried_at=3), "y": Seeds(tried_at=1), "z": Seeds(tried_at=2)})
    assert [planning.next_simulation(record, busy, Random(0)) for busy in ("", "y", "xyz")] == ["y", "z", None]


@pytest.mark.parametrize("budget_s", [1, 60, 1_200, 36_000])
def test_simulations_and_tests_both_get_their_part_of_any_budget(budget_s):
    opening_s, tests_s, closing_s = planning.phases_of(budget_s)
    assert 0 < opening_s < tests_s <= closing_s < budget_s
    assert opening_s + closing_s - tests_s > budget_s / 5
    assert tests_s - opening_s > budget_s / 2


def test_only_files_that_start_no_system_run_beside_another():
    files = ("tests/unit/test_a.py", "tests/fault/test_a.py", "tests/new_level/test_a.py")
    assert [planning.runs_alone(file) for file in files] == [False, True, True]


@pytest.mark.parametrize("minutes", ["", "0", "-1", "nan", "inf", "20m"])
def test_a_bad_budget_is_refused(minutes):
    with pytest.raises(ValueError, match=f"positive number of minutes, .* not '{minutes}'"):
        planning.budget_s_of(minutes)


@pytest.mark.parametrize("content", [b"", b'{"round": 1, "te', b"\xff", b"[]", b'{"tests": {"a::1": {"took_s": "long"}}}'])
def test_a_corrupt_record_is_refused(tmp_path, content):
    (tmp_path / "record.json").write_bytes(content)
    with pytest.raises(Refused, match=r"record\.json is corrupt .* delete it"):
        load(tmp_path / "record.json", [])


def test_the_record_follows_the_table_of_simulations(tmp_path):
    save(tmp_path / "record.json", Record(simulations={"kept": Seeds(count=3), "removed": Seeds(count=4)}))
    assert load(tmp_path / "record.json", ["kept", "new"]).simulations == {"kept": Seeds(count=3), "new": Seeds()}


def test_a_regression_seed_is_added_once_and_without_local_paths(tmp_path):
    table = tmp_path / "regressions.txt"
    table.write_text("# A comment.\n\nreal 1  # lost\n")
    for _ in range(2):
        add_regression(table, "moves", 2, "crash: in /home/ann/a.py\nline 3")
    assert read_regressions(table) == [("real", 1), ("moves", 2)]
    assert table.read_text().endswith("moves 2  # crash\n")
