"""A failed call and its continuations take effect once in a rebuild, and after an import."""

from dataclasses import dataclass, field

import pyarrow.parquet as pq
import pytest

from trilogue import App, Context, RetryPolicy, retried
from trilogue.client.sync import with_client
from trilogue.cluster import import_messages
from trilogue.durable.management.operator_commands import order as give_order
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("chains")


@dataclass
class World:
    failures: int = 0
    factor: int = 1
    reply: int = 1
    charges: list = field(default_factory=list)
    origin: tuple[str, str] | None = None  # The key and the time that the first attempt has seen.


world = World()


@pytest.fixture(autouse=True)
def _new_world():
    vars(world).update(vars(World()))


@app.actor
@dataclass
class Order:
    paid: list[tuple[str, str, int]] = field(default_factory=list)

    def add(self, ctx: Context) -> None:
        world.origin = world.origin or (ctx.key, ctx.now.isoformat())
        if world.failures:
            world.failures -= 1
            raise KeyError("trackng")
        self.paid.append((ctx.key, ctx.now.isoformat(), world.factor))

    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context) -> None:
        await ctx.once("charge", world.charges.append, ctx.key)
        self.add(ctx)

    def quote(self, ctx: Context) -> int:
        self.add(ctx)
        return world.reply


@app.actor
@dataclass
class Shop:
    async def sell(self, ctx: Context, method: str) -> None:
        await getattr(ctx.actor(Order, "1"), method)()

    def ask(self, ctx: Context) -> None:
        me = ctx.actor(self)
        ctx.actor(Order, "1").quote.options(reply_to=me.hear, on_error=me.complain).send()

    def hear(self, price: int) -> None:
        pass

    def complain(self, error: str) -> None:
        pass


def resume(system, actor_class):
    system.advance(hours=1)
    app.resume(system.client, app.calls(system.client, actor_class, status="failed"))
    system.settle()


def paid(system):
    system.settle()
    return app.state(system.client, "Order/1").paid


def continue_twice(system, method):
    """The call fails twice, an operator's second continuation succeeds, and then the parent continues the call too."""
    world.failures, system.replays = 2, False  # A replay would use up a failure.
    system.start(app)
    system.client.actor(Shop, "1").sell.start(method)
    system.settle()
    for actor_class in Order, Order, Shop:
        resume(system, actor_class)
    assert system.client.heads(["Order/1"]) == {"Order/1": 4}


@pytest.mark.part("programs")
@pytest.mark.parametrize("method", ["add", "pay"])
def test_a_rebuild_replays_a_chain_once_with_the_key_and_the_time_of_its_origin(system, method):
    continue_twice(system, method)
    [(key, time, _)] = paid(system)
    assert app.rebuild(system.client, Order) == (0, 1, {})
    world.factor = 2
    assert app.rebuild(system.client, Order) == (1, 0, {})
    assert paid(system) == [(key, time, 2)]
    assert (key, time) == world.origin
    assert world.charges == [key] * (method == "pay")


@pytest.mark.part("programs")
def test_a_rebuild_with_more_chains_than_a_commit_lists_never_counts_one_twice(system):
    system.start(app)
    for _ in range(20):
        world.failures = 1
        system.client.actor(Shop, "1").sell.start("add")
        system.settle()
        for actor_class in Order, Shop:
            resume(system, actor_class)
    world.factor = 2
    assert "failed or were skipped originally" in app.rebuild(system.client, Order).refused["Order/1"]
    assert len(paid(system)) == 20


def test_a_rebuild_compares_the_reply_of_a_continuation(system):
    world.failures = 1
    system.start(app)
    system.client.actor(Shop, "1").ask()
    resume(system, Order)
    world.factor = world.reply = 2
    assert "replied 1 to 'Shop/1', but would now reply 2" in app.rebuild(system.client, Order).refused["Order/1"]


@pytest.mark.sampled("programs")
@pytest.mark.filterwarnings("ignore:an imported continuation")
@pytest.mark.parametrize("failures", [0, 1, 2])
@pytest.mark.parametrize("method", ["add", "pay"])
def test_an_imported_chain_takes_effect_once_and_no_failure_is_imported(tmp_path, method, failures):
    with TestSystem() as old:
        continue_twice(old, method)
        pq.write_table(old.client.table("Order/1"), tmp_path / "rows")
    world.failures = failures
    world.charges.clear()
    with TestSystem(app, replays=False) as new:
        import_messages(tmp_path / "rows")
        new.settle()
        assert app.calls(new.client, status="failed") == []
        assert with_client(new.client, lambda client: give_order(client, "chains", "Order/1", "resume"))
        assert [key for key, *_ in paid(new)] == [world.origin[0]]
        assert len(world.charges) == (method == "pay")
        assert app.calls(new.client, status="failed") == []
