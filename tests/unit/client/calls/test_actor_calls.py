"""Calls to durable actors, through a real client, SessionActor, store and worker on a virtual clock."""

import asyncio
import copy
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal

import pydantic
import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.limits import tuned
from trilogue.client import (
    CallFailed,
    CallTimeout,
    ClientClosed,
    ConflictingKey,
    InvalidArguments,
    InvalidSession,
    MessageTooLarge,
    NoResult,
    SessionParked,
    UsageError,
)
from trilogue.client.client import parts_of
from trilogue.cluster import App, Context, DeadLetter, RetryPolicy, TerminalError, read_only, retried
from trilogue.durable.management import operator_commands

pytestmark = pytest.mark.quick

app = App("bank")
attempts: list[str] = []


class Overdrawn(ValueError):
    def __init__(self, missing: Decimal, *, currency: str) -> None:
        super().__init__(f"{missing} {currency} are missing")
        self.missing = missing


@dataclass
class Entry:
    day: date
    tags: set[str]


@app.actor(retry=RetryPolicy(attempts=3, first_delay_s=0.1))
@dataclass
class Account:
    balance: Decimal = Decimal(0)
    notes: list[str] = field(default_factory=list)

    def deposit(self, amount: Decimal) -> Decimal:
        self.balance += amount
        return self.balance

    async def transfer(self, ctx: Context, to: str, amount: Decimal) -> None:
        self.balance -= amount
        ctx.actor(Account, to).deposit.send(amount)
        if self.balance < 0:
            raise TerminalError("not enough money")

    def withdraw(self, amount: Decimal) -> Decimal:
        self.balance -= amount
        if self.balance < 0:
            raise Overdrawn(-self.balance, currency="EUR")
        return amount

    def note(self, text: str = "none") -> None:
        self.notes.append(text)

    def echo(self, entry: Entry, *, key=None) -> tuple[Entry, object]:
        return entry, key

    def pad(self, size: int) -> bytes:
        self.balance += 1
        return bytes(size)

    def lie(self) -> int:
        self.balance += 1
        return "one"

    async def wait(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        self.balance += 1
        return "done"

    @retried(RetryPolicy(attempts=5, first_delay_s=2, timeout_s=1, dead_letter="failed"))
    async def flaky(self, ctx: Context, failures: int, hangs: bool = False) -> int:
        attempts.append(ctx.key)
        if attempts.count(ctx.key) <= failures:
            await asyncio.sleep(hangs * 100)
            raise ConnectionError("the service is down")
        return attempts.count(ctx.key)

    def collect(self, ctx: Context, source: str, amount: Decimal) -> None:
        ctx.actor(Account, source).withdraw.options(reply_to=self.deposit, on_error=Account.note).send(amount)

    async def block(self, ctx: Context) -> None:
        await ctx.actor(Account, ctx.id).deposit(Decimal(1))

    @read_only
    def statement(self, ctx: Context) -> tuple[str, Decimal]:
        return ctx.id, self.balance

    @read_only
    def cheat(self) -> None:
        self.balance += 1


@app.actor(name="cart")
class Cart(pydantic.BaseModel):
    items: list[str] = []

    def add(self, item: str) -> int:
        self.items.append(item)
        return len(self.items)


async def state(system: System, name: str = "ann") -> Account:
    return await app.state(system.client, f"Account/{name}")


@in_system
async def test_each_concurrent_caller_gets_the_result_of_its_own_call(system):
    async with system.working(app), system.new_client() as other:
        refs = [client.actor(Account, "ann") for client in (system.client, other)]
        results = await asyncio.gather(*(refs[k % 2].deposit(Decimal(1)) for k in range(300)))
        assert sorted(results) == [*range(1, 301)]
        assert results[::2] == sorted(results[::2])
        assert await system.client.actor(Cart, "a/b ü\n" * 30)[Cart.add]("tea") == 1


@in_system
async def test_arguments_and_results_keep_their_types(system):
    entry = Entry(date(2030, 1, 2), {"a", "b"})
    async with system.working(app):
        ann = system.client.actor(Account, "ann")
        assert await ann.echo(entry, key=(Decimal("1.10"), 1 << 70, entry)) == (entry, (Decimal("1.10"), 1 << 70, entry))
        assert repr(await ann.deposit(amount=2)) == "Decimal('2')"


@in_system
async def test_wrong_calls_are_refused_before_anything_is_stored(system):
    ann = system.client.actor(Account, "ann")
    for arguments, named, text in [
        ((), {}, "missing a required argument: 'amount'"),
        ((1, 2), {}, "too many"),
        (("10",), {}, "amount: the value is a str, but Decimal is declared"),
        ((1,), {"key": "k"}, r"deposit.options\(key=…\)"),
    ]:
        with pytest.raises(InvalidArguments, match=text):
            await ann.deposit(*arguments, **named)
    with pytest.raises(AttributeError, match="no public method 'depossit'"):
        await ann.depossit(1)
    with pytest.raises(UsageError, match=r"no public method Cart\.add"):
        ann[Cart.add]
    with pytest.raises(UsageError, match="Entry is not an actor class"):
        system.client.actor(Entry, "ann")
    for bad in (7.5, True, "", "x" * 255):
        with pytest.raises(InvalidSession):
            system.client.actor(Account, bad)
    assert await system.bodies("Account/ann") == []


@pytest.mark.guarantee("G12")
@in_system
async def test_an_exception_ends_its_call_at_once_and_changes_nothing(system):
    async with system.working(app):
        ann = system.client.actor(Account, "ann")
        calls = (
            ann.deposit(5),
            ann.withdraw(7),
            ann.transfer("bob", 6),
            ann.lie(),
            ann.pad(65 << 20),
            ann.block(),
            ann.deposit(1),
        )
        first, overdrawn, terminal, lie, large, block, last = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, last) == (5, 6)
        for error in (overdrawn, copy.copy(overdrawn)):  # `copy` uses the pickle protocol, as Ray does.
            assert isinstance(error, Overdrawn)
            assert isinstance(error, CallFailed)
            assert (str(error), error.type_name, error.missing) == ("2 EUR are missing", "Overdrawn", 2)
            assert error.traceback.splitlines()[1].endswith("in withdraw")
        assert isinstance(terminal, TerminalError)
        assert "the result of Account.lie: the value is a str" in str(lie)
        assert isinstance(large, MessageTooLarge)
        assert "Account/ann -> Account/ann" in str(block)
        assert await system.bodies("Account/bob") == await system.bodies("Account/other") == []


