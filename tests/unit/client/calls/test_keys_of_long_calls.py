"""A call's key lasts as long as the call, on the test system's clock."""

from dataclasses import dataclass

import pytest

from trilogue.client import ConflictingKey
from trilogue.cluster import App, Context, TerminalError

pytestmark = pytest.mark.real_clock

app = App("kilns")
audit = App("audit")
audit.on("Kiln/*")(lambda event, ctx: None)


@app.actor
@dataclass
class Kiln:
    firings: int = 0

    async def fire(self, ctx: Context, hours: int) -> int:
        await ctx.sleep("cool", hours * 3600)
        self.firings += 1
        return self.firings

    def crack(self) -> None:
        raise TerminalError("cracked")


@pytest.mark.parametrize("form", ["start", "send"])
def test_sleeping_and_queued_calls_keep_their_keys(system, form):
    system.start(app, audit)
    calls = [getattr(system.client.actor(Kiln, "a").fire.options(key=key), form) for key in "xy"]
    for _ in range(3):
        assert [call(100).seq for call in calls] == [1, 2]
        system.advance(hours=25)
    with pytest.raises(ConflictingKey):
        calls[0](1)


def test_a_parked_call_keeps_its_key(system):
    system.start(app)
    system.allow_failures()
    for _ in range(2):
        assert system.client.actor(Kiln, "a").crack.options(key="x").send().seq == 1
        system.advance(hours=25)


def test_before_the_first_deploy_only_a_call_keeps_its_key(system):
    for seq in (1, 2):
        assert system.client.actor(Kiln, "a").fire.options(key="x").start(1).seq == 1
        assert system.client.send("room/a", b"hello", key="x").seq == seq
        system.advance(hours=25)


@pytest.mark.parametrize(("hours", "expiry_hours"), [(2, 26), (23, 47), (30, 54)])
def test_the_lifetime_of_a_long_calls_key_starts_at_its_end(system, hours, expiry_hours):
    system.start(app, audit)
    fire = system.client.actor(Kiln, "a").fire
    fire.options(key="x").start(hours)
    fire.start(5)
    system.advance(hours=expiry_hours - 0.1)
    assert fire.options(key="x")(hours) == 1
    system.advance(hours=0.2)
    assert fire.options(key="x").start(hours).seq == 3


def test_the_key_of_a_skipped_and_forgotten_call_holds_for_a_day(system):
    system.start(app)
    fire = system.client.actor(Kiln, "a").fire.options(key="x")
    fire.start(100)
    system.advance(hours=25)
    system.skip("Kiln/a")
    system.client.forget("Kiln/a")
    system.advance(hours=23.9)
    assert fire.start(100).seq == 1
    system.advance(hours=1.5)
    assert fire.start(100).seq == 2
