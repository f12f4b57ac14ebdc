"""Scheduled calls and the lifetime of keys, on the test system's clock."""

from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from trilogue.cluster import App, Context, RetryPolicy, TerminalError

pytestmark = pytest.mark.real_clock

app = App("diary")


@app.actor(retry=RetryPolicy(dead_letter="failed"))
@dataclass
class Diary:
    notes: list[str] = field(default_factory=list)

    def note(self, text: str) -> int:
        self.notes.append(text)
        return len(self.notes)

    def fail(self) -> None:
        raise TerminalError("always")

    def remind(self, ctx: Context, seconds: float | None) -> None:
        note = ctx.actor(Diary, ctx.id).note
        note.unschedule() if seconds is None else note.schedule(after=seconds)("reminder")


@pytest.fixture
def system(system):
    system.start(app)
    return system


def notes_after(system, **duration):
    system.advance(**duration)
    return app.state(system.client, "Diary/ann").notes


def test_a_one_time_scheduled_call_is_replaced_only_by_a_call_with_the_same_name(system):
    note = system.client.actor(Diary, "ann").note
    note.schedule(after=5)("a")
    note.schedule(after=timedelta(seconds=6))("b")
    note.schedule(after=7, name="n")("replaced")
    note.schedule(at=system.now + timedelta(seconds=8), name="n")("c")
    note.schedule(after=9, name="m")("cancelled")
    note.unschedule("m")
    assert notes_after(system, seconds=4) == []
    assert notes_after(system, hours=1) == ["a", "b", "c"]


def test_setting_the_same_interval_schedule_again_does_not_delay_its_next_call(system):
    note = system.client.actor(Diary, "ann").note
    for _ in range(4):
        note.schedule(every=100)("tick")
        system.advance(seconds=80)
    note.unschedule()
    assert notes_after(system, hours=1) == ["tick"] * 3


@pytest.mark.part("programs")
def test_a_schedule_that_merges_makes_one_call_for_several_missed_due_times(system):
    system.client.actor(Diary, "ann").note.schedule(cron="*/10 * * * *", merge=True)("tick")
    assert notes_after(system, minutes=30) == ["tick"] * 3
    system.stop(app)
    system.advance(hours=2)
    system.start(app)
    assert notes_after(system, minutes=10) == ["tick"] * 5


def test_an_actor_sets_and_cancels_its_own_schedules_without_adding_messages_to_its_session(system):
    for seconds in (5, None, 6):
        system.client.actor(Diary, "ann").remind(seconds)
    assert notes_after(system, minutes=1) == ["reminder"]
    assert system.client.heads(["Diary/ann"]) == {"Diary/ann": 3}


def test_a_repeating_schedule_continues_after_a_failed_call_becomes_a_dead_letter(system):
    system.client.actor(Diary, "ann").fail.schedule(every=10)()
    system.advance(seconds=35)
    assert len(system.client.history("failed")) == 3


def test_repeating_an_idempotency_key_returns_the_original_result_for_a_day(system):
    note = system.client.actor(Diary, "ann").note
    assert [note.options(key=f"k{k}")("x") for k in range(40)] == [*range(1, 41)]
    system.advance(hours=23, minutes=59)
    assert note.options(key="k0")("x") == 1
    system.advance(minutes=2)
    assert note.options(key="k0")("x") == 41


def test_schedules_are_listed_although_their_arguments_no_longer_fit(system):
    @App("diary").actor(name="Diary")
    @dataclass
    class Changed:
        def note(self, words: str) -> None: ...

        def remind(self, seconds: list[str]) -> None: ...

        def fail(self, why: str) -> None: ...

    old, new = system.client.actor(Diary, "ann"), system.client.actor(Changed, "ann")
    old.note.schedule(after=60)("x")
    old.remind.schedule(after=60)(1.5)
    old.fail.schedule(after=60)()
    listed = [one.arguments for method in (new.note, new.remind, new.fail) for one in method.schedules()]
    assert listed == [{"text": "x"}, {"seconds": 1.5}, {}]
