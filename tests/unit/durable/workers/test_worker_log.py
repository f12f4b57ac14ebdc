"""What a worker logs about failed calls."""

import logging
from dataclasses import dataclass

import pytest

from trilogue.cluster import App, read_only

pytestmark = pytest.mark.real_clock

app = App("logged")
TEXT = "\x1b[2J\x9b1A\r\u202e\nWARNING forged"


@app.actor
@dataclass
class Till:
    def refuse(self, text: str) -> None:
        raise ValueError(text)

    def divide(self) -> float:
        return 1 / 0

    @read_only
    def peek(self, text: str) -> None:
        raise ValueError(text)


@pytest.mark.parametrize("method", ["refuse", "peek"])
def test_a_failed_call_is_logged_with_its_traceback_and_its_callers_text_stays_text(system, caplog, method):
    system.start(app)
    with pytest.raises(ValueError, match="forged") as raised:
        getattr(system.client.actor(Till, TEXT), method)(TEXT)
    assert str(raised.value) == TEXT
    [record] = caplog.records
    first, *others = logging.Formatter().format(record).splitlines()
    assert all(line.isprintable() for line in (first, *others))
    assert all(line.startswith("  | ") for line in others)
    assert r"  | ValueError: \x1b[2J\x9b1A\r\u202e" in others


@pytest.mark.parametrize(("method", "short_lines"), [("refuse", 10), ("peek", 0)])  # Only a kept failure can be resumed.
def test_a_flood_of_one_failure_is_cut_short_and_hides_no_other_failure(system, caplog, method, short_lines):
    system.start(app)

    def fail(number):
        with pytest.raises(ValueError, match=str(number)):
            getattr(system.client.actor(Till, number), method)(str(number))

    for number in range(30):
        fail(number)
    with pytest.raises(ZeroDivisionError):
        system.client.actor(Till, "other").divide()
    assert len(caplog.messages) == 21 + short_lines
    assert caplog.messages[19].endswith("(similar events are suppressed for a minute)")
    assert caplog.messages[20:-1] == [
        f"@logged/Till/{20 + offset} has failed at message 1 with ValueError" for offset in range(short_lines)
    ]
    assert "ZeroDivisionError" in caplog.messages[-1]
