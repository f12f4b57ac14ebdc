"""Timers, schedules and calls have one order, and `ctx` tells a time that never changes."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from trilogue.client import InvalidRange, UsageError
from trilogue.cluster import App, Context, RetryPolicy, read_only, retried
from trilogue.commits import timers
from trilogue.durable.handlers import timer_table
from trilogue.testing import NotSettled, TestSystem

pytestmark = pytest.mark.real_clock

app = App("diary")
START = datetime(2020, 2, 29, 12, tzinfo=UTC)
attempts = []


@app.actor
@dataclass
class Diary:
    notes: list[str] = field(default_factory=list)

    def note(self, text: str) -> None:
        self.notes.append(text)

    def other(self, text: str) -> None:
        self.notes.append(text)

    def plan(self, ctx: Context, count: int) -> None:
        for k in range(count):
            ctx.actor(self).note.schedule(at=START + timedelta(hours=1))(f"{k}")

    def stamp(self, ctx: Context) -> None:
        self.notes.append(f"{ctx.now.isoformat()} {ctx.random.random()} {ctx.uuid()}")

    @retried(RetryPolicy(attempts=3, first_delay_s=60))
    def unlucky(self, ctx: Context) -> None:
        attempts.append((ctx.attempt, ctx.now, ctx.random.random(), ctx.uuid(), ctx.uuid()))
        raise ValueError

    async def draws_in_a_step(self, ctx: Context) -> None:
        await ctx.once("draw", ctx.uuid)

    def key(self, ctx: Context) -> str:
        self.notes.append(ctx.key)
        return ctx.key

    def drifts(self, ctx: Context) -> None:
        ctx.actor(self).drifts.schedule(after=0.01)()

    @read_only
    def today(self, ctx: Context) -> datetime:
        return ctx.now


@app.on("plain")
def plain(event, ctx):
    ctx.state.setdefault("seen", []).append(event.timer or event.body.decode())
    if event.body == b"set":
        for name in ("z", "a"):
            ctx.later(60, name=name)


@pytest.fixture
def system():
    with TestSystem(app, now=START) as system:
        yield system


def notes(system, id="d"):
    system.settle()
    return app.state(system.client, f"Diary/{id}").notes


def test_a_timer_runs_between_the_calls_that_were_stored_around_its_time_during_an_outage(system):
    diary = system.client.actor(Diary, "d")
    system.stop(app)
    diary.note.schedule(after=60)("first timer")
    diary.note.schedule(after=600)("second timer")
    for k in range(3):
        diary.note.send(f"call {k}")
        system.advance(minutes=6)
    system.start(app)
    assert notes(system) == ["call 0", "first timer", "call 1", "second timer", "call 2"]


def test_schedules_for_one_time_run_in_the_order_in_which_they_were_set(system):
    diary, at = system.client.actor(Diary, "d"), START + timedelta(hours=1)
    diary.other.schedule(at=at, every=3600, name="z")("repeats")
    diary.plan(12)
    diary.note.schedule(at=at, name="a")("named")
    diary.note.schedule(at=at + timedelta(hours=1))("later")
    system.advance(hours=2)
    assert notes(system) == ["repeats", *map(str, range(12)), "named", "repeats", "later"]


def test_a_handlers_timers_for_one_time_fire_in_the_order_in_which_they_were_set(system):
    system.client.send("plain", b"set")
    system.advance(60)
    assert app.state(system.client, "plain")["seen"] == ["set", "z", "a"]


def test_replacing_a_schedule_on_a_past_anchor_keeps_its_times(system):
    note = system.client.actor(Diary, "d").note
    note.schedule(at=START + timedelta(days=1), every=timedelta(days=30), name="monthly")("old")
    system.advance(days=11)
    note.schedule(at=START + timedelta(days=1), every=timedelta(days=30), name="monthly")("new")
    system.advance(days=19)
    assert notes(system) == ["old"]
    system.advance(days=1)
    assert notes(system) == ["old", "new"]


@pytest.mark.part("programs")
def test_setting_a_schedule_does_not_measure_the_others_again(system, monkeypatch):
    measured = []

    def counted(name, timer, size_of=timers.size_of):
        measured.append(name)
        return size_of(name, timer)

    for module in (timers, timer_table):
        monkeypatch.setattr(module, "size_of", counted)
    system.client.actor(Diary, "d").plan(5_000)
    assert 5_000 <= len(measured) < 5_000 * 20


def test_the_time_and_the_random_values_are_equal_in_every_attempt(system):
    attempts.clear()
    system.allow_failures()
    system.client.actor(Diary, "d").unlucky.send()
    system.advance(hours=1)
    assert [number for number, *_ in attempts] == [1, 2, 3]
    [(now, _, first, second)] = {values[1:] for values in attempts}
    assert (now, first.version, first != second) == (START, 4, True)


def test_each_call_has_its_own_random_values_and_a_rebuild_repeats_them(system):
    diary = system.client.actor(Diary, "d")
    diary.stamp()
    diary.stamp()
    diary.stamp.schedule(after=3600)()
    system.client.actor(Diary, "e").stamp()
    system.advance(days=1)
    times, numbers, ids = zip(*(note.split() for note in (*notes(system), *notes(system, "e"))), strict=True)
    assert times[1:3] == (START.isoformat(), (START + timedelta(hours=1)).isoformat())
    assert len({*numbers}) == len({*map(UUID, ids)}) == 4
    assert app.rebuild(system.client, Diary) == (0, 2, {})
    assert diary.today() == START + timedelta(days=1)


def test_stable_random_values_are_refused_inside_a_step(system):
    with pytest.raises(UsageError, match="pass the value to the step"):
        system.client.actor(Diary, "d").draws_in_a_step()


def test_a_key_is_a_header_value_and_is_unchanged_if_it_was_one(system):
    ids = ["plain id", "café", "caf%C3%A9", "王" * 80, 17, UUID(int=5)]
    keys = [system.client.actor(Diary, id).key() for id in ids]
    system.client.actor(Diary, "d").key.schedule(after=1)()
    system.advance(1)
    keys += notes(system)
    assert all(key.isascii() and key.isprintable() and len(key) <= 255 for key in keys)
    assert len({*keys}) == len(keys)
    assert {"diary/Diary/plain id/1", "diary/Diary/caf%C3%A9/1", "diary/Diary/17/1", f"diary/Diary/{UUID(int=5)}/1"} < {*keys}


def test_advance_gives_up_after_its_timeout_if_a_timer_keeps_setting_itself():
    with TestSystem(app, timeout_s=0.5) as system:
        system.client.actor(Diary, "d").drifts()
        with pytest.raises(NotSettled, match="The clock has moved"):
            system.advance(days=365)


def test_the_clock_starts_only_at_a_time_with_a_zone():
    with pytest.raises(InvalidRange, match="time zone"):
        TestSystem(now=datetime(2030, 1, 1))
