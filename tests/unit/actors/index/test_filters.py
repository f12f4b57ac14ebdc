"""Bloom filters save queries and never hide a session. A session mistaken for new would have its seqs assigned twice."""

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from indexed_log import FOR_EVER, SENDERS, TINY, Log
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.limits import tuned
from trilogue.wire import SessionStateQuery

NAMES = [f"s-{k}" for k in range(12)]


class Store:
    """The indexes of two partitions, and their expected contents."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.logs, self.heads = [Log([]), Log([])], [Counter[str](), Counter[str]()]
        self._directory, self._limits = directory, tuned(TINY, index_filters_bytes_max=bytes_max)
        self.open()

    def open(self) -> None:
        self.keeper = IndexManager(self._directory, "mark", lambda p, index: self.logs[p].crc_at(0, index), self._limits)

    def write(self, partition: int, names: list[str]) -> None:
        """Append one message to each of these sessions, and flush the index to disk."""
        log, heads = self.logs[partition], self.heads[partition]
        heads.update(names)
        log.append([Run(RUN, name, SENDERS[0], heads[name], heads[name], 5, [7], [b""]) for name in names])
        self.keeper.advance(partition, len(log.frames), log.frame, FOR_EVER)
        self.keeper.tidy(FOR_EVER, rest=True)

    def told(self, partition: int, names: list[str]) -> list[int]:
        states = self.keeper.of(partition).states([SessionStateQuery(name, [], []) for name in names], 64, 1 << 30)[2]
        return [state[0] for state in states]


@pytest.mark.parametrize("bytes_max", [0, 50, 1 << 20])
@pytest.mark.guarantee("G3")
def test_sessions_are_still_found_after_index_merges_restarts_and_without_room_for_filters(
    tmp_path: Path, bytes_max: int
) -> None:
    dice, store = Random(bytes_max), Store(tmp_path, bytes_max)
    for _ in range(80):
        if dice.random() < 0.1:
            store.keeper.close()
            store.open()
        store.write(dice.randrange(2), dice.sample(NAMES, 2))
        assert [store.told(p, NAMES) for p in (0, 1)] == [[heads[name] for name in NAMES] for heads in store.heads]
    store.keeper.close()


def test_filters_avoid_the_database_query_for_most_unknown_sessions(tmp_path: Path) -> None:
    store, queries = Store(tmp_path, 1 << 20), list[str]()
    there = [[f"{part}-{k}" for k in range(400)] for part in range(3)]
    for names in there:
        store.write(0, names)
    store.keeper.close()
    store.open()
    assert [store.told(0, names) for names in there] == [[1] * 400] * 3
    store.keeper.disk_index.database.set_trace_callback(queries.append)
    assert store.told(0, [f"{k % 3}-{k}-new" for k in range(2_000)]) == [0] * 2_000
    assert len(queries) < 100
    store.keeper.close()
