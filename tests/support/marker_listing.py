"""A pytest plugin that writes the markers of the collected tests to a file, for tests/tidy/test_gate.py."""

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-markers", type=Path, help="the file that gets the listing, as JSON")


def entry_of(item: pytest.Item) -> dict[str, object]:
    markers: dict[str, list[str]] = {}
    for mark in item.iter_markers():
        markers.setdefault(mark.name, []).extend(argument for argument in mark.args if isinstance(argument, str))
    named_cases = [name for mark in item.own_markers if mark.name == "case" for name in mark.args]
    return {"id": item.nodeid.removeprefix("tests/"), "markers": markers, "named_cases": named_cases}


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.getoption("list_markers").write_text(json.dumps([*map(entry_of, session.items)]))
