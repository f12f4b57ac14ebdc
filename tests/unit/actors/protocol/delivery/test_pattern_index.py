"""The index of waiting pattern readers, checked against `fnmatch`."""

import glob
from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.delivery.pattern_index import HITS_KEPT_MAX, IDLE_MS, PatternIndex
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.globs import are_cheap, matcher

pytestmark = [pytest.mark.guarantee("G17"), pytest.mark.quick]
TOKENS = st.sampled_from(["a", "b", "a", "b", "*", "*", "?", "[ab]", "[!a]", "[a]", "[*]", "[[]", "[]]", "[", "]", "[!]"])
FILTER = st.lists(st.lists(TOKENS, min_size=1, max_size=4).map("".join), min_size=1, max_size=3).map(tuple)
NAMES = st.lists(st.text("aaabb*[]", min_size=1, max_size=4), min_size=20, max_size=20)
ROOM = (("room",),)


@given(st.lists(st.lists(FILTER, min_size=1, max_size=3).map(tuple), min_size=10, max_size=10, unique=True), NAMES)
def test_a_commit_wakes_every_reader_whose_filters_match(readers: list[tuple[tuple[str, ...], ...]], names: list[str]) -> None:
    index = PatternIndex[int](0)
    for number, filters in enumerate(readers):
        index.add(filters, number)
    for frame, name in enumerate(names, 1):
        matching = {k for k, filters in enumerate(readers) if all(any(fnmatchcase(name, p) for p in one) for one in filters)}
        assert matching <= {*index.committed(frame, [name], 0)}


@pytest.mark.parametrize(
    ("token", "pattern", "session"),
    [
        (["room-{}"], "*", "room-7"),
        (["*"], "room-{}", "room-7"),
        (["room-{}[*]"], "room-*", "room-7*"),
        (["public-*", "room-{}"], "room-*", "room-7"),
        (["team-{}/*"], "*/news", "team-7/news"),
        (["dm-{}-*", "dm-*-{}"], "*", "dm-x-7"),
        (["*+{}+*"], "*", "a+7+b"),
        (["room-{}-[0-9]?"], "*", "room-7-1x"),
    ],
)
def test_a_commit_wakes_no_bystander_with_an_ordinary_filter(token: list[str], pattern: str, session: str) -> None:
    index = PatternIndex[int](0)
    for k in range(1000):
        index.add((tuple(one.format(k) for one in token), (pattern.format(k),)), k)
    assert index.committed(1, [session, "~read/7", "other"], 0) == [7]


def test_a_reader_skips_to_its_next_hit_unless_that_is_forgotten() -> None:
    index = PatternIndex[str](10)
    index.add(ROOM, "reader")
    index.remove(ROOM, "reader", 0)
    for upto, session in (12, "other"), (15, "room"), (20, "other"):
        index.committed(upto, [session], 0)
    assert [index.skip(ROOM, LogPosition(frame)) for frame in (9, 10, 12, 13, 15, 20)] == [9, 12, 12, 13, 20, 20]
    assert index.skip(ROOM, LogPosition(10, passed=1)) == 10
    for k in range(2 * HITS_KEPT_MAX):
        index.committed(21 + k, ["room" if k % 2 else "other"], 0)
    assert [index.skip(ROOM, LogPosition(frame)) for frame in (10, 15)] == [10, 21]


def test_only_watches_without_readers_expire() -> None:
    index, idle = PatternIndex[str](0), (("room", "r*"),)
    index.add(ROOM, "stays")
    index.add(idle, "leaves")
    index.remove(idle, "leaves", 0)
    index.committed(1, [], IDLE_MS - 1)
    assert index.skip(idle, LogPosition()) == 1
    assert index.committed(2, ["room"], IDLE_MS) == ["stays"]
    assert index.skip(idle, LogPosition()) == 0


@pytest.mark.parametrize(("room_bytes", "skipped"), [(1 << 20, 1), (0, 0)])
def test_a_watch_without_readers_is_dropped_at_once_if_there_is_no_room(room_bytes: int, skipped: int) -> None:
    index = PatternIndex[str](0, room_bytes)
    index.add(ROOM, "leaves")
    index.committed(1, [], 0)
    index.remove(ROOM, "leaves", 0)
    assert index.skip(ROOM, LogPosition()) == skipped


def test_a_commit_that_needs_too_many_lookups_wakes_everybody() -> None:
    index = PatternIndex[int](0)
    for k in range(1, 201):
        index.add((("x" * k + "*",),), k)
    assert index.committed(1, ["room"], 0) == []
    assert len(index.committed(2, [f"room-{k}" for k in range(100)], 0)) == 200


@given(NAMES, NAMES)
def test_many_escaped_names_are_cheap_and_match_only_themselves(names: list[str], others: list[str]) -> None:
    patterns = (*map(glob.escape, names), *(f"filler-{k}" for k in range(100)))
    assert are_cheap(patterns)
    assert [bool(matcher(patterns)(name)) for name in names + others] == [name in names for name in names + others]
