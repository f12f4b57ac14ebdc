"""A store is behind only while a backlog grows. Its writer then slows the heavy senders. All times are virtual."""

import asyncio

import pytest

from in_process_system import in_system
from trilogue.actors.store.pacing import Slice, StoreBacklog

MIB = 1024 * 1024
SEGMENT_BYTES = 64 * MIB


def state_of(backlog, written_bytes=0, now_s=0):
    return "behind" if backlog.is_behind(written_bytes, now_s) else "pressed" if backlog.is_pressed else "calm"


def states_after(slices):
    """Return the state after each second. A slice comes with the MiB that were written and not freed."""
    backlog, states = StoreBacklog(SEGMENT_BYTES), []
    for second, (done, unfreed_mib) in enumerate(slices):
        backlog.worked(done, unfreed_mib * MIB, second)
        states.append(state_of(backlog))
    return states


@pytest.mark.parametrize("kind", ["warm_frames", "other_frames"])
def test_a_growing_index_backlog_presses_the_store_and_then_slows_senders_until_it_has_shrunk(kind):
    frames = [*range(100, 110), 105, 99]
    states = states_after((Slice(0.002, True, **{kind: count}), 0) for count in frames)
    assert states == ["calm"] * 5 + ["pressed"] * 3 + ["behind"] * 3 + ["calm"]


def test_a_large_backlog_that_shrinks_slows_nobody():
    states = states_after((Slice(0.002, True, 10**6 - k, reclaims=True), -k) for k in range(100))
    assert {*states} == {"calm"}


def test_reclaiming_is_behind_after_half_a_segment_unless_it_runs_out_of_work():
    working, idle = Slice(0.002, True, reclaims=True), Slice(0.002, False)
    states = states_after([(working, 16), (working, 17), (working, 32), (idle, 500), (working, 516)])
    assert states == ["calm", "pressed", "behind", "calm", "calm"]


def test_index_segments_that_pile_up_slow_senders():
    assert states_after([(Slice(0.002, True, merges_lag=True), 0), (Slice(0.002, True), 0)]) == ["behind", "calm"]


def test_a_sweep_is_behind_if_more_is_written_than_its_progress_allows_unless_it_has_ended_or_is_abandoned():
    backlog = StoreBacklog(SEGMENT_BYTES)
    backlog.sweep_began(0, 100 * MIB)
    backlog.swept(0, 1_024, 0, 10, is_last=False)
    assert [state_of(backlog, mib * MIB, 11) for mib in (139, 140)] == ["calm", "behind"]
    assert state_of(backlog, 140 * MIB, 15) == "calm"
    backlog.swept(0, 0, 0, 20, is_last=True)
    assert state_of(backlog, 1_000 * MIB, 20) == "calm"


@pytest.mark.parametrize(("sessions", "due_mib"), [(10, 32), (12_800, 100)])
def test_the_next_sweep_is_due_later_if_the_log_has_more_sessions(sessions, due_mib):
    backlog = StoreBacklog(SEGMENT_BYTES)
    backlog.sweep_began(0, 0)
    backlog.swept(0, sessions, 0, 1, is_last=True)
    assert [backlog.is_sweep_due(0, due_mib * MIB + more) for more in (-1, 0)] == [False, True]


@pytest.mark.part("core")
@in_system
async def test_a_writer_slows_only_the_heavy_client_and_only_while_its_store_is_behind(system):
    async def sends_in(seconds, client, body):
        for _ in range(2):  # The first period lets the limit adapt.
            count, until_s = 0, loop.time() + seconds
            while loop.time() < until_s:
                await asyncio.gather(client.send("room", body), asyncio.sleep(0.1))
                count += 1
        return count

    loop = asyncio.get_running_loop()
    async with system.new_client() as heavy:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(StoreBacklog, "is_behind", lambda *_: True)
            large, small = await asyncio.gather(sends_in(5, heavy, bytes(50_000)), sends_in(5, system.client, b"hello"))
        assert 5 <= large <= 15
        assert small >= 45
        assert await sends_in(5, heavy, bytes(50_000)) >= 45
