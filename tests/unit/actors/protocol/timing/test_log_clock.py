"""Log time never goes backwards and never overstates an age, whatever the machines' clocks show."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.format.records import JUMPS, ClockJumps
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import (
    AHEAD_SLOWER,
    ClockReading,
    LogClock,
    SteadyClock,
    ago,
    expiry_cutoff_us,
    median_reading,
)

pytestmark = pytest.mark.quick

S = 1_000_000
MINUTE, HOUR, DAY, YEAR = 60 * S, 3600 * S, 24 * 3600 * S, 365 * 24 * 3600 * S
TODAY = 1_797_000_000 * S
LIMITS = Limits()
STANDS = LIMITS.clock_stands_ms * 1000
TOLERANCE = LIMITS.clock_tolerance_ms * 1000
UNSET = 5 * S


# ---------------------------------------------------------------------- a store's steady clock


def test_brief_wall_clock_error_is_ignored() -> None:
    clock = SteadyClock(TODAY, 0, LIMITS)
    for second in range(1, 30):
        assert clock.read(TODAY + second * S + YEAR, second * S).clock_us == TODAY + second * S
    assert clock.jump_us == YEAR
    assert clock.read(TODAY + 30 * S, 30 * S).clock_us == TODAY + 30 * S
    assert clock.jump_us == 0


def test_a_clock_jump_is_accepted_after_exactly_ten_minutes() -> None:
    for jump in (YEAR, -HOUR):
        clock = SteadyClock(TODAY, 0, LIMITS)
        clock.read(TODAY + jump, 0)
        assert clock.read(TODAY + jump + STANDS - 1, STANDS - 1).clock_us == TODAY + STANDS - 1
        assert clock.read(TODAY + jump + STANDS, STANDS).clock_us == TODAY + jump + STANDS


def test_a_clock_that_jumps_back_and_forth_is_never_accepted() -> None:
    clock = SteadyClock(TODAY, 0, LIMITS)
    for minute in range(1, 100):
        assert clock.read(TODAY + minute * MINUTE + (minute % 3) * HOUR, minute * MINUTE).clock_us == TODAY + minute * MINUTE


def test_first_valid_time_of_an_unset_clock_is_accepted_immediately() -> None:
    clock = SteadyClock(UNSET, 0, LIMITS)
    assert clock.read(UNSET + S, S).clock_us == UNSET + S
    assert clock.read(TODAY, 2 * S).clock_us == TODAY


def test_one_wrong_clock_of_three_is_outvoted() -> None:
    right, wrong = ClockReading(TODAY), ClockReading(TODAY + YEAR)
    assert median_reading([right, wrong, ClockReading(TODAY + 1)]) == ClockReading(TODAY + 1)
    assert median_reading([wrong, right]) == right, "the earlier of two readings wins"


# ---------------------------------------------------------------------- the log's clock


def test_a_new_writer_starts_from_the_time_of_its_stores() -> None:
    clock = LogClock(TODAY - DAY, (), ClockReading(TODAY), 7, LIMITS)
    assert clock.now_us(7) == TODAY
    assert clock.now_us(7 + HOUR) == TODAY + HOUR, "a machine that slept for an hour"
    assert clock.ago(DAY, 7) == TODAY - DAY
    assert clock.look(TODAY + HOUR, 7 + HOUR) is None


def test_timestamps_from_a_clock_that_was_ahead_cause_no_early_expiry() -> None:
    last = TODAY + YEAR
    clock = LogClock(last, (), ClockReading(TODAY), 0, LIMITS)
    record = clock.look(TODAY, 0)
    assert record == ClockJumps(JUMPS, ((TODAY, last),), last)
    assert clock.ago(MINUTE, 0) == TODAY - MINUTE, "what was stored a minute ago is a minute old"
    assert clock.ahead_us(0) == YEAR
    passed = 10 * MINUTE
    assert clock.now_us(passed) == last + passed - passed // AHEAD_SLOWER
    assert last < clock.ago(9 * MINUTE, passed) < clock.now_us(passed), "the old records are over nine minutes old now"


def test_future_timestamps_cause_no_early_expiry_even_if_no_clock_jump_is_logged_yet() -> None:
    last = TODAY + YEAR
    assert expiry_cutoff_us((), last, TODAY, DAY) == TODAY - DAY
    assert expiry_cutoff_us(((TODAY, last),), last + 2 * DAY, TODAY + 2 * DAY, DAY) == last + DAY
    assert expiry_cutoff_us((), TODAY, last, DAY) == TODAY - DAY, "the store's own clock is wrong"


def test_record_ages_survive_a_takeover_of_a_log_with_future_timestamps() -> None:
    first = LogClock(TODAY + YEAR, (), ClockReading(TODAY), 0, LIMITS)
    jumps = first.look(TODAY, 0)
    assert jumps is not None
    last = first.now_us(DAY)
    second = LogClock(last, jumps.jumps, ClockReading(TODAY + DAY), 0, LIMITS)
    assert second.look(TODAY + DAY, 0) is None
    assert second.ago(HOUR, 0) == first.ago(HOUR, DAY)
    assert second.ago(3 * DAY, 0) == first.ago(3 * DAY, DAY) < TODAY


def test_correcting_a_clock_that_was_behind_does_not_make_records_older() -> None:
    """A machine without a clock battery boots with the time of its last shutdown, and NTP then adds the weekend."""
    clock = LogClock(TODAY, (), ClockReading(TODAY), 0, LIMITS)
    record = clock.look(TODAY + 3 * DAY + HOUR, HOUR)
    assert record == ClockJumps(JUMPS, ((TODAY + HOUR, TODAY + 3 * DAY + HOUR),), TODAY + 3 * DAY + HOUR)
    assert clock.now_us(HOUR) == TODAY + 3 * DAY + HOUR
    assert clock.ago(DAY, HOUR) == TODAY + HOUR - DAY


def test_clock_jump_while_there_was_no_writer_does_not_make_records_older() -> None:
    """A writer dies, the stores' clocks jump three days ahead, and the next writer opens a minute later."""
    store = SteadyClock(TODAY, 0, LIMITS)
    store.read(TODAY + 3 * DAY, 0)
    reading = store.read(TODAY + 3 * DAY + STANDS, STANDS)
    assert reading == ClockReading(TODAY + 3 * DAY + STANDS, TODAY + STANDS, TODAY + 3 * DAY + STANDS)
    clock = LogClock(TODAY + STANDS - MINUTE, (), reading, STANDS, LIMITS)
    assert clock.ago(HOUR, STANDS) == TODAY + STANDS - HOUR
    after = LogClock(clock.now_us(STANDS), ((TODAY + STANDS, TODAY + 3 * DAY + STANDS),), reading, STANDS, LIMITS)
    assert after.look(reading.clock_us, STANDS) is None, "the former writer had logged it"


