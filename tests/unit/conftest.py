"""Unit tests never wait in real time: every event loop has a virtual clock, and `time.sleep` fails."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from virtual_time import Clock, virtual_time


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """The clock of this test's event loops."""
    with virtual_time(monkeypatch) as clock:
        yield clock