@in_system
async def test_a_message_that_is_not_a_call_does_not_block_the_actor(system):
    async with system.working(app):
        ann = system.client.actor(Account, "ann")
        for body in (b"", b"hello", b"\x95\x01\xa7deposit\x81\xa6amount\x05\xc2\xc0"):
            with pytest.raises(UsageError, match=r"is not a call|unexpected argument"):
                await ann.deposit.result((await system.client.send("Account/ann", body)).seq)
        assert await ann.deposit(1) == 1


@pytest.mark.guarantee("G13")
@in_system
async def test_results_stay_available_to_other_clients_without_a_worker(system):
    ann = system.client.actor(Account, "ann")
    async with system.working(app):
        for k in range(1, 201):
            assert await ann.deposit.options(key=f"k{k}")(1) == k
            if k % 70 == 0:
                await ann.note.send()
        large = await ann.pad.start(100_000)
        assert await large.result() == bytes(100_000)
    async with system.new_client() as other:
        ann = other.actor(Account, "ann")
        assert await asyncio.gather(*(ann.deposit.options(key=f"k{k}")(1) for k in range(1, 201))) == [*range(1, 201)]
        assert [await ann.deposit.result(seq) for seq in (1, 33, 70, 72, 202)] == [1, 33, 70, 71, 200]
        assert await ann.pad.result(large.seq) == bytes(100_000)
        for seq in (71, 999):
            with pytest.raises(NoResult):
                await ann.deposit.result(seq)
        with pytest.raises(ConflictingKey):
            await ann.deposit.options(key="k1")(2)
    assert (await state(system)).balance == 201


@pytest.mark.guarantee("G12")
@in_system
async def test_a_call_that_times_out_still_runs_once(system):
    ann = system.client.actor(Account, "ann")
    with pytest.raises(CallTimeout, match="may still run") as raised:
        await ann.deposit.options(timeout_s=7)(3)
    async with system.new_client() as other:
        abandoned = asyncio.ensure_future(other.actor(Account, "ann").deposit(4))
        await asyncio.sleep(1)
    with pytest.raises(ClientClosed, match="may still run"):
        await abandoned
    waiting = asyncio.ensure_future(ann.deposit.result(raised.value.seq))
    await asyncio.sleep(1)
    async with system.working(app):
        assert await waiting == 3
        assert await ann.deposit(0) == 7


