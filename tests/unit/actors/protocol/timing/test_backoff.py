"""Retry delays and the bound on connection attempts."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from connection_attempts import attempts_max
from trilogue.actors.protocol.limits import RECONNECT_MS
from trilogue.actors.protocol.timing.backoff import ReconnectPacer, reconnect_after_s, retry_after_s

pytestmark = pytest.mark.quick


def test_retry_delays_are_1_and_3_seconds_and_then_stay_at_5_seconds() -> None:
    assert [retry_after_s(tries) for tries in range(6)] == [1, 3, 5, 5, 5, 5]


@given(st.integers(0, 1000), st.floats(0, 1, exclude_max=True))
def test_jitter_lengthens_a_retry_delay_by_at_most_a_fifth_and_never_shortens_it(tries: int, jitter: float) -> None:
    assert retry_after_s(tries) <= retry_after_s(tries, jitter) <= 1.2 * retry_after_s(tries)


def test_the_first_reconnection_is_immediate() -> None:
    assert reconnect_after_s(0, 0.0) == 0


def test_reconnection_attempts_start_fast_and_slow_to_one_per_second() -> None:
    looks = [ms / 1000 for ms in itertools.accumulate(RECONNECT_MS)]
    gaps = [later - earlier for earlier, later in itertools.pairwise(looks)]
    assert all(gap <= 0.02 + 1e-9 for look, gap in zip(looks, gaps, strict=False) if look < 0.09), "a spare needs 30 to 60 ms"
    assert all(gap <= 0.1 for look, gap in zip(looks, gaps, strict=False) if look < 0.25)
    assert len([look for look in looks if look < 1.0]) <= 15, "the attempts must not become a storm"
    assert RECONNECT_MS[-1] == 1_000


@given(st.integers(0, 1000), st.floats(0, 1, exclude_max=True))
def test_jitter_shortens_a_reconnect_delay_by_at_most_half(attempt: int, jitter: float) -> None:
    """No delay exceeds one second."""
    step = reconnect_after_s(attempt, 0.0)
    assert step == RECONNECT_MS[min(attempt, len(RECONNECT_MS) - 1)] / 1000 <= 1.0
    assert step / 2 <= reconnect_after_s(attempt, jitter) <= step


def begun_within(pace: ReconnectPacer, began: float, seconds: float, jitters: list[float]) -> int:
    """Count the attempts that start before `began + seconds` if the client always wants to connect."""
    now = began
    for count, jitter in enumerate(itertools.cycle(jitters)):
        now += max(pace.wait_s(now), 0.0)
        if now > began + seconds:
            return count
        pace.began(now, jitter)
    raise AssertionError


JITTERS = st.lists(st.floats(0, 1, exclude_max=True), min_size=1, max_size=30)


@given(st.floats(0, 60), JITTERS)
def test_unanswered_connection_attempts_never_exceed_the_attempt_limit(seconds: float, jitters: list[float]) -> None:
    assert 1 <= begun_within(ReconnectPacer(), 100.0, seconds, jitters) <= attempts_max(seconds)


def test_connection_attempt_limit_matches_the_documented_formula() -> None:
    assert [begun_within(ReconnectPacer(), 0.0, seconds, [1.0]) for seconds in (0.001, 0.74, 5.0, 60.0)] == [1, 15, 23, 133]
    assert 17 <= begun_within(ReconnectPacer(), 0.0, 5.0, [0.5]) <= 21


@given(st.integers(1, 43), JITTERS)
def test_connection_attempts_stay_within_the_bound_during_repeated_outages(flaps: int, jitters: list[float]) -> None:
    pace = ReconnectPacer()
    for flap in range(flaps):
        began = begun_within(pace, 7.0 * flap, 5.0, jitters)
        assert began <= attempts_max(5.0)
        pace.answered()


def test_a_response_from_the_peer_resets_the_reconnect_delay_to_zero() -> None:
    pace = ReconnectPacer()
    for now in range(100):
        pace.began(float(now), 0.0)
    assert pace.wait_s(99.0) == 1.0
    pace.answered()
    assert pace.wait_s(99.0) <= 0.0
