"""Uses tiny index segments, so that twenty messages reach the states that take millions in production."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from trilogue.actors.index import bundles, disk_writer
from trilogue.actors.index.entries import ENTRY_BYTES


@pytest.fixture(autouse=True, scope="module")
def small_segments() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "SLICE_ROWS": 2,
            "MERGE_ROWS": 4,
            "PART_ENTRIES": 2,
            "BUNDLED_BYTES_MAX": 2 * ENTRY_BYTES,
            "BUNDLE_SESSIONS_MAX": 2,
            "SLICE_BUNDLES": 2,
        }.items():
            patch.setattr(disk_writer, name, value)
            patch.setattr(bundles, name, value, raising=False)
        yield
