"""Beyond its bound on tracebacks, a worker's log still names the failed calls."""

import contextlib
from dataclasses import dataclass

import pytest

from trilogue import App
from trilogue.durable.workers.failures import failure_log

pytestmark = pytest.mark.real_clock

app = App("logged")


@app.actor
@dataclass
class Order:
    def ship(self) -> None:
        raise KeyError("trackng")


def test_further_failures_get_one_short_line_each_up_to_a_second_bound(system, caplog, monkeypatch):
    monkeypatch.setattr(failure_log, "BRIEF_LINES_PER_MINUTE_MAX", 3)
    system.start(app)
    for number in range(25):
        with contextlib.suppress(KeyError):
            system.client.actor(Order, number).ship()
    lines = [line for line in caplog.messages if "has failed at" in line]
    assert all("Traceback" in line and "trilogue calls --status failed" in line for line in lines[:20])
    assert lines[20:] == [
        "@logged/Order/20 has failed at message 1 with KeyError",
        "@logged/Order/21 has failed at message 1 with KeyError",
        "@logged/Order/22 has failed at message 1 with KeyError (similar events are suppressed for a minute)",
    ]
