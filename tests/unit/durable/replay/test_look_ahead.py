"""A reason announces what going on anyway would run, and no choice runs a recorded operation again under another name."""

import asyncio
import textwrap
from dataclasses import dataclass

import pytest

from trilogue import App, Context, TerminalError
from trilogue.client import UsageError
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

effects = []


def pay(cents, key):
    effects.append(f"pay {cents}")
    return {"cents": cents}


def tell(text, api_key=""):
    effects.append(text)


def score(customer):
    effects.append("score")
    return 3


ORDER = """
receipt = await ctx.once("charge", pay, 10, ctx.step_key)
ctx.emit(receipt["cents"])
await ctx.actor(Card, "a").hold.options(name="deposit")(5)
for month in range(2):
    await ctx.once(f"fee {month}", pay, 1, ctx.step_key)
    await ctx.sleep("month", 100)
await asyncio.gather(ctx.once("mail", tell, "mail", "sk-1"), ctx.once("text", tell, "text"))
if not await ctx.receive("approval", bool):
    raise TerminalError("refused")
await ctx.once("ship", tell, "ship")
"""
PAST = ["pay 10", "hold 5", "pay 1", "pay 1", "mail", "text"]


def shop(*edits):
    app, body = App("shop"), ORDER
    for former, new in edits:
        assert former in body
        body = body.replace(former, new)

    @app.actor
    @dataclass
    class Card:
        def hold(self, cents: int) -> None:
            effects.append(f"hold {cents}")

        def block(self, cents: int) -> None:
            effects.append(f"block {cents}")

    names = {"asyncio": asyncio, "Context": Context, "TerminalError": TerminalError, **globals(), "Card": Card}
    exec(f"async def place(self, ctx: Context) -> None:{textwrap.indent(body, '    ')}", names)
    return app, app.actor(dataclass(type("Order", (), {"place": names["place"], "__module__": __name__})))


@pytest.fixture
def waiting():
    """A system, and an order that waits for its approval."""
    effects.clear()
    app, order = shop()
    with TestSystem(app, replays=False) as system:
        system.allow_failures()
        handle = system.client.actor(order, "1").place.start()
        system.advance(1_000)
        assert sorted(effects) == sorted(PAST)
        effects.clear()
        yield system, handle


def deploy(system, handle, app):
    """Return the reason with which the approved order is parked, if any."""
    system.start(app)
    handle.signal("approval", True)
    system.advance(1_000)
    return next((one.error for one in system.failures), None)


def before(line, added):
    return line, f"{added}\n{line}"


CHARGE, HOLD, GATHER = "receipt = await", 'await ctx.actor(Card, "a")', "await asyncio.gather"
SCORED = 'if await ctx.once("score", score, "ann") > 5:\n    raise TerminalError("fraud")'
RENAMED = '"charge"', '"charge card"'
RENAMES = {
    "step": [RENAMED],
    "step with other arguments": [('"charge", pay, 10, ctx.step_key', '"take", lambda: pay(12, "")')],
    "steps in a loop": [("fee {month}", "fee {month + 2}")],
    "step in a gather": [('"mail", tell', '"letter", tell')],
    "two steps in a gather": [('"mail", tell', '"letter", tell'), ('"text", tell', '"sms", tell')],
    "step and wait": [RENAMED, ('"approval"', '"consent"')],
    "step before an added one": [RENAMED, before(HOLD, SCORED)],
    "step that has moved": [
        ('ctx.once("mail", tell, "mail", "sk-1"), ', ""),
        before(HOLD, 'await ctx.once("m", tell, "mail", "sk-1")'),
    ],
    "step turned into a child": [('ctx.once(f"fee {month}", pay, 1, ctx.step_key)', 'ctx.actor(Card, "b").block(1)')],
    "sleep": [('"month"', '"period"')],
    "open wait": [('"approval"', '"consent"')],
    "child's name": [('"deposit"', '"security"')],
    "child's method": [(".hold.", ".block.")],
    "started child": [('name="deposit")(5)', 'name="security").start(5)')],
}


@pytest.mark.sampled("programs", every=5)
@pytest.mark.parametrize("edits", [pytest.param(one, id=name) for name, one in RENAMES.items()])
def test_no_choice_accepts_a_rename_and_a_rollback_continues_the_call(waiting, edits):
    (system, handle), (app, _) = waiting, shop(*edits)
    [reason] = app.check(system.client).reasons
    assert (reason.needs_choice, app.check(system.client, anyway=[reason.id]).accepted) == (False, 0)
    assert "looks like a rename" in deploy(system, handle, app)
    with pytest.raises(UsageError, match="looks like a rename"):
        system.retry("Order/1", anyway=True)
    assert (deploy(system, handle, shop()[0]), handle.done(), effects) == (None, True, ["ship"])
    assert [one.value for one in handle.events()] == [10]


@pytest.mark.part("programs")
def test_a_choice_that_is_still_open_when_a_rename_arrives_is_withdrawn(waiting):
    system, handle = waiting
    changed, _ = shop(("pay, 10", "pay, 12"))
    assert deploy(system, handle, changed)
    system.stop(changed)
    system.retry("Order/1", anyway=True)
    reason = deploy(system, handle, shop(RENAMED)[0])
    assert ("pass formerly='charge'" in reason, "inside a step" in reason, effects) == (True, False, [])
    assert "has other arguments" in deploy(system, handle, changed)


