"""The log model survives any disk loss, and needs each of its rules. For long runs, use `python tests/model/explore.py`."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from explore import COPIES, FOUND, REGISTER, Schedule, explore, frames_in
from log_model import RULES, Append, Broken, Copied, Frame, Join, Member, Order, Writer

SCHEDULES = 400


def test_every_committed_frame_is_recovered_or_reported_as_lost() -> None:
    played = explore(0, SCHEDULES)
    assert played.seed is None, f"{played.what}; python tests/model/explore.py --replay {played.seed}"
    happened = played.happened
    assert happened["takeovers without a certain member"] > SCHEDULES / 20
    assert happened["frames given up"] > SCHEDULES / 20
    assert happened["3 ranges"] > 0


@pytest.mark.parametrize("rule", FOUND)
def test_each_rule_is_needed(rule: str) -> None:
    """The recorded seed still fails without the rule. If it stops failing, `explore.py --all` finds a new seed."""
    with pytest.raises(Broken):
        Schedule(FOUND[rule], left_out=rule).play()


class Story(Schedule):
    """A scripted schedule instead of a random one."""

    upto = 1_000_000  # Frames above this index are dropped in transit.
    wanted: tuple[int, ...] = ()  # the locations of the desired replicas

    def send(self, writer: Writer, place: int, order: Order) -> None:
        if not isinstance(order, Append) or order.frame.index <= self.upto:
            super().send(writer, place, order)

    def choose_members(self, writer: Writer) -> tuple[Member, ...] | None:
        if not self.wanted:
            return super().choose_members(writer)
        wanted, self.wanted = self.wanted, ()
        return tuple(self.identity(place) for place in wanted)

    def lose_frames(self, place: int, *indexes: int) -> None:
        """Make the disk at `place` lose the frames with these indexes."""
        disk = self.stores[place].disk
        disk[:] = [None if isinstance(one, Frame | Copied) and next(frames_in([one])).index in indexes else one for one in disk]

    def let_take_over(self, *places: int) -> None:
        """Stop the last writer, and start a new writer that can reach only these stores."""
        self.writers[-1].over = True
        self.cut_off = self.places - set(places)
        self.take_over()
        while not self.writers[-1].writing:
            self.exchange()


def play_a_frame_that_was_taken_over(left_out: str) -> None:
    """Epoch 3 inherits a frame of epoch 1 and overwrites a frame of epoch 2 with it. Then all stores become uncertain."""
    story = Story(0, left_out)
    story.calm_down()
    story.writers[0].propose("a")
    story.cut_off = {0}
    story.exchange()
    name = (story.writers[0].last, story.writers[0].names[story.writers[0].last])
    story.let_take_over(0)
    story.exchange()
    story.upto = name[0]
    story.let_take_over(1)
    story.cut_off = set()
    for _ in range(4):
        story.exchange()
    assert all(name in story.judge.on_disk(place) for place in range(COPIES))
    story.writers[-1].over = True
    for store in story.stores[:COPIES]:
        store.disk[-1] = None  # This loses the frame on store 0, and the last fence on the others.
        story.crash(store)
    assert [name in story.judge.on_disk(place) for place in range(COPIES)] == [False, True, True]
    story.upto = Story.upto
    story.calm_down()


def play_a_power_cut(left_out: str) -> None:
    """The power fails while two frames are being written. No copy of the first survives, and one copy of the second."""
    story = Story(0, left_out)
    story.calm_down()
    writer = story.writers[0]
    writer.propose("a")
    writer.propose("b")
    story.exchange()
    writer.over = True
    for place in range(COPIES):
        story.lose_frames(place, *range(writer.committed + 1, writer.last + (place > 0)))
        story.crash(story.stores[place])
    story.calm_down()


def play_a_frame_that_moves(left_out: str) -> None:
    """Store 0 loses a frame and is backfilled from the others, which then lose the same frame."""
    story = Story(0, left_out)
    story.calm_down()
    for places in ((0,), (1, 2)):
        for place in places:
            story.lose_frames(place, 1)
            story.stores[place].scrub()
        for _ in range(9):
            story.exchange()
    story.calm_down()
    assert not story.judge.lost


def play_a_change_without_an_answer(left_out: str) -> None:
    """The register replaces store 2 with store 3, but the writer gets no response. The next writer reaches only store 3."""
    story = Story(0, left_out)
    story.calm_down()
    writer = story.writers[0]
    story.wanted = (0, 1, 3)
    while len(story.register) == 2:
        story.exchange()
    story.cut_off = {REGISTER, 3}
    writer.propose("a")
    for _ in range(4):
        story.exchange()
    story.let_take_over(3)
    story.calm_down()


def play_a_new_member_that_lacks_the_older_frames(left_out: str) -> None:
    """Store 3 replaces store 2, which still holds all frames but is unreachable. The other two stores lose a frame."""
    story = Story(0, left_out)
    story.calm_down()
    story.wanted = (0, 1, 3)
    while len(story.register) == 2:
        story.exchange()
    story.cut_off = {2}
    for place in (0, 1):
        story.lose_frames(place, 1)
        story.stores[place].scrub()
    for _ in range(30):
        story.exchange()
    story.calm_down()
    if story.judge.lost:
        raise Broken("a frame was declared lost, although a former replica has it")


def play_a_late_join(left_out: str) -> None:
    """A store joins at frame 2 and again at frame 4, and receives frame 5. Then a duplicate of the first join arrives."""
    story = Story(0, left_out)
    story.calm_down()
    story.writers[0].propose("a")
    story.writers[0].propose("b")
    story.calm_down()
    frames, store = story.judge.frames, story.stores[3]
    first, second = (Join(1, store.state.number, number, frames[2 * number].name) for number in (1, 2))
    for order in (first, second, Append(1, store.state.number, frames[5]), first):
        store.handle(order)
    if store.state.end != frames[5].name:
        raise Broken("a store forgets what it has confirmed")


STORIES: dict[str, Callable[[str], None]] = {
    "own_frame": play_a_frame_that_was_taken_over,
    "whole_end": play_a_power_cut,
    "asks_again": play_a_frame_that_moves,
    "both_ensembles": play_a_change_without_an_answer,
    "whole_first": play_a_new_member_that_lacks_the_older_frames,
    "joins_in_order": play_a_late_join,
}
"""Scripted scenarios for the rules that random schedules rarely exercise."""


@pytest.mark.parametrize("rule", STORIES)
def test_scripted_scenario_passes_only_with_its_rule(rule: str) -> None:
    STORIES[rule]("")
    with pytest.raises(Broken):
        STORIES[rule](rule)


def test_every_rule_has_a_seed_or_a_scripted_scenario() -> None:
    assert FOUND.keys() | STORIES.keys() == RULES.keys()
