"""A call that this code cannot read or continue waits for other code, and no caller can use that to park an actor."""

import pytest

from trilogue.client import CallFailed, InvalidArguments, NoResult

pytestmark = pytest.mark.real_clock
# A call that parks neither accepts nor refuses a signal, so the client waits in real time for as long as it may.
short_verdicts = pytest.mark.bounds(signal_verdict_ms=50)

ORDER = """
@dataclass
class PriceQuote:
    cents: int = 0

class OfferDeclined(Exception):
    pass

def decline():
    raise OfferDeclined

@app.actor
@dataclass
class Pricer:
    def price(self) -> int:
        return 3

@app.actor
@dataclass
class Order:
    label: str = "tea"
    notes: DurableList[str] = field(default_factory=lambda: DurableList(["note"]))

    def create(self) -> str:
        return str(self.label)

    @retried(RetryPolicy(attempts=1, dead_letter="failed"))
    async def place(self, ctx: Context, item: str) -> int:
        try:
            quote = await ctx.once("quote", lambda: paid.append("quote") or PriceQuote(30))
            price = await ctx.actor(Pricer, "1").price()
            try:
                await ctx.once("card", decline)
            except OfferDeclined:
                await ctx.once("invoice", paid.append, "invoice")
            await ctx.receive("size", str)
            self.notes[0]
            await ctx.receive("approval")
            return quote.cents
        except asyncio.CancelledError:
            await ctx.once("refund", paid.append, "refund")
            raise

@app.actor
@dataclass
class Parent:
    async def run(self, ctx: Context) -> int:
        return await ctx.actor(Order, "1").place("tea")
"""
EDITS = {
    "a renamed method": ("def place", "def submit", "no public method 'place'"),
    "a renamed parameter": ("item: str", "article: str", "unexpected argument 'item'"),
    "a new parameter": ("item: str", "item: str, count: int", "missing the argument 'count'"),
    "an argument": ("item: str", "item: int", "item"),
    "a step's result": ("PriceQuote", "Estimate", "step 'quote'"),
    "a step's exception": ("OfferDeclined", "OfferRefused", "step 'card'"),
    "a child's result": ("-> int:\n        return 3", "-> list[int]:\n        return [3]", "call of price"),
    "a signal": ('"size", str', '"size", int', "signal 'size'"),
    "a field": ('label: str = "tea"', "label: int = 0", "label"),
    "an item": (
        '[str] = field(default_factory=lambda: DurableList(["note"]))',
        "[int] = field(default_factory=DurableList)",
        "item",
    ),
}


def begun(shop, caller="client"):
    """Return the handle whose result the caller wants, and that of the order, which waits for its approval."""
    shop.deploy(ORDER)
    shop.order().create()
    if caller == "parent":
        outer = shop.system.client.actor(shop.module.Parent, "1").run.start()
    else:
        outer = shop.order().place.start("tea") if caller == "client" else shop.order().place.send("tea")
    shop.system.settle()
    order = shop.order().place.handle(2)
    order.signal("size", "large")
    shop.system.settle()
    return outer, order


def edited(name):
    old, new, _ = EDITS[name]
    return ORDER.replace(old, new)


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("edit", "caller"), [*((one, "client") for one in EDITS), ("a field", "parent"), ("a signal", "one-way")]
)
@short_verdicts
def test_a_begun_call_that_the_code_cannot_read_is_parked_until_a_rollback(shop, edit, caller):
    outer, order = begun(shop, caller)
    shop.deploy(edited(edit))
    assert order.signal("approval")
    shop.system.advance(hours=3)
    assert EDITS[edit][2] in (reason := shop.reason())
    assert "A fix or a rollback continues the call" in reason
    shop.deploy(ORDER)
    assert caller == "one-way" or outer.result() == 30
    assert (shop.system.failures, shop.system.client.history("failed"), shop.paid) == ([], [], ["quote", "invoice"])


@pytest.mark.part("programs")
def test_a_method_cannot_catch_its_way_past_what_it_cannot_read(shop):
    outer, order = begun(shop)
    shop.deploy(
        edited("a step's result").replace(
            "except asyncio.CancelledError:", "except Exception:\n            raise TerminalError('no')\n        finally:"
        )
    )
    order.signal("approval")
    assert "step 'quote'" in shop.reason()
    shop.deploy(ORDER)
    assert (outer.result(), shop.paid) == (30, ["quote", "invoice"])


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("is_rolled_back", [True, False], ids=["rollback", "skip"])
@pytest.mark.parametrize("edit", ["a renamed parameter", "a step's result", "a signal"])
@short_verdicts
def test_a_stopped_call_stays_parked_until_it_can_compensate_or_is_skipped(shop, edit, is_rolled_back):
    outer, order = begun(shop)
    shop.deploy(edited(edit))
    assert order.signal("approval")
    shop.reason()
    assert order.cancel(running=True)
    assert EDITS[edit][2] in shop.reason()
    if is_rolled_back:
        shop.deploy(ORDER)
    else:
        shop.system.skip("Order/1")
    with pytest.raises(CallFailed if is_rolled_back else NoResult, match="stopped" if is_rolled_back else "skipped"):
        outer.result()
    assert (shop.order().create(), shop.paid) == ("tea", ["quote", "invoice", *["refund"] * is_rolled_back])


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_stop_that_finds_the_obstacle_waits_for_code_that_can_compensate(shop, is_repeated):
    outer, order = begun(shop)
    shop.deploy(edited("a step's result"))
    assert order.cancel(running=True)
    shop.reason()
    if is_repeated:
        order.cancel(running=True)
        shop.reason()
    shop.deploy(ORDER)
    with pytest.raises(CallFailed, match="stopped"):
        outer.result()
    assert "refund" in shop.paid


