"""Which seed a test gets, and how its failure is repeated."""

import pytest

from seeds import seed, with_seed


@pytest.mark.parametrize(("variable", "expected"), [("", 7), ("0", 0), ("99", 99)])
def test_the_environment_overrides_the_default(monkeypatch, variable, expected):
    monkeypatch.setenv("TEST_SEED", variable)
    assert seed(default=7) == expected


@pytest.mark.parametrize("expected", [99, with_seed(1234, 1234)])
def test_a_case_with_its_own_seed_keeps_it(monkeypatch, expected):
    monkeypatch.setenv("TEST_SEED", "99")
    assert seed() == expected


@pytest.mark.parametrize("group", ["", "@fault/test_a"])
def test_the_printed_command_names_the_seed_and_the_test(monkeypatch, capsys, group):
    monkeypatch.setenv("TEST_SEED", "5")
    monkeypatch.setenv("PYTEST_CURRENT_TEST", f"tests/fault/test_a.py::test_b[c d]{group} (call)")
    seed()
    assert capsys.readouterr().out.endswith(" TEST_SEED=5 .venv/bin/pytest 'tests/fault/test_a.py::test_b[c d]'\n")
