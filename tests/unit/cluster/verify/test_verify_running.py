"""`trilogue verify` on a system that keeps running while it is read."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.protocol.format.records import FLOOR, TRIM
from trilogue.cluster.verify import running_system as verify
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trimmed_store import LOG_ID, SMALL, Store, filled

PAGE_FRAMES = 10


class Connected:
    """A fake connection to a store. `meanwhile` is called after the first page is read."""

    def __init__(self, store: Store, meanwhile: Callable[[], Any]) -> None:
        self._store, self._meanwhile = store, [meanwhile]
        self.behind: list[int] = []

    async def request(self, request: Any) -> Any:
        if isinstance(request, wire.Inspect):
            return wire.StoreView(1, self._store.places.last_index)
        first, last = request.first, request.last
        self.behind += range(max(first, 201), min(last, first + PAGE_FRAMES - 1) + 1)
        frames = [self._store.frame(index) for index in range(first, min(last, first + PAGE_FRAMES - 1) + 1)]
        while self._meanwhile:
            self._meanwhile.pop()()
        return frames


class Quiet:
    def advance(self, part: str, done: int, total: int) -> None:
        pass


def problems(tmp_path: Path, meanwhile: Callable[[Store], Any]) -> tuple[list[str], list[int]]:
    """Verify two copies while `meanwhile` changes one. Return the problem kinds, and the frames read beyond the end."""
    stores = {f"store-{k}": filled(tmp_path / f"store-{k}") for k in (1, 2)}
    first = stores["store-1"]
    connections = {name: Connected(store, lambda s=store: s is first and meanwhile(s)) for name, store in stores.items()}
    findings = Findings()
    firsts = dict.fromkeys(stores, 1)
    checker = PartitionChecker(0, 1, firsts, LOG_ID, SMALL.frame_bytes_max, findings)
    fakes: Any = connections
    asyncio.run(verify._read_partition(checker, firsts, fakes, 200, Quiet()))
    for store in stores.values():
        store.journal.close()
    return [problem.kind for problem in findings.problems], [index for one in connections.values() for index in one.behind]


@pytest.mark.parametrize("record", [(FLOOR, 150, 9), (TRIM, "s", 301, 9)])
@pytest.mark.guarantee("G8")
def test_messages_trimmed_during_verify_are_not_reported_as_missing(tmp_path: Path, record: Any) -> None:
    def trim(store: Store) -> None:
        store.append()
        store.append(record)
        store.thin()

    assert problems(tmp_path, trim)[0] == []


def test_verify_does_not_read_newly_appended_frames_if_nothing_was_deleted(tmp_path: Path) -> None:
    assert problems(tmp_path, lambda store: [store.append() for _ in range(20)]) == ([], [])
