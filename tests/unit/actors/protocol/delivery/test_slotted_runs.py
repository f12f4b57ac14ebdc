"""The cache from which all shares of a pattern reader take their runs."""

from trilogue.actors.protocol.delivery import slotted_runs
from trilogue.actors.protocol.delivery.slotted_runs import SlottedCache
from trilogue.actors.protocol.format.records import RUN, pack_records


def frame(session):
    return pack_records([[RUN, session, "sender", 1, 1, 0, [0], [bytes(10_000)]]])


def test_a_frame_is_sorted_once_while_it_is_among_the_last_used():
    cache = SlottedCache(bytes_max=25_000)
    a, b = cache.get(frame("a"), None), cache.get(frame("b"), None)
    assert cache.get(frame("a"), None) is a
    cache.get(frame("c"), None)
    assert cache.get(frame("a"), None) is a
    assert cache.get(frame("b"), None) is not b


def test_frames_with_the_same_checksum_are_told_apart(monkeypatch):
    monkeypatch.setattr(slotted_runs, "crc32", lambda _: 0)
    cache = SlottedCache()
    assert [cache.get(frame(name), None).sessions for name in "aba"] == [["a"], ["b"], ["a"]]
