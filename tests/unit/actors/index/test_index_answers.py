"""Index queries match a full scan of the records, whether the entries are in memory, in segments or in merged segments."""

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from indexed_log import FOR_EVER, SENDERS, SESSIONS, TINY, Log
from page_rows import messages_of
from trilogue.actors.index.disk_index import DiskIndexDamaged
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.index.search import list_names
from trilogue.actors.protocol.format.records import FLOOR, RUN, TRIM, LowWatermark, Run, TrimRecord
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.actors.protocol.messages import Message
from trilogue.wire import Among, SessionStateQuery

LOTS = 1 << 30
LOGS = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 1), st.integers(0, 5)), max_size=25).map(Log)
CUTS = st.lists(st.tuples(st.integers(0, 25), st.booleans()), max_size=6)
"""Each cut is (frame to index up to, whether to flush to disk afterwards)."""


def index_of(log: Log, cuts: list[tuple[int, bool]], limits: Limits = TINY) -> PartitionIndex:
    keeper = log.keeper(limits=limits)
    for upto, write in sorted(cuts):
        index = log.index(keeper, min(upto, len(log.frames)))
        if write:
            keeper.tidy(FOR_EVER, rest=True)
        elif index.leaving is None:
            index.leave()  # The flush has started, but no row is on disk yet.
    return log.index(keeper)


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.integers(0, 40), st.integers(1, 40))
@pytest.mark.guarantee("G3")
def test_a_page_holds_exactly_the_requested_messages_of_its_session(
    log: Log, cuts: list[tuple[int, bool]], session: str, after: int, limit: int
) -> None:
    runs = index_of(log, cuts).runs(session, after, limit, LOTS, log.read)
    assert [message for run in runs for message in messages_of(run)] == log.messages[session][after : after + limit]


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.integers(0, 40), st.integers(1, 40), st.integers(1, 60))
def test_page_has_the_same_bytes_from_memory_and_from_disk(
    log: Log, cuts: list[tuple[int, bool]], session: str, after: int, limit: int, bytes_max: int
) -> None:
    asked = session, after, limit, bytes_max, log.read
    assert index_of(log, cuts).runs(*asked) == log.index().runs(*asked)


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.integers(1, 60))
def test_byte_limited_pages_follow_each_other_without_gaps(
    log: Log, cuts: list[tuple[int, bool]], session: str, bytes_max: int
) -> None:
    index = index_of(log, cuts)
    found: list[Message] = []
    while page := index.runs(session, len(found), 1000, bytes_max, log.read):
        found += [message for run in page for message in messages_of(run)]
    assert found == log.messages[session]


@pytest.mark.parametrize("count", [3, 5], ids=["block", "run"])
def test_a_record_of_another_session_is_never_returned(count: int) -> None:
    log = Log([(2, 0, count), (0, 0, count)])
    other = log.read("ü", next(log.index().locations_from("ü", 1)))
    with pytest.raises(DiskIndexDamaged, match="another record"):
        log.index().runs("s", 0, 9, LOTS, lambda *_: other)


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.integers(1, 40), st.integers(0, 40), st.booleans())
def test_a_query_for_trimmed_messages_reports_the_first_remaining_seq(
    log: Log, cuts: list[tuple[int, bool]], session: str, before: int, after: int, by_floor: bool
) -> None:
    last_seq, floor = len(log.messages[session]), min(before, len(log.frames))
    if by_floor and floor:
        log.append([LowWatermark(FLOOR, floor, 9)])
    else:
        log.append([TrimRecord(TRIM, session, min(before, last_seq + 1), 9)])
    index = index_of(log, cuts)
    first = index.first_available(session)
    names, extents, _ = list_names(index, Among.WITH_MESSAGES, None, session, 1, bool)
    assert session not in names or extents[0][:2] == (first, last_seq)
    page = index.runs(session, after, LOTS, LOTS, log.read)
    if after + 1 < first:
        assert page == first
    else:
        assert [message for run in page for message in messages_of(run)] == log.messages[session][after:]


@given(LOGS, CUTS, st.integers(1, 3), st.booleans())
def test_session_list_has_every_non_empty_session_sorted_by_name(
    log: Log, cuts: list[tuple[int, bool]], count: int, in_time: bool
) -> None:
    index = index_of(log, cuts)
    found, start = [], ""
    while start is not None:
        names, extents, following = list_names(index, Among.WITH_MESSAGES, None, start, count, lambda examined: in_time)
        assert len(names) <= count
        assert following is None or following > start
        found += zip(names, extents, strict=True)
        start = following
    assert found == [(name, (1, len(log.messages[name]), 5)) for name in sorted(SESSIONS) if log.messages[name]]


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.sampled_from(SENDERS), st.data())
@pytest.mark.guarantee("G5")
def test_messages_of_any_age_are_found_by_their_sender_and_n(
    log: Log, cuts: list[tuple[int, bool]], session: str, sender_id: str, data: st.DataObject
) -> None:
    own = log.numbers.get((session, sender_id), {})
    first = data.draw(st.integers(1, max(1, len(own))))
    last = data.draw(st.integers(first, max(first, len(own))))
    found = []
    for record in index_of(log, cuts).recall(session, sender_id, first, last, log.read):
        if isinstance(record, Run):
            found += [(record.first_n + k, (record.first_seq + k, body)) for k, body in enumerate(record.bodies)]
        else:
            found.append((record.n, (0, b"")))
    assert found == [(n, what) for n, what in own.items() if first <= n <= last]


