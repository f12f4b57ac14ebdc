"""Uses tiny index segments, so that twenty messages reach the states that take millions in production."""

from collections.abc import Iterator

import pytest

from trilogue.actors.index import bulk, bundles, disk_writer, key_columns, old_keys, recent_keys, recent_sessions


@pytest.fixture(autouse=True, scope="module")
def small_segments() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for module, name, value in (
            (bulk, "SLICE_ENTRIES", 5),
            (bundles, "BUNDLE_BYTES_MAX", 350),
            (bundles, "SLICE_BUNDLES", 2),
            (disk_writer, "BUNDLED_ENTRIES_MAX", 2),
            (disk_writer, "MERGE_ROWS", 4),
            (disk_writer, "PART_ENTRIES", 2),
            (disk_writer, "SLICE_ROWS", 2),
            (disk_writer, "SORTED_AT_ONCE", 8),
            (key_columns, "SLICE_KEYS", 7),
            (old_keys, "TAKEN_ROWS", 3),
            (recent_keys, "BULK_LINKS_MIN", 10),
            (recent_sessions, "FIRST_ENTRIES", 2),
            (recent_sessions, "KEPT_ENTRIES_MIN", 3),
        ):
            patch.setattr(module, name, value)
        yield
