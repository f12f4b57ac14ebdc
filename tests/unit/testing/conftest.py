"""A `TestSystem` brings its own clock, and its threads wait for each other in real time."""

from __future__ import annotations

import pytest

from deployed import Shop
from trilogue.testing import TestSystem


@pytest.fixture
def clock() -> None:
    """Replace the virtual clock of the other unit tests."""


@pytest.fixture
def system():
    with TestSystem(partitions=2) as system:
        yield system


@pytest.fixture
def shop(system, monkeypatch):
    return Shop(system, monkeypatch)