@pytest.mark.part("programs")
def test_a_rename_that_an_added_step_hides_is_refused_once_that_has_run(waiting):
    system, handle = waiting
    reason = deploy(system, handle, shop(before(CHARGE, SCORED), RENAMED)[0])
    assert "would run step 'score', and whatever the method then does" in reason
    system.retry("Order/1", anyway=True)
    system.settle()
    assert (["looks like a rename" in one.error for one in system.failures], effects) == ([True], ["score"])


ADDITIONS = [
    before(CHARGE, 'await ctx.once("tip", pay, 2, ctx.step_key)\nawait ctx.actor(Card, "b").block(7)'),
    before('    await ctx.sleep("month"', '    await ctx.once(f"remind {month}", tell, "remind")'),
]


@pytest.mark.part("programs")
@pytest.mark.parametrize("command", ["check", "retry"])
def test_the_reason_lists_exactly_what_the_choice_then_runs(waiting, command):
    (system, handle), (app, _) = waiting, shop(*ADDITIONS)
    [reason] = app.check(system.client).reasons
    listed = "would run step 'tip', the call block(cents=7) to 'Card/b', step 'remind 0', step 'remind 1'. "
    assert listed in reason.calls["Order/1"]
    if command == "check":
        assert not app.check(system.client, anyway=[reason.id]).reasons
        assert deploy(system, handle, app) is None
    else:
        assert (listed in deploy(system, handle, app), effects) == (True, [])
        system.retry("Order/1", anyway=True)
    handle.result()
    assert effects == ["pay 2", "block 7", "remind", "remind", "ship"]


@pytest.mark.part("programs")
def test_a_removed_step_and_one_that_is_added_elsewhere_are_no_rename(waiting):
    system, handle = waiting
    removal = 'receipt = await ctx.once("charge", pay, 10, ctx.step_key)', "receipt = {'cents': 10}"
    reason = deploy(system, handle, shop(removal, before(GATHER, 'await ctx.once("note", tell, "note")'))[0])
    assert "step 'charge' is recorded, but the method no longer gets there" in reason
    system.retry("Order/1", anyway=True)
    assert (handle.result(), effects) == (None, ["note", "ship"])


@pytest.mark.part("programs")
def test_an_id_accepts_neither_another_argument_nor_another_addition(waiting):
    system, handle = waiting
    accepted = [('"sk-1"', '"sk-2"'), ADDITIONS[1]]
    further = [('tell, "mail"', 'tell, "letter"')], [("pay, 10", "pay, 99")], [ADDITIONS[0]], [("(5)", "(6)")]
    [first], *others = (shop(*accepted, *more)[0].check(system.client).reasons for more in ([], *further))
    assert len({first.id, *(one.id for [one] in others)}) == 5
    assert ("uncompared='api_key'" in first.calls["Order/1"], "sk-" in first.calls["Order/1"]) == (True, False)
    assert "cents=10" in others[1][0].calls["Order/1"].partition("Now: ")[0]
    assert not shop(*accepted)[0].check(system.client, anyway=[first.id]).reasons
    assert [len(shop(*accepted, *more)[0].check(system.client).reasons) for more in further[1:]] == [1, 1, 1]
    assert "step 'mail' has other arguments (text)" in deploy(system, handle, shop(*accepted, *further[0])[0])
    assert "ship" not in effects


@pytest.mark.parametrize("added", ["while not await ctx.once(str(ctx.uuid()), int):\n    pass", "await asyncio.sleep(86_400)"])
@pytest.mark.part("programs")
def test_a_look_ahead_ends_although_the_method_does_not(waiting, added):
    system, handle = waiting
    edit = before(GATHER, f'await ctx.once("note", tell, "note")\n{added}')
    assert ("would run step 'note'" in deploy(system, handle, shop(edit)[0]), effects) == (True, [])


@pytest.mark.part("programs")
def test_a_look_ahead_emits_nothing_and_stops_no_child():
    def version(*, races):
        app = App("shop")

        @app.actor
        @dataclass
        class Job:
            async def wait(self, ctx: Context) -> None:
                await ctx.receive("done")

            async def run(self, ctx: Context) -> None:
                if races:
                    ctx.emit(await ctx.once("score", score, "ann"))
                child = asyncio.ensure_future(ctx.actor(Job, "child").wait())
                if races:
                    await asyncio.sleep(0)
                    child.cancel()
                await asyncio.wait([child])
                await ctx.once("note", tell, "note")

        return app, Job

    app, job = version(races=False)
    with TestSystem(app, replays=False) as system:
        system.allow_failures()
        handle = system.client.actor(job, "parent").run.start()
        system.advance(10)
        system.start(version(races=True)[0])
        system.advance(60)
        assert handle.progress() == ("parked", (), None, None)
        assert system.client.actor(job, "child").wait.handle(1).progress().status == "suspended"
