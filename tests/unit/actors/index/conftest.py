"""Uses tiny index segments, so that twenty messages reach the states that take millions in production."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from trilogue.actors.index import disk_index


@pytest.fixture(autouse=True, scope="module")
def small_segments() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "SLICE_ROWS": 2,
            "MERGE_ROWS": 4,
            "PART_ENTRIES": 2,
        }.items():
            patch.setattr(disk_index, name, value)
        yield
