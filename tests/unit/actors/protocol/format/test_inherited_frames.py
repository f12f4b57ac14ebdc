"""Which records a child inherits from its parent's frames, and under which names."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.format.compacted_frame import compact_frame, payload_of_records
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.inherited_frames import ChildFilter, counted_runs, ending_of, marker_in
from trilogue.actors.protocol.format.records import Run, unpack_items, unpack_records
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.layout import Layout, Layouts
from trilogue.commits.commit import GroupSessionNames

pytestmark = pytest.mark.quick

LONG = "long " * 50


def run(session, messages=1):
    return [1, session, "ann/" + "0" * 32, 1, 1, 5, [0] * messages, [bytes(50)] * messages]


def frame_of(payload, count=0):
    fields = {"log_id": 1, "partition": 0, "epoch": 1, "index": 1, "prev_crc": 0, "committed_upto": 0}
    return encode_frame(**fields, count=count, payload=payload if isinstance(payload, bytes) else msgpack.packb(payload))[0]


def children_of(records, layout):
    """Return each child's records, without the first."""
    frame = frame_of(records)
    return [unpack_items(ChildFilter(layout, child).inherit(frame)[0])[1:] for child in range(layout.partitions)]


@pytest.mark.parametrize("session", ["Cart/1", "a~1", "Zoë/李 🫖", LONG, "line\nbreak"])
def test_commits_and_results_follow_their_session_under_the_names_that_its_worker_uses(session: str) -> None:
    def records(names):
        return [run(session), run(names.commits(session)), [5, names.commits(session), 1, 9], run(names.results(session))]

    home = partition_of(session, 6)
    children = children_of(records(GroupSessionNames("g", partition_of(session, 2), 2)), Layout(6, 1))
    assert children == [records(GroupSessionNames("g", home, 6)) if child == home else [] for child in range(6)]


def test_what_describes_a_whole_partition_is_copied_to_every_child() -> None:
    def records(names):
        workers = [] if names.partition else [run(names.workers)]
        copied = [run(name) for name in (names.checkpoints, names.alarms(7), names.parked, names.takeovers)]
        return [*copied, *workers, [4, 1, 9], [13, [["*", 1, 0]], 9], [8, [[1, 2]], 9]]

    children = children_of(records(GroupSessionNames("g", 0, 1)), Layout(3, 1))
    assert children == [records(GroupSessionNames("g", child, 3)) for child in range(3)]


@given(st.lists(st.tuples(st.sampled_from([*"abcdefgh", "~read/ann"]), st.integers(1, 3))), st.booleans())
def test_a_message_has_the_same_position_in_its_frame_after_two_divisions(runs, is_compacted) -> None:
    frame = frame_of([run(*one) for one in runs])
    if is_compacted:
        frame = compact_frame(frame, lambda item: item[1] in "ab", 0)
    messages = [session for session, count in runs if session != "~read/ann" for _ in range(count)]
    for child in range(6):
        middle = frame_of(*ChildFilter(Layout(2, 1), child // 3).inherit(frame))
        last = frame_of(*ChildFilter(Layout(6, 2), child).inherit(middle))
        counted = [one for one in counted_runs(unpack_records(payload_of_records(last))) if one.session != "~read/ann"]
        found = [one.session for one in counted for _ in range(len(one.bodies) if isinstance(one, Run) else one.messages)]
        assert found == [session if partition_of(session, 6) == child else "" for session in messages]
        assert len(marker_in(last).crcs) == 2


def test_only_the_seal_for_its_own_generation_completes_a_child() -> None:
    sealed = frame_of([[16, 2, 3, 1, 0]])
    assert ending_of(sealed).generation == 3
    endings = [ending_of(frame_of(*ChildFilter(Layout(2, generation), 0).inherit(sealed))) for generation in (2, 3)]
    assert [ending is None for ending in endings] == [False, True]
    assert [ending_of(frame_of(records)) for records in ([], [run("a")], [run("a")] * 70_000)] == [None] * 3


def test_a_log_is_dropped_only_once_it_is_replaced_or_abandoned() -> None:
    first = Layouts.of((), 2)
    abandoned = first.begun(4).ended()
    again = abandoned.begun(6)
    history = first, first.begun(4), abandoned, again, again.switched(), again.switched().ended()
    dropped = [[log for log in (1, 1024, 2048, 3072) if one.has_dropped(log)] for one in history]
    assert dropped == [[], [], [1024], [1024], [1024], [1, 1024]]
    assert [Layouts.of([*one.numbers]) for one in history] == [*history]
