"""A pytest plugin that reports the selected tests and their outcomes as events."""

import pytest

from exploration.events import Event, EventWriter


class Reporter:
    def __init__(self) -> None:
        self._events = EventWriter()
        self._outcome = "passed"

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Mark the campaigns. They are explored even if CI runs them, because there they always have the same seed."""
        if item.path.name.endswith("_under_kills.py"):
            item.add_marker("campaign")

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if session.config.option.collectonly:
            for item in session.items:
                self._events.write(Event("listed", item.nodeid, "property" if item.get_closest_marker("hypothesis") else ""))

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._outcome = "passed"
        self._events.write(Event("started", nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed and self._outcome != "failed":
            self._outcome = report.outcome

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._events.write(Event(self._outcome, nodeid))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "campaign: its faults follow from TEST_SEED")
    config.pluginmanager.register(Reporter())