@given(LOGS, CUTS, st.lists(st.sampled_from([*SESSIONS, "unknown"]), unique=True), st.integers(1, 400), st.integers(1, 3))
def test_session_states_are_returned_in_pages_in_the_order_of_the_request(
    log: Log, cuts: list[tuple[int, bool]], names: list[str], bytes_max: int, senders_max: int
) -> None:
    index = index_of(log, cuts)
    found: list[Any] = []
    while len(found) < len(names):
        asked = [SessionStateQuery(name, [SENDERS[1]], []) for name in names[len(found) :]]
        _, upto, page, _ = index.states(asked, senders_max, bytes_max)
        assert upto == len(log.frames)
        assert page, "at least one is told"
        found += page
    for name, (last_seq, last_n, whole, *_) in zip(names, found, strict=True):
        assert last_seq == len(log.messages.get(name, []))
        every = log.last_n(name)
        assert whole == (len(every) <= senders_max)
        assert last_n == (every if whole else {sender_id: n for sender_id, n in every.items() if sender_id == SENDERS[1]})


@given(LOGS, CUTS, st.sampled_from(SESSIONS), st.sampled_from([0, 2, 64]))
@pytest.mark.guarantee("G5")
def test_an_idempotency_key_maps_to_its_newest_message(log: Log, cuts: list[tuple[int, bool]], session: str, few: int) -> None:
    """For a session with few keys, the response may list all keys instead of only the requested ones."""
    index, known = index_of(log, cuts, tuned(TINY, index_whole_keys_max=few)), log.keys[session]
    wanted = ["k3", "k6", "often", "never"]
    [[*_, keys, whole]] = index.states([SessionStateQuery(session, [], wanted)], 64, LOTS)[2]
    told = {key: tuple(value) for key, value in keys.items()}
    assert told == (known if whole else {key: known[key] for key in wanted if key in known})
    assert whole or few < 64
    assert not whole or len(known) <= few


@pytest.mark.parametrize(("last_at_us", "kept"), [(4, True), (5, False)])
def test_merging_index_segments_drops_only_expired_idempotency_keys(last_at_us: int, kept: bool) -> None:
    log = Log([(0, 0, 3)] * 4)  # Every message has the timestamp 5.
    keeper = log.keeper()
    for upto in range(1, len(log.frames) + 1):
        log.index(keeper, upto)
        keeper.of(0).recent.last_stored_at_us = TINY.key_kept_us + last_at_us
        keeper.tidy(FOR_EVER, rest=True)
    assert max(segment.level for segment in keeper.disk_index.segments) > 0, "they were merged"
    [[*_, keys, _]] = keeper.of(0).states([SessionStateQuery("s", [], ["k3"])], 64, LOTS)[2]
    assert ("k3" in keys) == kept


@pytest.mark.part("core")
@given(LOGS)
def test_merging_leaves_few_index_segments_and_they_never_overlap(log: Log) -> None:
    keeper = log.keeper()
    for upto in range(1, len(log.frames) + 1):
        log.index(keeper, upto)
        keeper.tidy(FOR_EVER, rest=True)
    segments = keeper.disk_index.segments
    assert len(segments) == 0 or segments[-1].upto >= len(log.frames) - 1, "an empty frame is not worth a segment"
    assert all(one.upto < other.upto for one, other in pairwise(segments))
    levels = [segment.level for segment in segments]
    assert levels == sorted(levels, reverse=True)
    assert all(levels.count(level) < 2 for level in range(3))
    held = {
        row[0]
        for table in ("entries", "senders", "keys", "filters")
        if segments
        for row in keeper.disk_index.database.execute(f"SELECT segment FROM {table}")
    }
    assert held <= {segment.id for segment in segments}, "what was merged is removed"


def test_unknown_session_has_no_runs_and_no_records() -> None:
    log = Log([(0, 0, 3)])
    assert log.index().runs("nobody", 0, 10, LOTS, log.read) == []
    assert log.index().recall("nobody", SENDERS[0], 1, 5, log.read) == []


@pytest.mark.guarantee("G5")
def test_last_n_of_a_sender_is_found_both_in_memory_and_on_disk() -> None:
    log = Log([(0, 1, 1), (0, 0, 1), (0, 1, 1), (0, 0, 1), (0, 1, 1), (0, 0, 1)])
    keeper = log.keeper()
    for upto, last_n in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        index = log.index(keeper, upto)
        if upto == 1:
            keeper.tidy(FOR_EVER, rest=True)
        elif upto == 3:
            index.leave()
        [[_, found, whole, *_]] = index.states([SessionStateQuery("s", [SENDERS[1], "unknown"], [])], 1, LOTS)[2]
        assert (found, whole) == ({SENDERS[1]: last_n}, upto == 1)


@pytest.mark.guarantee("G3")
def test_gap_in_the_seqs_of_a_session_breaks_an_invariant() -> None:
    log = Log([(0, 0, 1), (0, 0, 1)])
    keeper = log.keeper()
    with pytest.raises(InvariantBroken, match="gap at seq 2"):
        keeper.of(0).take(log.frames[1])


def test_a_page_of_sessions_that_ends_early_has_read_only_a_few_names() -> None:
    names = [f"room-{k:04}" for k in range(4_000)]
    log = Log([])
    log.append([Run(RUN, name, SENDERS[0], 1, 1, 5, [7], [b""]) for name in names])
    keeper = log.keeper()
    index = log.index(keeper)
    keeper.tidy(FOR_EVER, rest=True)
    steps = []
    keeper.disk_index.database.set_progress_handler(lambda: steps.append(1), 1)
    page = list_names(index, Among.WITH_MESSAGES, None, names[100], 4_096, lambda examined: examined < 3)
    assert page == (names[100:103], [(1, 1, 5)] * 3, f"{names[102]}\0")
    assert 0 < len(steps) < 1_000
