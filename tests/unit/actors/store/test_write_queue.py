"""A store with slow syncs takes in frames while it syncs, and still confirms only what is on disk."""

import asyncio
import threading

import pytest

from fake_session_actor import in_loop, until
from trilogue import wire
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.protocol.storage.partition_state import Fence
from trilogue.actors.protocol.storage.store_state import RespondEffect, WriteFence, WriteFrame
from trilogue.actors.runtime import process
from trilogue.actors.store import write_queue
from trilogue.actors.store.write_queue import WriteQueue

pytestmark = pytest.mark.quick


class Rig:
    """A queue, with the journal that it writes and the connection on which it responds. Only syncs advance the clock."""

    def __init__(self, monkeypatch, sync_s=0.02):
        self.now_s, self.sync_s = 0.0, sync_s
        self.disk, self.sent, self.failed, self.threads = [], [], [], set()
        self.error, self.has_more_input = None, False
        self.has_begun, self.may_end = threading.Event(), threading.Event()
        monkeypatch.setattr(write_queue, "monotonic", lambda: self.now_s)
        self.queue = WriteQueue(self, lambda _: None, self.failed.extend)

    def append(self, entries):
        self.threads.add(threading.current_thread())
        self.has_begun.set()
        assert self.may_end.wait(30)
        self.now_s += self.sync_s
        error, self.error = self.error, None
        if error is not None:
            raise error
        self.disk.append(entries)
        return [None] * len(entries)

    def closed_segments(self):
        return range(1, 1)

    def close_segment(self, _segment):
        self.disk.append("closed")

    def send(self, message):
        self.sent.append(message)

    def frame(self, index):
        self.queue.execute(self, [WriteFrame(0, index, b"%d" % index), RespondEffect(wire.Stored(0, 1, index, 7), True)])

    async def warm_up(self):
        self.may_end.set()
        for index in range(1, 11):
            self.frame(index)
            await until(lambda index=index: len(self.sent) == index, "the frame is confirmed")

    async def hold_a_sync(self):
        """Return while frame 11 is being synced."""
        await self.warm_up()
        for one in (self.disk, self.sent, self.has_begun, self.may_end):
            one.clear()
        self.frame(11)
        await until(self.has_begun.is_set, "the sync begins")


@pytest.mark.parametrize(("sync_s", "report", "threads"), [(3e-4, [], 1), (0.02, [20_000], 2)])
@in_loop
async def test_only_slow_syncs_use_a_thread_and_are_reported(monkeypatch, sync_s, report, threads):
    rig = Rig(monkeypatch, sync_s)
    await rig.warm_up()
    assert rig.sent[-1] == wire.Stored(0, 1, 10, 7, *report)
    assert len(rig.threads) == threads


@pytest.mark.guarantee("G1")
@in_loop
async def test_frames_that_arrive_during_a_sync_share_the_next_and_none_is_confirmed_early(monkeypatch):
    rig = Rig(monkeypatch)
    await rig.hold_a_sync()
    rig.queue.execute(rig, [RespondEffect(wire.Stored(0, 1, 11, 7), True)])  # The writer has sent the frame again.
    for index in (12, 13):
        await asyncio.sleep(0)
        rig.frame(index)
    assert not rig.sent
    rig.may_end.set()
    await until(lambda: len(rig.sent) == 4, "all frames are confirmed")
    assert rig.disk == [[b"11"], [b"12", b"13"]]
    assert [stored.index for stored in rig.sent] == [11, 11, 12, 13]


@pytest.mark.parametrize("cause", ["fence", "backlog", "hang", "new segment"])
@in_loop
async def test_the_loop_waits_for_the_running_sync(monkeypatch, cause):
    rig = Rig(monkeypatch)
    await rig.hold_a_sync()
    threading.Timer(0.05, rig.may_end.set).start()
    if cause == "fence":
        rig.queue.execute(rig, [WriteFence(0, Fence(2, "w", "h:1"))])
    elif cause == "backlog":
        rig.queue.execute(rig, [WriteFrame(0, 12, bytes(16 << 20))])
    elif cause == "hang":
        rig.now_s += 2
        rig.queue.wait_if_hung()
    else:
        rig.queue.close_segment(1)
    await asyncio.sleep(0)
    assert rig.disk[:1] == [[b"11"]]
    assert len(rig.sent) == 1
    assert len(rig.disk) == 2 or cause in ("backlog", "hang")


@pytest.mark.guarantee("G1")
@in_loop
async def test_frames_that_follow_a_write_without_room_are_not_written(monkeypatch):
    rig = Rig(monkeypatch)
    await rig.hold_a_sync()
    rig.frame(12)
    rig.error = JournalFull("no space")
    rig.may_end.set()
    await until(lambda: rig.failed, "the write fails")
    rig.queue.close()
    assert (len(rig.failed), rig.disk, rig.sent) == (2, [], [])


@in_loop
async def test_a_sync_that_fails_in_the_thread_ends_the_process(monkeypatch):
    reasons = []
    monkeypatch.setattr(process, "end_process", reasons.append)
    rig = Rig(monkeypatch)
    await rig.hold_a_sync()
    rig.error = JournalBroken("cannot sync")
    rig.may_end.set()
    await until(lambda: reasons, "the process ends")
    assert (reasons, rig.sent) == (["JournalBroken: cannot sync"], [])


@pytest.mark.parametrize("company", [None, "another writer", "more input", "a large frame", "a fence"])
@in_loop
async def test_only_the_small_frame_of_a_lone_writer_is_written_at_once(monkeypatch, company):
    rig = Rig(monkeypatch, 3e-4)
    await rig.warm_up()
    rig.disk.clear()
    if company == "another writer":
        rig.queue.execute(object(), [WriteFrame(1, 1, b"1")])
    elif company == "a large frame":
        rig.queue.execute(rig, [WriteFrame(0, 11, bytes(1 << 20))])
    elif company == "a fence":
        rig.queue.execute(rig, [WriteFence(0, Fence(2, "w", "h:1"))])
    elif company == "more input":
        rig.has_more_input = True
        rig.frame(11)
        rig.has_more_input = False
    rig.frame(12)
    assert rig.disk == ([] if company else [[b"12"]])
    await until(lambda: rig.sent[-1] == wire.Stored(0, 1, 12, 7), "the frame is confirmed")
    assert [*map(len, rig.disk)] == [2 if company else 1]
