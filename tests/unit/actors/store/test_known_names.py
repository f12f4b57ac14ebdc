"""A store lists every session for which it has any state, so that a SessionActor can recognize new ones."""

from pathlib import Path

import pytest

from trilogue.actors.index.search import list_names
from trilogue.actors.protocol.format.records import REVISED, RUN, SKIP, TRIM, Properties
from trilogue.wire import Among
from trimmed_store import ANN, Store


@pytest.mark.guarantee("G3")
@pytest.mark.parametrize("count", [1, 3, 100])
def test_sessions_without_messages_are_listed_from_memory_and_from_disk(tmp_path: Path, count: int) -> None:
    store, created = Store(tmp_path), Properties("text/plain", revision=1)
    for number, place in enumerate(("disk-1", "disk-2", "memory"), 1):
        store.append(
            (RUN, f"trimmed in {place}", ANN, 1, 1, 5, [5], [b"x"]), (TRIM, f"trimmed in {place}", 2, 5),
            (SKIP, f"skipped in {place}", ANN, 1, 5), (REVISED, f"empty in {place}", created, 5),
            (RUN, "$trilogue/everywhere", ANN, number, number, 5, [5], [b"x"]), (REVISED, "$trilogue/everywhere", created, 5),
        )  # fmt: skip
        store.append()  # The next frame marks the previous one as committed.
        store.catch_up()
        if place != "memory":
            store.write_index()
    found, start = [], ""
    while start is not None:
        names, _, start = list_names(store.indexes.of(0), Among.KNOWN, None, start, count, bool)
        assert 0 < len(names) <= count
        found += names
    expected = [f"{what} in {place}" for what in ("empty", "skipped", "trimmed") for place in ("disk-1", "disk-2", "memory")]
    assert found == ["$trilogue/everywhere", *expected]
    store.close()
