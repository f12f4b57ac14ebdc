"""A call's idempotency key holds for 24 hours after the call has ended, whatever happens meanwhile, and then expires."""

from dataclasses import dataclass

import pytest

from moving import export_to, load
from trilogue import App, Context, RetryPolicy, retried
from trilogue.client import ConflictingKey, NoResult
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app, audit = App("bank"), App("audit")
paid = []
HOUR_S = 3600
TRIMMING_CALLS = 140  # Enough for the worker to trim all earlier commits.


@app.actor
@dataclass
class Account:
    visits: int = 0

    async def pay(self, ctx: Context, hours: float = 0, forgets: bool = False) -> int:
        if hours:
            await ctx.sleep("review", hours * HOUR_S)
        await ctx.once("pay", paid.append, ctx.id)
        if forgets:
            ctx.forget()
        return len(paid)

    @retried(RetryPolicy(attempts=1))
    def fail(self) -> None:
        paid.append("attempt")
        raise RuntimeError("refused")

    def visit(self) -> None:
        self.visits += 1

    def close(self, ctx: Context) -> None:
        ctx.forget()


@audit.on("Account/*")
def note(event, ctx: Context) -> None:
    ctx.state = event.seq


@pytest.fixture
def system():
    paid.clear()
    with TestSystem(app) as system:
        yield system


def ann(system):
    return system.client.actor(Account, "ann")


def keep_busy(system):
    for _ in range(TRIMMING_CALLS):
        ann(system).visit()


def runs_again(system, *arguments, method="pay"):
    before = len(paid)
    getattr(ann(system), method).options(key="7").send(*arguments)
    system.settle()
    return len(paid) > before


MEANWHILE = {
    "nothing": lambda system: None,
    "many calls": keep_busy,
    "forget": lambda system: system.client.forget("Account/ann"),
    "ctx.forget": lambda system: ann(system).close(),
    "trim": lambda system: system.client.trim("Account/ann", before=2),
    "crash": lambda system: (system.crash(), keep_busy(system)),
}


@pytest.mark.sampled("core")
@pytest.mark.parametrize("hours", [0, 0.1, 5, 60])
@pytest.mark.parametrize("meanwhile", MEANWHILE)
def test_a_key_holds_for_a_day_after_its_call_has_ended(system, meanwhile, hours):
    pay = ann(system).pay.options(key="7")
    seq = pay.send(hours).seq
    system.advance(hours=hours)
    assert paid == ["ann"]
    system.advance(hours=2)
    MEANWHILE[meanwhile](system)
    system.advance(hours=21, minutes=59)
    assert pay.send(hours).seq == seq
    system.advance(hours=3)
    assert pay.send(hours).seq > seq


def test_the_key_of_a_call_that_forgets_its_actor_holds_and_its_repeat_raises(system):
    pay = ann(system).pay.options(key="7")
    assert pay(forgets=True) == 1
    ann(system).close()
    with pytest.raises(NoResult):
        pay(forgets=True)
    with pytest.raises(ConflictingKey):
        pay(hours=1)
    assert (paid, system.client.history("Account/ann")) == (["ann"], [])


@pytest.mark.part("programs")
def test_a_key_expires_although_later_calls_are_late(system):
    ann(system).pay.options(key="7")()
    for _ in range(5):
        ann(system).pay.start(5)
        system.advance(hours=5)
    keep_busy(system)
    assert runs_again(system)


@pytest.mark.part("programs")
def test_the_key_of_a_parked_call_counts_from_when_it_is_skipped(system):
    system.allow_failures()
    assert runs_again(system, method="fail")
    system.advance(days=3)
    system.skip("Account/ann")
    keep_busy(system)
    system.advance(hours=23)
    assert not runs_again(system, method="fail")


def test_another_apps_handler_does_not_end_a_call_that_waits_for_its_worker(system):
    system.stop(app)
    system.start(audit)
    seq = ann(system).pay.options(key="7").send().seq
    system.advance(days=3)
    assert ann(system).pay.options(key="7").send().seq == seq


@pytest.mark.part("programs")
@pytest.mark.parametrize("meanwhile", ["many calls", "forget", "ctx.forget"])
def test_a_key_holds_after_a_move(system, meanwhile, tmp_path):
    seq = ann(system).pay.options(key="7").send(60).seq
    system.advance(hours=61)
    MEANWHILE[meanwhile](system)
    ann(system).visit()
    history = system.client.history("Account/ann")
    system.stop(app)
    export_to(system, tmp_path, last=True)
    with TestSystem(now=system.now) as new:
        load(new, tmp_path)
        assert [one.seq for one in new.client.history("Account/ann")] == [one.seq for one in history]
        new.start(app)
        new.advance(hours=22)
        assert ann(new).pay.options(key="7").send(60).seq == seq