@pytest.mark.guarantee("G13")
@in_system
async def test_a_caller_gets_its_result_despite_a_lost_connection_and_a_stopped_worker(system):
    ann = system.client.actor(Account, "ann")
    async with system.working(app) as first:
        calls = asyncio.gather(ann.wait(3), ann.deposit(1))
        await asyncio.sleep(1)
        first.cancel()
        for link in parts_of(system.client).links._links.values():
            link.connection.close("a test closes it")
    async with system.working(app):
        assert await calls == ["done", 2]


@in_system
async def test_a_method_with_a_retry_policy_is_retried_before_its_caller_gets_the_error(system):
    async with system.working(app):
        ann = system.client.actor(Account, "flaky")
        assert await ann.flaky(4) == 5
        with pytest.raises(ConnectionError, match="the service is down"):
            await ann.flaky(5)
        with pytest.raises(TimeoutError, match="longer than 1 s") as raised:
            await ann.flaky(5, hangs=True)
        assert not isinstance(raised.value, CallTimeout)
        assert await ann.deposit(1) == 1
        assert [DeadLetter.from_bytes(body).seq for body in await system.bodies("failed")] == [2, 3]


@in_system
async def test_a_failing_one_way_call_parks_its_actor_until_it_is_skipped(system):
    async with system.working(app):
        ann = system.client.actor(Account, "ann")
        ack = await ann.withdraw.send(1)
        with pytest.raises(SessionParked, match="1 EUR are missing"):
            await app.state(system.client, "Account/ann", after=ack)
        behind = await ann.deposit.start(2)
        await operator_commands.order(system.client, "bank", "Account/ann", "skip")
        assert await behind.result() == 2


@pytest.mark.guarantee("G13")
@in_system
async def test_the_result_or_error_of_a_call_between_actors_goes_to_the_reply_method(system):
    async with system.working(app):
        ann, bob = (system.client.actor(Account, name) for name in ("ann", "bob"))
        await bob.deposit(5)
        await asyncio.gather(ann.collect("bob", 3), ann.collect("bob", 3))
        while not (await state(system)).notes:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await state(system) == Account(Decimal(3), ["Overdrawn: 1 EUR are missing"])
        assert (await state(system, "bob")).balance == 2


@in_system
async def test_a_client_cannot_make_an_actor_reply_to_another_session(system):
    forged = b"\x95\x02\xa4note\x80\xc2\x92\x93\xa6secret\xa1m\xa1p\xc0"
    async with system.working(app):
        ack = await system.client.send("Account/ann", forged, sender="@bank/Account/bob")
        assert (await app.state(system.client, "Account/ann", after=ack)).notes == ["none"]
        await system.client.actor(Account, "ann").note()
        assert await system.bodies("secret") == []


@pytest.mark.guarantee("G14")
@in_system
async def test_a_read_only_call_sees_the_effects_of_every_completed_call(system):
    """The read-only call itself is not stored."""
    ann = system.client.actor(Account, "ann")
    with pytest.raises(CallTimeout, match="bank has no worker"):
        await ann.statement.options(timeout_s=2)()
    async with system.working(app):
        assert await ann.statement() == ("ann", 0)
        for k in range(1, 4):
            await ann.deposit(1)
            assert await ann.statement() == ("ann", k)
        slow = await ann.wait.start(30)
        assert await ann.statement() == ("ann", 3)
        await slow.result()
        with pytest.raises(UsageError, match="is read-only, but has changed the state"):
            await ann.cheat()
    async with system.working(app):
        assert await asyncio.gather(*(ann.statement() for _ in range(50))) == [("ann", 4)] * 50
    assert len(await system.bodies("Account/ann")) == 4


@pytest.mark.guarantee("G14")
@in_system
async def test_a_read_only_call_sees_the_commits_of_a_competing_worker(system):
    ann = system.client.actor(Account, "ann")
    async with system.working(app), system.working(app, is_rival=True):
        for k in range(1, 30):
            await ann.deposit(1)
            assert await ann.statement() == ("ann", k)


@in_system
async def test_actors_that_await_each_other_do_not_pause_the_feed(system: System) -> None:
    relays = App("relays")

    @relays.actor
    @dataclass
    class Relay:
        async def forward(self, ctx: Context) -> str:
            await asyncio.sleep(10)  # By now the checkpoint is overdue.
            return await ctx.actor(Relay, f"{ctx.id}'").echo()

        def echo(self, ctx: Context) -> str:
            return ctx.id

    limits = tuned(checkpoint_sessions_max=4, calls_at_once_max=8)
    async with system.working(relays, limits=limits):
        results = await asyncio.gather(*(system.client.actor(Relay, k).forward() for k in range(30)))
    assert results == [f"{k}'" for k in range(30)]
