"""Deploys, failing schedules and actors that expire need no operator."""

from dataclasses import dataclass

import pytest

from trilogue.client import Client, HistoryTrimmed, SyncClient, UsageError
from trilogue.cluster import App, Context, DeadLetter, RetryPolicy, retried
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock

app, old, new = App("site"), App("deployed"), App("deployed")
HASTY = RetryPolicy(attempts=1, dead_letter="failed")


@old.actor(name="Order", retry=HASTY)
@dataclass
class OldOrder:
    audits: int = 0

    def audit(self) -> None:
        self.audits += 1


@old.actor(name="Plain")
@dataclass
class OldPlain(OldOrder):
    pass


@new.actor(retry=HASTY)
@dataclass
class Order:
    audits: int = 0

    def audit(self, times: int = 1) -> None:
        self.audits += times

    def added(self) -> None:
        self.audits += 10


@new.actor
@dataclass
class Plain(Order):
    pass


@app.actor
@dataclass
class Feed:
    url: str = "gone"

    def poll(self) -> None:
        raise ConnectionError

    def move(self, url: str) -> None:
        self.url = url


@app.actor(retry=RetryPolicy(dead_letter="failed"))
@dataclass
class Mailer:
    @retried(RetryPolicy(attempts=2, first_delay_s=0))
    def deliver(self) -> None:
        raise ConnectionError


@app.actor
@dataclass
class Visit:
    pages: int = 0

    def view(self, ctx: Context) -> int:
        self.pages += 1
        ctx.actor(self).view.schedule(after=3600, name="again")()
        return self.pages

    def leave(self, ctx: Context) -> int:
        ctx.forget()
        ctx.send("farewells", b"bye")
        return self.pages

    def changes_its_mind(self, ctx: Context) -> None:
        ctx.forget()
        raise ValueError

    async def through_a_client(self, ctx: Context, in_thread: bool) -> None:
        if in_thread:
            await ctx.once("forget", forget, ctx.session)
        async with Client() as client:
            await client.forget(ctx.session)


def forget(session):
    with SyncClient() as client:
        client.forget(session)


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(("cls", "hours"), [(Order, 0.1), (Plain, 0.1), (Plain, 24)])
def test_calls_that_an_outdated_worker_cannot_run_wait_for_the_deploy(system, cls, hours):
    system.allow_failures()
    system.start(old)
    system.client.actor(cls, "method").added.send()
    system.client.actor(cls, "parameter").audit.send(times=2)
    system.client.actor(cls, "schedule").added.schedule(after=1)()
    system.advance(hours=hours)
    system.start(new)
    for id in ("method", "parameter", "schedule"):
        system.client.actor(cls, id).audit()
    system.settle()
    assert [new.state(system.client, f"{cls.__name__}/{id}").audits for id in ("method", "parameter", "schedule")] == [
        11,
        3,
        11,
    ]
    assert system.failures == system.client.history("failed") == []


@pytest.mark.parametrize("hours", [0.01, 24], ids=["retrying", "parked"])
@pytest.mark.parametrize("schedule", [{"every": 30}, {"after": 30}, {"after": 30, "name": "n"}], ids=str)
def test_unschedule_ends_a_failing_scheduled_call(system, hours, schedule):
    system.allow_failures()
    system.start(app)
    feed = system.client.actor(Feed, "f")
    feed.poll.schedule(**schedule)()
    system.advance(hours=hours)
    feed.move.send("new")
    feed.poll.unschedule("another name")
    system.settle()
    assert len(system.failures) == 1
    feed.poll.unschedule(schedule.get("name"))
    system.settle()
    assert (system.failures, app.state(system.client, "Feed/f").url) == ([], "new")


def test_a_retried_method_uses_the_dead_letter_of_its_class_unless_a_caller_waits(system):
    system.start(app)
    mailer = system.client.actor(Mailer, "m")
    mailer.deliver.send()
    with pytest.raises(ConnectionError):
        mailer.deliver()
    system.settle()
    assert [DeadLetter.from_bytes(one.body).seq for one in system.client.history("failed")] == [1]


@pytest.fixture
def started(system):
    system.start(app)
    return system


@pytest.mark.part("programs")
@at_every_crash_point
def test_an_actor_forgets_itself_with_its_commit(started):
    visit = started.client.actor(Visit, "v")
    assert (visit.view(), visit.view(), visit.leave()) == (1, 2, 2)
    started.advance(days=1)
    assert app.ids(started.client, Visit) == []
    with pytest.raises(HistoryTrimmed):
        started.client.history("Visit/v", after=2)
    assert [one.body for one in started.client.history("farewells")] == [b"bye"]
    assert visit.view() == 1


def test_calls_that_wait_behind_a_forgetting_call_run_on_a_new_state(system):
    visit = system.client.actor(Visit, "v")
    handles = [visit.view.start(), visit.leave.start(), visit.view.start(), visit.view.start()]
    system.start(app)
    system.settle()
    assert [handle.result() for handle in handles[1:]] == [1, 1, 2]


def test_a_call_that_fails_forgets_nothing(started):
    visit = started.client.actor(Visit, "v")
    visit.view()
    with pytest.raises(ValueError, match="changes_its_mind"):
        visit.changes_its_mind()
    assert visit.view() == 2


@pytest.mark.parametrize("in_thread", [False, True])
def test_forgetting_ones_own_session_through_a_client_is_refused(started, in_thread):
    visit = started.client.actor(Visit, "v")
    with pytest.raises(UsageError, match=r"use ctx\.forget"):
        visit.through_a_client(in_thread)
    assert visit.view() == 1
