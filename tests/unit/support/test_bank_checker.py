"""The bank's checker accepts a correct history, and rejects each kind of wrong one."""

import ast
import sys
from pathlib import Path

import pytest

from bank import checker

CALLS = {  # id: (account, method, arguments, began, ended, outcome)
    "d1": ("ann", "deposit", {"amount": 10}, 0, 1, [1, 110, False]),
    "d2": ("ann", "deposit", {"amount": 10}, 2, 5, [2, 120, False]),
    "t": ("ann", "transfer", {"amount": 50, "to": "bob"}, 3, 4, [3, 70, False]),
    "w": ("ann", "withdraw", {"amount": 71}, 6, 7, [3, 70, True]),
    "s": ("ann", "statement", {}, 8, 9, [3, 70, False]),
}
ACCOUNTS = {"ann": (70, ["d1", "d2", "t"]), "bob": (150, ["t+"])}


def kinds(accounts=None, outcomes=None, more=()) -> set[str]:
    """Return the kinds of anomalies in the correct history, with these accounts and outcomes replaced and `more` records."""
    records = [*more]
    for id, (account, method, arguments, began, ended, outcome) in CALLS.items():
        records.append({"id": id, "account": account, "method": method, "arguments": arguments, "began": began})
        records.append({"id": id, "ended": ended, "outcome": (outcomes or {}).get(id, outcome)})
    return {anomaly.partition(":")[0] for anomaly in checker.anomalies_of(records, ACCOUNTS | (accounts or {}))}


def test_a_correct_history_with_concurrent_and_repeated_calls_is_accepted() -> None:
    assert kinds(more=[{"id": "d1", "ended": 20, "outcome": [1, 110, False]}]) == set()


@pytest.mark.parametrize(
    ("wrong", "expected"),
    [
        pytest.param({"accounts": {"ann": (80, ["d1", "d2", "t", "d1"])}}, {"duplicated", "money"}, id="duplicated call"),
        pytest.param({"accounts": {"bob": (200, ["t+", "t+"])}}, {"duplicated", "money"}, id="duplicated credit"),
        pytest.param({"accounts": {"ann": (60, ["d1", "t"])}}, {"lost", "money", "result"}, id="lost call"),
        pytest.param({"accounts": {"bob": (100, [])}}, {"lost", "money"}, id="lost credit"),
        pytest.param({"accounts": {"ann": (70, ["d2", "d1", "t"])}}, {"result"}, id="reordered after the results"),
        pytest.param(
            {"accounts": {"ann": (70, ["d2", "d1", "t"])}, "outcomes": {"d2": [1, 110, False], "d1": [2, 120, False]}},
            {"order"}, id="reordered against real time",
        ),
        pytest.param({"outcomes": {"s": [2, 120, False]}}, {"order"}, id="stale read"),
        pytest.param({"outcomes": {"d2": [2, 121, False]}}, {"result"}, id="wrong result"),
        pytest.param({"outcomes": {"w": [2, 120, True]}}, {"result", "order"}, id="needless refusal"),
        pytest.param({"accounts": {"bob": (150, ["t+", "w"])}}, {"phantom"}, id="refused call with an effect"),
        pytest.param({"accounts": {"ann": (71, ["d1", "d2", "t"]), "bob": (149, ["t+"])}}, {"balance"}, id="moved money"),
        pytest.param({"more": [{"id": "d1", "ended": 20, "outcome": [4, 80, False]}]}, {"changed"}, id="changed result"),
        pytest.param({"more": [{"id": "x", "arguments": {}, "began": 20}]}, {"unfinished"}, id="no result"),
    ],
)  # fmt: skip
def test_a_wrong_history_is_rejected(wrong, expected) -> None:
    assert kinds(**wrong) == expected


def test_a_line_that_a_kill_has_cut_short_is_ignored(tmp_path: Path) -> None:
    (log := tmp_path / "log").write_text('\n{"id": "a"}\n{"id": "b", "arguments": {}\n{"id": "c"}')
    assert checker.records_in(log) == [{"id": "a"}, {"id": "c"}]


def test_the_checker_imports_only_the_standard_library() -> None:
    nodes = [*ast.walk(ast.parse(Path(checker.__file__).read_text()))]
    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [name.name for node in nodes if isinstance(node, ast.Import) for name in node.names]
    assert {module.partition(".")[0] for module in modules} <= sys.stdlib_module_names
