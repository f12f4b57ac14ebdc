"""Each scheduled run counts once towards the number of timers that a rebuild can replay."""

from dataclasses import dataclass, field

import pytest

from trilogue.cluster import App, RetryPolicy, TerminalError
from trilogue.commits.commit import HandlerCommit, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.origins import TIMERS_MAX, trail_of, with_skipped, with_timer

pytestmark = pytest.mark.real_clock

TOO_MANY = "more than 16 of its timers have fired, and no record of them is kept"


def diary(suffix):
    app = App("diary")

    @app.actor(retry=RetryPolicy(dead_letter="dead"))
    @dataclass
    class Diary:
        notes: list[str] = field(default_factory=list)

        def note(self, text: str) -> None:
            if text == "bad":
                raise TerminalError(text)
            self.notes.append(text + suffix)

    return app, Diary


@pytest.mark.part("programs")
@pytest.mark.parametrize("texts", [["a"], ["a", "b"], ["a", "bad", "c", "d"]])
def test_an_actor_can_be_rebuilt_after_16_runs_of_its_schedules(system, texts):
    old, cls = diary("")
    new, _ = diary("!")
    system.start(old)
    note = system.client.actor(cls, "1").note
    for text in texts:
        note.schedule(every=60, name=text)(text)
    for _ in range(TIMERS_MAX // len(texts)):
        system.advance(60)
        note("between")
    before = old.state(system.client, "Diary/1").notes
    assert new.rebuild(system.client, "Diary/1") == (1, 0, {})
    assert new.state(system.client, "Diary/1").notes == [f"{text}!" for text in before]
    system.advance(60)
    assert new.rebuild(system.client, "Diary/1") == (0, 0, {"Diary/1": TOO_MANY})


def test_a_plain_handler_keeps_timers_that_are_named_like_the_runs_of_a_schedule(system):
    def counting(step):
        def handle(event, ctx):
            ctx.state[event.timer] = ctx.state.get(event.timer, 0) + step
            ctx.later(0 if event.timer == "tick" else 60, name="!tick" if event.timer == "tick" else "tick")

        app = App("ticks")
        app.on("s")(handle)
        return app

    system.start(counting(1))
    system.client.send("s", b"")
    system.advance(minutes=8)
    assert counting(2).rebuild(system.client, "s") == (1, 0, {})
    assert counting(2).state(system.client, "s") == {"": 2, "tick": 16, "!tick": 16}


def fire(trail, names):
    for name in names:
        trail = unpack(pack(with_timer(trail, 1, name, 7)))
    return trail


def test_a_trail_of_eight_runs_has_room_for_eight_more_runs():
    entries = [[1, name, 7] for name in ["run:", "!run:"] * 8]
    trail = fire([0, [], 0, entries], ["run:", "!run:"] * 8)
    assert trail_of(with_skipped(trail, 2, 2)).timers == entries * 2
    assert trail_of(fire(trail, ["run:"])).timers is None


@pytest.mark.parametrize("names", [["a:"] * 17, ["!a:"] * 17, ["a:"] + ["!a:"] * 17, ["a:", "b:", "!a:", "!b:"] * 8 + ["c"]])
def test_a_trail_is_bounded_whatever_its_timers_are_called(names):
    for count in range(len(names)):
        assert len(trail_of(fire([0], names[:count])).timers) <= 2 * TIMERS_MAX
    assert trail_of(fire([0], names)).timers is None


def test_the_nested_entries_of_an_earlier_release_are_kept():
    nested = [[1, name, 7] for name in ["run:", "!run:"] * 9]
    trail = commit_of(pack(HandlerCommit(2, trail=[0, [], 0, [[0, "", nested], [2, "run:", 8]]]))).trail
    assert [name for _, name, _ in trail_of(fire(trail, ["!run:"])).timers] == ["run:", "!run:"] * 10