def test_log_time_and_record_ages_keep_advancing_when_the_wall_clock_is_unset() -> None:
    clock = LogClock(TODAY, (), ClockReading(UNSET), 0, LIMITS)
    assert clock.look(UNSET + S, S) is None
    assert clock.now_us(HOUR) == TODAY + HOUR
    assert clock.ago(DAY, HOUR) == TODAY + HOUR - DAY


def test_clock_set_back_by_an_hour_catches_up_with_log_time_within_a_day() -> None:
    clock = LogClock(0, (), ClockReading(TODAY), 0, LIMITS)
    clock.look(TODAY - HOUR, 0)
    assert clock.ahead_us(0) == HOUR
    assert 0 < clock.ahead_us(19 * HOUR) < HOUR
    assert clock.ahead_us(20 * HOUR) == 0
    assert clock.now_us(30 * HOUR) == TODAY + 29 * HOUR


def test_merging_the_recorded_clock_jumps_never_increases_the_age_of_a_record() -> None:
    """Jumps are merged to keep their number bounded."""
    clock = LogClock(0, (), ClockReading(TODAY), 0, LIMITS)
    for hour in range(1, 30):
        record = clock.look(TODAY + hour * (DAY + HOUR), hour * HOUR)
        assert record is not None
        assert len(record.jumps) <= LIMITS.clock_leaps_max
        assert clock.ago(hour * HOUR, hour * HOUR) <= TODAY


@st.composite
def lives(draw: st.DrawFn) -> list[tuple[int, int, bool]]:
    """Generate a log's history as steps of (elapsed time, error of the stores' clocks, whether a new writer takes over)."""
    wrong = st.sampled_from((0, 0, 0, 500_000, -5 * S, 5 * S, -HOUR, HOUR, 30 * DAY, YEAR, -YEAR))
    passes = st.sampled_from((0, 1, S, MINUTE, HOUR, 5 * HOUR, 3 * DAY))
    return draw(st.lists(st.tuples(passes, wrong, st.booleans()), max_size=20))


@given(lives())
def test_log_time_never_overstates_the_age_of_a_record_that_the_current_writer_stored(
    life: list[tuple[int, int, bool]],
) -> None:
    """Log time also never goes backwards, even across a takeover."""
    clock, began, real, jumps = LogClock(0, (), ClockReading(TODAY), 0, LIMITS), 0, 0, ()
    stored: list[tuple[int, int]] = [(0, clock.now_us(0))]
    for passed, wrong, taken_over in life:
        real += passed
        last = stored[-1][1]
        if taken_over:
            clock, began = LogClock(last, jumps, ClockReading(TODAY + real + wrong), real, LIMITS), len(stored)
        if (record := clock.look(TODAY + real + wrong, real)) is not None:
            jumps = record.jumps
            assert record.stored_at_us >= last
        now = clock.now_us(real)
        assert now >= last
        stored.append((real, now))
        for at, stored_us in stored[began:]:
            assert stored_us > ago(jumps, now, real - at + 1), "the age must not be overstated"


@given(st.lists(st.tuples(st.integers(1, 50), st.integers(1, 50)), max_size=8), st.integers(0, 900), st.integers(0, 900))
def test_ages_exclude_the_time_skipped_by_clock_jumps(steps: list[tuple[int, int]], age: int, more: int) -> None:
    jumps, at = [], 0
    for before, jump in steps:
        jumps.append((at + before, at + before + jump))
        at += before + jump
    now = at + 10
    skipped = {time for from_us, to_us in jumps for time in range(from_us + 1, to_us + 1)}
    passed = [time for time in range(now, now - 2000, -1) if time not in skipped]
    found = ago(jumps, now, age)
    assert found in (passed[age], *(to_us for from_us, to_us in jumps if from_us == passed[age]))
    assert ago(jumps, now, age + more) <= found
