"""The log model survives any disk loss, and needs each of its rules. For long runs, use `python tests/model/explore.py`."""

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
def test_model_fails_when_any_one_protocol_rule_is_left_out(rule: str) -> None:
    """The recorded seed still fails without the rule. If it stops failing, `explore.py --all` finds a new seed."""
    with pytest.raises(Broken):
        Schedule(FOUND[rule], left_out=rule).play()


class SeededRun(Schedule):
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
    world = SeededRun(0, left_out)
    world.stop_faults()
    world.writers[0].propose("a")
    world.cut_off = {0}
    world.exchange()
    name = (world.writers[0].last, world.writers[0].names[world.writers[0].last])
    world.let_take_over(0)
    world.exchange()
    world.upto = name[0]
    world.let_take_over(1)
    world.cut_off = set()
    for _ in range(4):
        world.exchange()
    assert all(name in world.checker.on_disk(place) for place in range(COPIES))
    world.writers[-1].over = True
    for store in world.stores[:COPIES]:
        store.disk[-1] = None  # This loses the frame on store 0, and the last fence on the others.
        world.crash(store)
    assert [name in world.checker.on_disk(place) for place in range(COPIES)] == [False, True, True]
    world.upto = SeededRun.upto
    world.stop_faults()


def play_a_power_cut(left_out: str) -> None:
    """The power fails while two frames are being written. No copy of the first survives, and one copy of the second."""
    world = SeededRun(0, left_out)
    world.stop_faults()
    writer = world.writers[0]
    writer.propose("a")
    writer.propose("b")
    world.exchange()
    writer.over = True
    for place in range(COPIES):
        world.lose_frames(place, *range(writer.committed + 1, writer.last + (place > 0)))
        world.crash(world.stores[place])
    world.stop_faults()


def play_a_frame_that_moves(left_out: str) -> None:
    """Store 0 loses a frame and is backfilled from the others, which then lose the same frame."""
    world = SeededRun(0, left_out)
    world.stop_faults()
    for places in ((0,), (1, 2)):
        for place in places:
            world.lose_frames(place, 1)
            world.stores[place].scrub()
        for _ in range(9):
            world.exchange()
    world.stop_faults()
    assert not world.checker.lost


def play_a_change_without_an_answer(left_out: str) -> None:
    """The register replaces store 2 with store 3, but the writer gets no response. The next writer reaches only store 3."""
    world = SeededRun(0, left_out)
    world.stop_faults()
    writer = world.writers[0]
    world.wanted = (0, 1, 3)
    while len(world.register) == 2:
        world.exchange()
    world.cut_off = {REGISTER, 3}
    writer.propose("a")
    for _ in range(4):
        world.exchange()
    world.let_take_over(3)
    world.stop_faults()


def play_a_new_member_that_lacks_the_older_frames(left_out: str) -> None:
    """Store 3 replaces store 2, which still holds all frames but is unreachable. The other two stores lose a frame."""
    world = SeededRun(0, left_out)
    world.stop_faults()
    world.wanted = (0, 1, 3)
    while len(world.register) == 2:
        world.exchange()
    world.cut_off = {2}
    for place in (0, 1):
        world.lose_frames(place, 1)
        world.stores[place].scrub()
    for _ in range(30):
        world.exchange()
    world.stop_faults()
    if world.checker.lost:
        raise Broken("a frame was declared lost, although a former replica has it")


def play_a_late_join(left_out: str) -> None:
    """A store joins at frame 2 and again at frame 4, and receives frame 5. Then a duplicate of the first join arrives."""
    world = SeededRun(0, left_out)
    world.stop_faults()
    world.writers[0].propose("a")
    world.writers[0].propose("b")
    world.stop_faults()
    frames, store = world.checker.frames, world.stores[3]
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
def test_scripted_scenario_fails_when_its_protocol_rule_is_left_out(rule: str) -> None:
    STORIES[rule]("")
    with pytest.raises(Broken):
        STORIES[rule](rule)


def test_every_protocol_rule_is_covered_by_a_seed_or_a_scripted_scenario() -> None:
    assert FOUND.keys() | STORIES.keys() == RULES.keys()
