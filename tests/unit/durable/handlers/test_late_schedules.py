"""What a schedule does when the actor that sets it handles its calls late."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

import pytest

from trilogue.cluster import App, Context

pytestmark = pytest.mark.real_clock

app = App("auctions")
HOUR = timedelta(hours=1)


@app.actor
@dataclass
class Auction:
    log: list[str] = field(default_factory=list)
    closed: list[datetime] = field(default_factory=list)

    def open(self, ctx: Context, form: str, end: datetime) -> None:
        forms = {
            "at": {"at": end},
            "every": {"at": end, "every": 24 * HOUR},
            "cron": {"cron": f"0 {end.hour} * * *"},
            "after": {"after": HOUR},
        }
        ctx.actor(self).close.schedule(**forms[form], name="end")()

    def bid(self, name: str) -> None:
        self.log.append(name)

    def close(self, ctx: Context) -> None:
        self.log.append("closed")
        self.closed.append(ctx.now)

    def spin(self, ctx: Context, turns: int) -> None:
        self.log.append("spin")
        if turns and "stop" not in self.log:
            ctx.actor(self).spin.schedule(at=ctx.now)(turns - 1)


def run_late(system, *forms):
    """Store the calls over three hours, and only then start a worker. Return the wanted end and the state."""
    auction = system.client.actor(Auction, "a")
    end = system.now.replace(minute=0, second=0, microsecond=0) + 2 * HOUR
    for k, form in enumerate(forms, 1):
        auction.open.send(form, end + (len(forms) - k) * 9 * HOUR)
    auction.bid.send("early")
    system.advance(hours=3)
    auction.bid.send("late")
    system.start(app)
    system.settle()
    return end, app.state(system.client, "Auction/a")


@pytest.mark.parametrize("forms", [["at"], ["every"], ["cron"], ["every", "every"], ["cron", "cron"]], ids=" replaces ".join)
def test_a_time_keeps_its_place_among_the_calls(system, forms):
    end, state = run_late(system, *forms)
    assert state == Auction(["early", "closed", "late"], [end])


def test_a_delay_is_not_shortened(system):
    _, state = run_late(system, "after")
    assert state.closed == []
    system.advance(hours=1)
    assert app.state(system.client, "Auction/a").log == ["early", "late", "closed"]


def test_a_call_that_keeps_scheduling_itself_for_its_own_time_lets_waiting_calls_run(system):
    auction = system.client.actor(Auction, "a")
    auction.spin.send(20)
    system.advance(seconds=1)
    auction.bid.send("stop")
    system.advance(seconds=1)
    system.start(app)
    system.settle()
    assert app.state(system.client, "Auction/a").log == ["spin", "spin", "stop", "spin"]
