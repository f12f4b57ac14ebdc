"""Only slow disks give a partition a pace; hiccups, large writes and busy processors do not."""

from math import inf

import pytest

from trilogue.actors.protocol.timing.slow_syncs import FramePacer, SyncGauge

pytestmark = pytest.mark.quick


def verdicts(durations_ms, size_bytes=500):
    gauge = SyncGauge()
    found = []
    for duration_ms in durations_ms:
        gauge.synced(duration_ms / 1000, size_bytes)
        found.append(gauge.slow_us)
    return found


def test_a_disk_is_reported_while_it_is_slow():
    assert verdicts([0.3] * 100 + [20] * 10)[-1] == 20_000
    assert verdicts([20] * 1000 + [0.3])[-1] == 20_000
    assert verdicts([20] * 1000 + [0.3] * 3)[-1] == 0


def test_hiccups_throttling_and_large_writes_are_not_slow_syncs():
    assert not any(verdicts([0.3] * 10 + [900] * 3 + [0.3] * 10))
    assert not any(verdicts([0.3, 87, 87] * 100))
    assert not any(verdicts([8] * 100, size_bytes=4 << 20))


def commit(pacer, index, after_ms, **syncs_ms):
    """Propose a frame at second `index`, and commit it with these stores' reports."""
    pacer.proposed(index, index)
    for store, sync_ms in syncs_ms.items():
        pacer.reported(store, index, 1000 * sync_ms)
    pacer.committed(index, index + after_ms / 1000)


def test_the_pace_follows_the_slowest_replica_that_still_reports():
    pacer = FramePacer()
    commit(pacer, 1, 40, a=8, b=20)
    assert pacer.due_s == pytest.approx(1.005)
    commit(pacer, 2, 16, a=8)
    assert pacer.due_s == pytest.approx(2.002)
    commit(pacer, 3, 1)
    assert pacer.due_s == inf


def test_there_is_no_pace_while_the_syncs_do_not_explain_the_latency():
    pacer = FramePacer()
    paces = []
    for index, after_ms in enumerate([16, 100, 100, 16], 1):
        commit(pacer, index, after_ms, a=8)
        paces.append(pacer.pace_us)
    assert paces == [2000, 0, 0, 2000]
