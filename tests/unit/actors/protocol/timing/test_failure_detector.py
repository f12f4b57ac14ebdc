"""The failure detector, which distinguishes a dead peer from a late one."""

import pytest

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.timing.failure_detector import AwakeTime, FailureDetector

pytestmark = pytest.mark.quick

SILENT_MS, SIGN_EVERY_MS = 700, 200


def peer(*signs_ms: int) -> FailureDetector:
    """Return the detector for a peer whose heartbeats arrived at time 0 and at `signs_ms`."""
    silence = FailureDetector(SILENT_MS, SIGN_EVERY_MS, DEFAULT_LIMITS, 0)
    for now_ms in signs_ms:
        silence.heard(now_ms)
    return silence


def gone_after_ms(silence: FailureDetector, since_ms: int) -> int:
    """Return the ms after `since_ms` at which the peer is considered dead."""
    return next(ms for ms in range(60_000) if silence.is_gone(since_ms + ms))


def test_an_unresponsive_peer_is_declared_dead_within_the_timeout() -> None:
    assert gone_after_ms(peer(200, 400, 600), 600) == SILENT_MS


def test_a_peer_that_keeps_sending_is_alive() -> None:
    silence = peer()
    for now_ms in range(0, 10_000, SILENT_MS - 1):
        assert not silence.is_gone(now_ms)
        silence.heard(now_ms)


def test_a_recently_late_peer_gets_a_longer_but_bounded_timeout() -> None:
    assert gone_after_ms(peer(200, 800), 800) == 3 * 400
    assert gone_after_ms(peer(200, 30_000), 30_000) == DEFAULT_LIMITS.silence_longest_ms


def test_old_delays_do_not_extend_the_timeout() -> None:
    punctual = range(1_000, 30_000, SIGN_EVERY_MS)
    assert gone_after_ms(peer(200, 800, *punctual), punctual[-1]) == SILENT_MS


def test_a_stalled_detector_counts_only_the_time_in_which_it_was_running() -> None:
    awake = AwakeTime(0, look_ms=100)
    silence = FailureDetector(SILENT_MS, SIGN_EVERY_MS, DEFAULT_LIMITS, awake.ms)
    for now_ms in (100, 5_000, 9_000):  # The intended polling interval is 100 ms.
        awake.pass_to(now_ms)
    assert not silence.is_gone(awake.ms)
    for now_ms in range(9_100, 9_300, 100):
        awake.pass_to(now_ms)
    assert silence.is_gone(awake.ms), "the detector works again after the stall"


def test_a_stalled_detector_reports_the_length_of_the_stall() -> None:
    awake = AwakeTime(0, look_ms=100)
    assert [awake.pass_to(now_ms) for now_ms in (150, 350, 5_000)] == [0, 0, 4_450]
