"""The window of bulk work settles where a response takes about the target time."""

from statistics import median

import pytest

from trilogue.client.outbox.bulk_window import BulkWindow

MB = 1_000_000


def settle(window, base_s, bytes_per_s):
    """Keep the window full on a system with this fixed delay and rate. Return the median duration of a response."""
    now, durations = 0.0, []
    while now < 100:
        took_s = base_s + window.size_bytes / bytes_per_s
        now += took_s / 2
        durations.append(took_s)
        window.responded(now, took_s, is_limiting=True)
    return median(durations)


@pytest.mark.parametrize("bytes_per_s", [10 * MB, 50 * MB, 400 * MB])
def test_the_work_in_flight_takes_milliseconds_whatever_it_costs(bytes_per_s):
    assert 0.005 < settle(BulkWindow(), 0.001, bytes_per_s) < 0.025


def test_a_distant_client_keeps_a_useful_share():
    took_s = settle(BulkWindow(), 0.050, 50 * MB)
    assert (took_s - 0.050) / took_s > 0.3


def test_slow_responses_never_close_the_window():
    window = BulkWindow()
    window.responded(0.0, 0.001, is_limiting=True)
    for _ in range(1000):
        window.responded(1.0, 30.0, is_limiting=True)
    assert window.has_room(0)
    assert window.share_messages >= 16


def test_a_window_that_limits_nothing_does_not_grow():
    window = BulkWindow()
    before = window.size_bytes
    for _ in range(1000):
        window.responded(1.0, 0.001, is_limiting=False)
    assert window.size_bytes == before
