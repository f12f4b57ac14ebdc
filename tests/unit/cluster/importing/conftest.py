"""These tests use a `TestSystem`, whose actors run in another thread and therefore need the real clock."""

import pytest


@pytest.fixture
def clock() -> None:
    """Replace the virtual clock of the other unit tests."""