def test_a_client_gets_an_error_for_a_call_that_has_not_begun_and_parks_nothing(shop):
    shop.deploy(ORDER)
    order = shop.order()
    order.create()
    for edit in ("a renamed method", "an argument", "a field"):
        shop.deploy(edited(edit))
        with pytest.raises((CallFailed, InvalidArguments)):
            order.place("tea")
        assert shop.system.failures == []


@pytest.mark.bounds(signal_verdict_ms=120_000)
def test_a_signal_that_does_not_fit_parks_nothing(shop, recwarn):
    shop.deploy(ORDER)
    handle = shop.order().place.start("tea")
    shop.system.settle()
    with pytest.raises(InvalidArguments):
        handle.signal("size", 7)
    shop.system.settle()
    assert (shop.system.failures, handle.done()) == ([], False)


@pytest.mark.part("programs")
def test_a_scheduled_call_waits_for_code_that_takes_its_arguments(shop):
    shop.deploy(ORDER)
    shop.order().place.schedule(after=60)("tea")
    shop.deploy(edited("a new parameter").replace(', dead_letter="failed"', ""))
    shop.system.advance(hours=3)
    assert "missing the argument 'count'" in shop.reason()
    shop.deploy(ORDER)
    assert shop.paid == ["quote", "invoice"]


@short_verdicts
def test_a_caught_failure_of_a_child_parks_its_parent_if_its_class_is_renamed(shop):
    source = ORDER.replace("return 3", "decline()").replace('price = await ctx.actor(Pricer, "1").price()', "")
    source = source.replace('ctx.once("card", decline)', 'ctx.actor(Pricer, "1").price()')
    shop.deploy(source)
    handle = shop.order().place.start("tea")
    shop.system.settle()
    shop.deploy(source.replace("OfferDeclined", "OfferRefused"))
    assert handle.signal("size", "large")
    assert "failure of the call of price" in shop.reason()


def test_a_one_way_call_waits_for_code_that_can_read_the_state(shop):
    shop.deploy(ORDER)
    shop.order().create()
    shop.deploy(edited("a field"))
    shop.order().place.send("tea")
    assert "label" in shop.reason()
    shop.deploy(ORDER)
    assert (shop.system.failures, shop.paid) == ([], ["quote", "invoice"])


# ------------------------------------------------------------------ outdated workers

STOCK = """
stock = App("stock")
Size = enum.Enum("Size", "SMALL", module="shop")

def positive(count):
    if count < 0 and paid:
        raise ValueError("has no public method")
    return count

@stock.actor
@dataclass
class Stock:
    def reserve(self, count: Annotated[int, AfterValidator(positive)] = 1, size: Size = Size.SMALL, *, old: int) -> int:
        return 1

@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context) -> int:
        return await CALL
"""
NEWER = {
    "a method": (("def reserve", "def confirm(self) -> int:\n        return 1\n\n    def reserve"), "Stock, '1').confirm()"),
    "a parameter": (("old: int", "old: int, new: int = 0"), "Stock, '1').reserve(old=0, new=1)"),
    "no parameter": ((", *, old: int", ""), "Stock, '1').reserve()"),
    "a wider type": (("old: int", "old: int | str"), "Stock, '1').reserve(old='a')"),
    "a member": (('"SMALL"', '"SMALL LARGE"'), "Stock, '1').reserve(size=Size.LARGE, old=0)"),
    "a class": (
        ("class Stock:", "class Stock:\n    def get(self): ...\n\n@stock.actor\n@dataclass\nclass Shelf:"),
        "Shelf, '1').reserve(old=0)",
    ),
}


@pytest.mark.part("programs")
@pytest.mark.parametrize("hours", [0.1, 3], ids=["retrying", "parked"])
@pytest.mark.parametrize("novelty", [one for one in NEWER if one != "a class"])
def test_an_awaited_call_that_reaches_an_outdated_worker_waits_and_so_do_those_behind_it(shop, novelty, hours):
    edit, call = NEWER[novelty]
    old = shop.load(STOCK)
    shop.system.start(old.stock)
    shop.deploy(STOCK.replace(*edit).replace("CALL", f"ctx.actor({call}"))
    handles = [shop.order(id).place.start() for id in "12"]
    shop.system.advance(hours=hours)
    assert [one.done() for one in handles] == [False, False]
    shop.system.start(shop.module.stock)
    assert [one.result() for one in handles] == [1, 1]


def test_an_awaited_call_to_a_class_that_the_running_worker_lacks_waits(shop):
    edit, call = NEWER["a class"]
    old = shop.load(STOCK)
    shop.deploy(STOCK.replace(*edit).replace("CALL", f"ctx.actor({call}"))
    shop.system.start(shop.module.stock)
    shop.system.start(old.stock)
    handle = shop.order().place.start()
    shop.system.advance(hours=1)
    shop.system.start(shop.module.stock)
    assert handle.result() == 1


def test_a_value_that_only_the_called_actor_refuses_fails_the_call(shop):
    shop.deploy(
        STOCK.replace("return await CALL", "call = ctx.actor(Stock, '1').reserve(-1, old=0); paid.append(1); return await call")
    )
    shop.system.start(shop.module.stock)
    with pytest.raises(CallFailed, match="has no public method"):
        shop.order().place()
    assert shop.system.failures == []
