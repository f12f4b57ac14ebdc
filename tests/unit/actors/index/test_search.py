"""Listings and searches for times, compared with plain lists, wherever the index keeps its entries."""

import glob
from fnmatch import fnmatchcase

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from indexed_log import FOR_EVER, SENDERS, Log
from trilogue.actors.index.search import fact_of, list_names
from trilogue.actors.protocol.format.records import GONE, RUN, SKIP, TRIM
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.wire import Among, Fact

pytestmark = pytest.mark.quick

NAMES = st.text("ab*[]\0ü\U0010ffff", min_size=1, max_size=3) | st.sampled_from(["$trilogue/a", "~read/a", "$", "~read0"])
PATTERNS = st.text("ab*?[]!", min_size=1, max_size=5) | NAMES.map(glob.escape) | NAMES.map(lambda name: glob.escape(name) + "*")
FILTERS = st.tuples(st.just("*") | PATTERNS, st.just("") | NAMES, st.none() | st.lists(PATTERNS, max_size=4).map(tuple))


def list_sessions(index, *asked):
    names, extents, following = list_names(index, Among.EXISTING, *asked)
    return [[[name, *extent] for name, extent in zip(names, extents, strict=True)], following]


def seqs_at(index, session, time_us):
    return [fact_of(index, session, fact, time_us, index.upto) for fact in (Fact.FIRST, Fact.FIRST_SINCE, Fact.LAST)]


def log_of(runs, flushes=()):
    """Index one frame per (session, count, time); a count of 0 logs a skip. Return the log, the index and the timestamps."""
    log, times, numbers = Log([]), {}, {}
    keeper = log.keeper()
    for k, (session, count, time_us) in enumerate(runs):
        own, n = times.setdefault(session, []), numbers.get(session, 1)
        run = RUN, session, SENDERS[0], n, len(own) + 1, time_us, [0] * count, [b"x" * 2000] * count
        log.append([run if count else (SKIP, session, SENDERS[0], n, time_us)])
        own += [time_us] * count
        numbers[session] = n + max(count, 1)
        if k in flushes:
            log.index(keeper)
            keeper._wrote_at = -FOR_EVER
            keeper.tidy(FOR_EVER, rest=True)
        elif k % 5 == 0:  # A listing at this point must not hide sessions that are added later.
            list_sessions(log.index(keeper), NameFilter("*"), "", 1, lambda _: True)
    return log, log.index(keeper), times


@pytest.mark.guarantee("G15")
@settings(max_examples=20)
@given(
    st.lists(st.tuples(NAMES, st.integers(0, 2)), max_size=30), st.sets(st.integers(0, 30), max_size=4),
    st.lists(FILTERS, min_size=5, max_size=5),
    st.integers(1, 5),
)  # fmt: skip
def test_a_paged_listing_returns_exactly_the_selected_sessions_for_any_page_size(sent, flushes, filters, size):
    _, index, times = log_of([(session, count, 10 + k) for k, (session, count) in enumerate(sent)], flushes)
    for pattern, prefix, readable in filters:
        found, start = [], ""
        while start is not None:
            page, start = list_sessions(index, NameFilter(pattern, prefix, readable), start, 3, size.__gt__)
            found += page
        assert found == [
            [name, 1, len(own), own[-1]]
            for name, own in sorted(times.items())
            if own and fnmatchcase(name, pattern) and name.startswith(prefix) and not name.startswith(("$trilogue/", "~read/"))
            if readable is None or any(fnmatchcase(name, one) for one in readable)
        ]


@pytest.mark.parametrize("flushes", [(), (899,), (300, 600)])
def test_a_listing_examines_only_the_names_that_start_with_its_prefix(flushes):
    """It also skips internal sessions."""
    names = [f"{start}{k:03}" for k in range(300) for start in ("$trilogue/", "a", "b")]
    _, index, _ = log_of([(name, 1, 1) for name in names], flushes)
    for wanted, first in ((NameFilter("*"), "a000"), (NameFilter("b2*"), "b200"), (NameFilter("*", "", ("b1*", "x")), "b100")):
        page, _ = list_sessions(index, wanted, "", 100, lambda examined: examined < 102)
        assert [one[0] for one in page] == [f"{first[:2]}{k:02}" for k in range(100)]
    assert list_sessions(index, NameFilter("*z"), "a", 100, lambda examined: examined < 50) == [[], "a049\0"]


@pytest.mark.guarantee("G15")
@settings(max_examples=20)
@given(
    st.lists(st.tuples(st.integers(0, 3), st.integers(0, 1)), max_size=30), st.sets(st.integers(0, 30), max_size=3), st.data()
)
def test_a_search_by_time_finds_the_first_untrimmed_message_at_or_after_that_time(runs, flushes, data):
    log, index, times = log_of(
        [("s", count, 2 + sum(step for _, step in runs[:k])) for k, (count, _) in enumerate(runs)], flushes
    )
    own = times.get("s", [])
    first = data.draw(st.integers(1, len(own) + 1))
    log.append([(TRIM, "s", first, 99)])
    for frame in log.frames[index.upto :]:
        index.take(frame)
    for time_us in range(max(own, default=0) + 2):
        seq = next((seq for seq, at in enumerate(own, 1) if at >= time_us and seq >= first), len(own) + 1)
        assert [seqs_at(index, name, time_us) for name in "st"] == [[first, seq, len(own)], [1, 1, 0]]


@pytest.mark.parametrize("flushes", [(), (20,), (101,)])
def test_a_listing_has_the_time_of_the_last_message_even_after_a_skip(flushes):
    _, index, _ = log_of([*(("long", 1, 1 + k) for k in range(100)), ("short", 2, 200), ("short", 0, 201)], flushes)
    assert list_sessions(index, NameFilter("*"), "", 5, bool) == [[["long", 1, 100, 100], ["short", 1, 2, 200]], None]


def test_a_search_reads_few_bundles_of_a_long_session():
    _, index, _ = log_of([("s", 1, 1 + k) for k in range(1024)], [500])
    index._disk_index.database.set_trace_callback((statements := []).append)
    assert seqs_at(index, "s", 333) == [1, 333, 1024]
    assert len(statements) <= 15


def test_a_search_by_time_finds_the_messages_before_a_lost_run():
    log = Log([])
    runs = [(RUN, "s", SENDERS[0], seq, seq, 10 * seq, [0], [b""]) for seq in range(1, 6)]
    log.append([*runs[:2], (GONE, "s", SENDERS[0], 3, 3, 0, 1, []), *runs[3:]])
    found = [seqs_at(log.index(), "s", time_us)[1] for time_us in (10, 20, 21, 41, 51)]
    assert found == [1, 2, 3, 5, 6]
