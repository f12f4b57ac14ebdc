"""Random methods that move money keep all of what they did, or nothing.

A method is a list of statements, which an account interprets. It has the usual slips, and its services fail, until an operator
deploys a repair. Its customer clicks each approval twice, and orders again after any error but the method's own refusal.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import pytest

from sizes import full_size
from trilogue import App, CallFailed, Context, TerminalError
from trilogue.testing import TestSystem

pytestmark = [pytest.mark.part("gate"), pytest.mark.guarantee("G12"), pytest.mark.real_clock]

app = App("payments")
PEERS = "bob", "cy"
MOVES = "pay", "pay", "approved", "approved", "send", "send", "child", "start", "look"
TROUBLES = "outage", "step refuses", "child refuses", "refuse"
ORDERS = 4
REPAIRS_MAX = 6


class Statement(NamedTuple):
    kind: str
    number: int  # It is unique, and is the amount too.
    peer: str
    has_finally: bool


def generate(random, order):
    kinds = [*random.choices(MOVES, k=random.randint(2, 4)), *random.choices(TROUBLES, k=random.randint(0, 1))]
    kinds += random.choices(MOVES, k=random.randint(0, 1))
    return [Statement(kind, 10 * order + at + 1, random.choice(PEERS), random.random() < 0.3) for at, kind in enumerate(kinds)]


@dataclass
class World:
    method: list[Statement] = field(default_factory=list)
    is_repaired: bool = False
    keys: defaultdict = field(default_factory=lambda: defaultdict(set))  # The provider's, by payment. A refund is negative.

    async def charge(self, amount, key):
        self.keys[amount].add(key)

    async def serve(self, kind):
        if not self.is_repaired and kind != "log":
            raise ConnectionError if kind == "outage" else TerminalError("declined")


@app.resource
def outside():
    raise NotImplementedError("each run passes its own World")


class Refused(TerminalError):
    pass


@app.actor
@dataclass
class Account:
    balance: int = 0
    done: set[int] = field(default_factory=set)

    def deposit(self, amount: int) -> None:
        self.balance += amount

    def look(self) -> int:
        return self.balance

    async def check(self, ctx: Context) -> None:
        await ctx.resource(outside).serve("refusal")

    async def run(self, ctx: Context) -> None:
        world, undo, sends, questions = ctx.resource(outside), [], [], 0

        async def perform(kind, number, peer, _):
            nonlocal questions
            other = ctx.actor(Account, peer)
            if kind == "approved":
                questions += 1
                name = f"approve {number}" if world.is_repaired and questions > 1 else "approve"
                kind = "pay" if await ctx.receive(name, bool, timeout=60) else "look"
            if kind in ("pay", "send", "child", "start"):
                self.balance -= number
                self.done.add(number)
            match kind:
                case "pay":
                    await ctx.once(f"pay {number}", world.charge, number, ctx.step_key)
                    undo.append(lambda: ctx.once(f"refund {number}", world.charge, -number, ctx.step_key))
                case "send" if world.is_repaired:
                    sends.append((other, number))
                case "send":
                    other.deposit.send(number)
                case "child" | "start":
                    await (other.deposit if kind == "child" else other.deposit.start)(number)
                    undo.append(lambda: other.deposit(-number))
                case "look":
                    await other.look.options(name=str(number))()
                case "child refuses":
                    await other.check()
                case "refuse":
                    for one in undo:
                        await one()
                    raise Refused("undone")
                case _:
                    await ctx.once(f"serve {number}", world.serve, kind)

        for statement in (one for one in world.method if one.number not in self.done):
            try:
                await perform(*statement)
            finally:
                if statement.has_finally:
                    await ctx.once(f"log {statement.number}", world.serve, "log")
        for other, number in sends:
            other.deposit.send(number)


def order(system, world):
    """Make the call, and repair it if it stalls. Return whether the customer has an answer."""
    handle = system.client.actor(Account, "ann").run.start()
    for _ in range(2):
        handle.signal("approve", True)
    for _ in range(REPAIRS_MAX):
        system.advance(minutes=5)
        if handle.done():
            break
        world.is_repaired = True
        system.retry("Account/ann", anyway=True)
    assert handle.done(), system.failures
    try:
        handle.result()
    except CallFailed as error:
        return isinstance(error, Refused)
    return True


@pytest.mark.filterwarnings("ignore:.*never got the signal")
@pytest.mark.parametrize("seed", [*range(5), *map(full_size, range(5, 60))])
def test_money_is_conserved_and_no_payment_has_two_keys(seed):
    random, world = Random(seed), World()
    with TestSystem(app, resources={outside: world}) as system:
        system.allow_failures()
        for number in range(ORDERS):
            world.method, world.is_repaired = generate(random, number), False
            if not order(system, world):
                world.is_repaired = True
                assert order(system, world), world.method
            system.settle()
            balances = [system.client.actor(Account, name).look() for name in ("ann", *PEERS)]
            assert [amount for amount, keys in world.keys.items() if len(keys) > 1] == [], world.method
            assert sum(balances) + sum(world.keys) == 0, world.method
            unapproved = [one.number for one in world.method if one.kind == "approved"][1:]
            assert world.keys.keys().isdisjoint(unapproved), world.method
