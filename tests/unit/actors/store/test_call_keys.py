"""A store drops the old keys of finished calls, and keeps those of unfinished ones."""

import msgpack
import pytest

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.fold_search import FoldSearch
from trilogue.actors.protocol.format.handler_sessions import CLASS_NAMES, COMMITS
from trilogue.actors.protocol.format.records import KEYED, RUN, TRIM
from trilogue.actors.store.reader import StoreReader
from trilogue.commits.commit import HandlerCommit
from trilogue.commits.commit_codec import pack_commit
from trimmed_store import ANN, FOR_EVER, SMALL, Store

DAY_US = SMALL.key_honoured_ms * 1000
ACTOR = "Kiln/a"
CALLS = 50
FINISHED = 20


def message(session, seq, at_us, body):
    return RUN, session, ANN, seq, seq, at_us, [0], [body]


@pytest.fixture
def store(tmp_path):
    """A store with an actor whose calls are three days old, and trimmed."""
    store = Store(tmp_path)
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    store.append(message(f"{CLASS_NAMES}~0", 1, 1, msgpack.packb(["Kiln"])))
    for seq in range(1, CALLS + 1):
        store.append((KEYED, ACTOR, ANN, seq, seq, 1, [0], [bytes(4000)], [str(seq)]))
    store.append(message(f"{COMMITS}kilns/{ACTOR}~0", 1, 2, msgpack.packb([FINISHED])))
    store.append((TRIM, ACTOR, CALLS + 1, 3 * DAY_US))
    store.append(message("other", 1, 3 * DAY_US, b""))
    store.catch_up()
    yield store
    reader.close()
    store.close()


def check_keys(store):
    asked = [str(seq) for seq in range(1, CALLS + 1)]
    _, _, [[_, _, _, keys, *_]], _ = store.indexes.of(0).states([(ACTOR, [], asked)], 10, 1 << 20)
    assert sorted(map(int, keys)) == [*range(FINISHED + 1, CALLS + 1)]


def test_an_index_merge_keeps_the_keys_of_unfinished_calls(store):
    for seq in range(2, SMALL.index_merge_segments_max + 2):
        store.append(message("other", seq, 3 * DAY_US, b""))
        store.catch_up()
        store.write_index()
    store.indexes.tidy(FOR_EVER, rest=False)
    check_keys(store)


def test_an_index_merge_keeps_an_expired_key_for_as_long_as_its_call(store):
    store.append((KEYED, "Kiln/b", ANN, 1, 1, 3 * DAY_US, [0, 0], [b"", b""], ["trimmed", "kept"]))
    store.append(message(f"{COMMITS}kilns/Kiln/b~0", 1, 3 * DAY_US, msgpack.packb([2])))
    store.append((TRIM, "Kiln/b", 2, 9 * DAY_US))
    for seq in range(2, SMALL.index_merge_segments_max + 2):
        store.append(message("other", seq, 9 * DAY_US, b""))
        store.catch_up()
        store.write_index()
    store.indexes.tidy(FOR_EVER, rest=False)
    _, _, [[_, _, _, keys, *_]], _ = store.indexes.of(0).states([("Kiln/b", [], ["trimmed", "kept"])], 10, 1 << 20)
    assert "kept" in keys


def test_compaction_keeps_the_keys_of_unfinished_calls(store):
    store.thin()
    store.indexes.discard("to see what the journal has")
    store.catch_up()
    check_keys(store)


def test_a_fold_ends_before_an_unfinished_call(store):
    store.write_index()
    index = store.indexes.of(0)
    keys = CallKeys(index, store.read)
    search = FoldSearch(
        index, store.read, lambda: index.upto, lambda name: keys.released_upto(name, 2 * DAY_US), lambda _: True, lambda: True
    )
    [fold], _ = search.page("")
    assert fold.before == FINISHED


def test_the_keys_of_late_calls_are_kept_after_their_commits_are_trimmed(store):
    commits = f"{COMMITS}kilns/{ACTOR}~0"
    commit = HandlerCommit(CALLS, late=[(FINISHED + 1, CALLS, 5 * DAY_US // 2)])
    store.append(message(commits, 2, 3 * DAY_US, pack_commit(commit)))
    store.append((TRIM, commits, 2, 3 * DAY_US))
    store.catch_up()
    keys = CallKeys(store.indexes.of(0), store.read)
    assert [keys.released_upto(ACTOR, days * DAY_US) for days in (2, 4)] == [FINISHED, CALLS]
