"""Actor classes in a `TestSystem`: schedules, method timeouts, and calls across crashes."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from trilogue.client import CallFailed
from trilogue.cluster import App, Context, RetryPolicy, read_only, retried
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("bank")


@app.actor
@dataclass
class Account:
    balance: int = 0

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    def transfer(self, ctx: Context, to: str, amount: int) -> None:
        self.balance -= amount
        ctx.actor(Account, to).deposit.send(amount)

    @read_only
    def statement(self) -> int:
        return self.balance

    @retried(RetryPolicy(attempts=3, first_delay_s=600, max_delay_s=600, timeout_s=3_600))
    async def audit(self) -> None:
        await asyncio.sleep(7_200)


def test_a_cron_schedule_fires_at_its_times(system):
    system.start(app)
    midnight = system.now.replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)
    system.advance(to=midnight)
    ann = system.client.actor(Account, "ann")
    ann.deposit.schedule(cron="0 9 * * *")(1)
    system.advance(days=2, hours=8, minutes=59)
    assert ann.statement() == 2
    system.advance(minutes=1)
    assert ann.statement() == 3


def test_advancing_the_clock_triggers_the_timeouts_and_retries_of_a_started_call(system):
    system.start(app)
    handle = system.client.actor(Account, "ann").audit.start()
    system.advance(minutes=20)
    with pytest.raises(CallFailed, match="took longer than 3600 s"):
        handle.result()


@pytest.mark.part("programs")
def test_a_transfer_is_applied_once_at_every_crash_point(system):
    crashed = set()

    @at_every_crash_point
    def transfer(system):
        ann, bob = (system.client.actor(Account, name) for name in ("ann", "bob"))
        ann.transfer("bob", 3)
        assert ann.statement() == -3
        system.settle()
        assert bob.statement() == 3
        crashed.update((one.at, one.session) for one in system.crashes)

    system.start(app)
    transfer(system)
    assert len(crashed) == 6


def test_sleeping_calls_under_a_concurrency_cap_finish_despite_a_worker_crash(system):
    capped, running = App("capped"), []

    @capped.actor(concurrency=2)
    @dataclass
    class Mailer:
        peak: int = 0

        async def mail(self) -> None:
            running.append(self)
            self.peak = len(running)
            try:
                await asyncio.sleep(600)
            finally:
                running.pop()

    system.start(capped)
    system.crash(at="before_commit")
    for k in range(6):
        system.client.actor(Mailer, str(k)).mail.send()
    system.settle()
    assert {capped.state(system.client, f"Mailer/{k}").peak for k in range(6)} <= {1, 2}
