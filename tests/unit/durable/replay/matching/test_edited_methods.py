"""A call that two releases of a method both make takes effect once. In doubt, the call is parked before any new work (G12)."""

import textwrap
from contextlib import nullcontext

import pytest

pytestmark = [
    pytest.mark.guarantee("G12"),
    pytest.mark.filterwarnings("ignore:.* (had already passed|counts as)"),
    pytest.mark.environments("pythons"),
    pytest.mark.real_clock,
]

ORDER = """
@app.actor
@dataclass
class Order:
    async def run(self, ctx: Context) -> list[int]:
        got = []

        async def call(amount, wallet="a", **options):
            got.append(await ctx.actor(Wallet, wallet).charge.options(**options)(amount))

        def send(amount):
            ctx.actor(Wallet, "a").charge.send(amount)

        async def step(name):
            await ctx.once(name, int)

        async def day():
            await ctx.sleep("day", timedelta(days=1))

        async def race():
            await asyncio.wait([asyncio.create_task(day())])

{}
        return got
"""


def method(body):
    return ORDER.format(textwrap.indent(textwrap.dedent(body), 8 * " "))


def deployed_daily(shop, *bodies):
    """Start the call with the first body, deploy each further one a day later, and let ten more days pass."""
    shop.deploy(method(bodies[0]))
    handle = shop.order().run.start()
    shop.system.advance(hours=12)
    for body in bodies[1:]:
        shop.deploy(method(body))
        shop.system.advance(days=1)
    shop.system.advance(days=10)
    return handle


def loop(*amounts):
    return f"for amount in {amounts}: await call(amount); await day()"


@pytest.mark.parametrize(
    ("bodies", "paid"),
    [
        ([loop(10, 10, 10, 10)] * 2 + [loop(12, 12, 12, 12)], [10, 10, 12, 12]),
        ([loop(*[price] * 5) for price in (10, 12, 10, 12)], [10, 12, 10, 12, 12]),
        ([loop(*[price] * 11) for price in range(10)], [*range(10), 9]),
        ([loop(10, 20, 30)] * 2 + [loop(20, 30, 40)], [10, 20, 40]),
        ([loop(10, 10, 10, 10)] * 2 + [loop(5, 5, 5, 10)], [10, 10, 5, 10]),
        ([loop(1, 2, 3)] * 2 + [f"await day()\n{loop(1, 2, 3)}"], [1, 2, 3]),
        ([f"await day()\n{loop(1, 2, 3)}"] * 3 + [loop(1, 2, 3)], [1, 2, 3]),
        (["await call(1); await call(1); await day()", "await call(2); await call(2); await day(); await call(2)"], [1, 1, 2]),
        (["await call(1); await day(); await call(9)", "await day(); await call(9)"], [1, 9]),
        (["await call(1); await race(); await call(9)", "await race(); await call(9)"], [1, 9]),
        (["await step('a'); await call(1); await day()", "await call(2); await day()"], [1]),
        (["await step('a'); await call(1); await day()", "await step('b'); await call(2); await day()"], [1]),
        (["await call(1); await day()", "await step('new'); await call(2); await day()"], [1]),
        (["await call(1); await day()", "[await step(f'new {k}') for k in range(50)]; await call(2); await day()"], [1]),
        (["await call(1); await day()", "await asyncio.wait_for(call(2), 60); await day()"], [1]),
        (["await asyncio.wait_for(call(1), 60); await day()", "await call(2); await day()"], [1]),
        (["await call(1); await day()", "await call(2, name='named'); await day()"], [1]),
        (["await call(1, name='named'); await day()", "await call(2); await day()"], [1]),
        (
            ["await asyncio.gather(call(1), call(2)); await day()", "await asyncio.gather(call(3), call(4)); await day()"],
            [1, 2],
        ),
        (
            [
                "await call(1); await step('a'); await day(); await day()",
                *(f"await step('a'); await call({n}); await day(); await day()" for n in (1, 2)),
            ],
            [1],
        ),
    ],
    ids=[
        "a price rises",
        "a price returns",
        "a price changes ten times",
        "new prices equal later ones",
        "a later price equals an earlier one",
        "a wait of the loop's name is added",
        "a wait of the loop's name is removed",
        "calls without a wait between them",
        "a call before the wait is removed",
        "a call before a wait in a task is removed",
        "a step is removed",
        "a step is renamed",
        "a step is added",
        "many steps are added",
        "a call moves into a task",
        "a call leaves its task",
        "a call gains a name",
        "a call loses its name",
        "calls in a gather",
        "a call moves, and changes later",
    ],
)
def test_a_call_whose_arguments_change_takes_effect_once(shop, bodies, paid):
    got = deployed_daily(shop, *bodies).result()
    assert shop.paid == paid
    assert got == paid[-len(got) :]


def test_calls_without_waits_between_them_stay_matched_through_later_attempts(shop):
    body = "for k in range(6):\n    await call({})\n    assert k != {}"
    policy = lambda source: source.replace("    async def run", "    @retried(RetryPolicy(attempts=None))\n    async def run")  # noqa: E731
    shop.deploy(policy(method(body.format(10, 2))))
    handle = shop.order().run.start()
    for failing in (3, 4, None):
        shop.system.advance(minutes=5)
        with pytest.warns(RuntimeWarning, match="counts as made") if failing == 3 else nullcontext():
            shop.deploy(policy(method(body.format(12, failing))))
            shop.system.advance(minutes=5)
    assert handle.result() == shop.paid == [10, 10, 10, 12, 12, 12]


@pytest.mark.parametrize(
    ("old", "new", "paid", "got"),
    [
        ("await step('a'); await call(1)", "await call(1); await step('a')", [1], [1]),
        ("await call(1); await step('a')", "await step('a'); await call(1)", [1], [1]),
        ("await call(1); await call(2)", "await call(2); await call(1)", [1, 2], [2, 1]),
        ("await call(1); await call(2)", "await call(2)", [1, 2], [2]),
        ("await call(1)", "await call(9); await call(1)", [1, 9], [9, 1]),
        ("await step('a'); await call(1)", "await call(9); await step('a'); await call(1)", [1, 9], [9, 1]),
        ("await step('a'); await call(1)", "await call(1); await step('a'); await call(1)", [1, 1], [1, 1]),
        ("await call(1, name='named')", "await call(9); await call(2, name='named')", [1, 9], [9, 1]),
        ("await call(1, name='named')", "await call(1, name='other')", [1, 1], [1]),
        ("await call(1)", "send(1)", [1], []),
        ("send(1); await call(2)", "send(5); await call(2)", [1, 2], [2]),
        ("send(1); await call(2)", "send(9); send(1); await call(2)", [1, 2, 9], [2]),
        ("send(1); await call(2); send(3)", "await call(2); send(3)", [1, 2, 3], [2]),
    ],
)
def test_calls_keep_their_records_if_others_are_added_moved_or_removed(shop, old, new, paid, got):
    handle = deployed_daily(shop, f"{old}; await day()", f"{new}; await day()")
    assert (handle.result(), shop.paid) == (got, paid)


@pytest.mark.parametrize(
    ("old", "new", "got"),
    [
        ("await call(1); await call(2); await day()", "await call(5); await day()", [1, 2]),
        ("await call(1); await day()", "await call(9); await call(5); await day()", [1]),
        ("await call(1); await call(2); await day()", "await call(5); await call(1); await day()", [1, 2]),
        ("await call(1); await day(); await call(1)", "await day(); await call(1)", [1, 1]),
        ("await call(1); await race(); await call(1)", "await race(); await call(1)", [1, 1]),
        ("await call(1); await step('a'); await day()", "await step('a'); await call(5); await day()", [1]),
        ("await step('a'); await call(1); await day()", "await call(5); await step('a'); await day()", [1]),
        ("send(1); await call(2); await day()", "await call(1); await call(2); await day()", [2]),
        ("await call(1); await day()", "send(5); await day()", [1]),
        ("await call(1); await day(); await call(2)", "await call(2); await day(); await call(1)", [1, 2]),
        ("await call(1); await day()", "await call(9); assert got == [9]; await call(1); await day()", [1]),
    ],
    ids=[
        "removed and changed",
        "added and changed",
        "swapped and changed",
        "one of two equal calls is removed",
        "the same around a task",
        "moved back and changed",
        "moved forward and changed",
        "a send is now awaited",
        "no longer awaited and changed",
        "reversed around a wait",
        "a failure over another call's outcome",
    ],
)
def test_a_doubt_parks_the_call_before_new_work_until_a_rollback(shop, old, new, got):
    shop.deploy(method(old))
    handle = shop.order().run.start()
    shop.system.settle()
    before = [*shop.paid]
    for _ in range(2):  # The next worker has the same doubt.
        shop.deploy(method(f"{new}; await step('next'); paid.append('next')" if "send(5)" not in new else new))
        shop.system.advance(days=2)
        assert "'Wallet/a'" in (reason := shop.reason())
        assert "ctx.now" in reason
        assert shop.paid == before
    shop.deploy(method(old))
    assert handle.result() == got


@pytest.mark.parametrize(
    ("old", "new", "paid", "got"),
    [
        ("await call(1); await call(2)", "await call(5)", [1, 2], [1]),
        ("await call(1)", "await call(9); await call(5)", [1, 5], [1, 5]),
        ("send(1); await call(2)", "await call(1); await call(2)", [1, 2, 1], [1, 2]),
    ],
)
def test_a_call_that_goes_on_anyway_takes_the_records_in_their_order(shop, old, new, paid, got):
    handle = deployed_daily(shop, f"{old}; await day()", f"{new}; await day()")
    assert "--anyway" in shop.reason()
    shop.system.retry("Order/1", anyway=True)
    shop.system.advance(days=1)
    assert (handle.result(), shop.paid) == (got, paid)


def test_a_call_in_the_place_of_one_that_an_earlier_deploy_has_removed_does_not_get_its_outcome(shop):
    days = "await day(); await day(); await day()"
    deployed_daily(shop, f"await call(1); {days}", days, f"await call(5); {days}")
    assert "may be new" in shop.reason()


def test_a_call_beyond_the_wait_is_new_but_warns_of_the_one_that_is_gone(shop):
    with pytest.warns(RuntimeWarning, match=r"charge\(amount=9\).* counts as new, .* charge\(amount=1\)"):
        deployed_daily(shop, "await call(1); await day(); await call(9)", "await day(); await call(9)")
    assert shop.paid == [1, 9]


def test_calls_that_get_the_arguments_of_later_ones_keep_their_places_with_a_warning(shop):
    with pytest.warns(RuntimeWarning, match=r"charge\(amount=2\).* counts as the call that was made there"):
        deployed_daily(shop, loop(1, 2, 3), loop(1, 2, 3), loop(2, 3, 4))
    assert shop.paid == [1, 2, 4]


def plans(*firsts):
    return f"""
        async def plan(first):
            for amount in range(first, first + 3):
                await ctx.sleep("pause", timedelta(hours=first))
                await call(amount)
        await asyncio.gather(*map(plan, {firsts}))
    """


@pytest.mark.parametrize("new", [(10,), (3, 7, 10), (10, 7)], ids=["removed", "added", "swapped"])
def test_edited_tasks_repeat_no_call_and_finish_at_the_latest_after_a_rollback(shop, new):
    shop.deploy(method(plans(7, 10)))
    handle = shop.order().run.start()
    shop.system.advance(hours=15)
    shop.deploy(method(plans(*new)))
    shop.system.advance(days=5)
    if not handle.done():
        shop.deploy(method(plans(*(new := (7, 10)))))
        shop.system.advance(days=5)
    assert sorted(handle.result()) == sorted(first + k for first in new for k in range(3))
    assert len(shop.paid) == len({*shop.paid}) and {*shop.paid} >= {*handle.result()}  # noqa: PT018


def test_a_retry_that_gets_further_keeps_the_call_of_its_finally_block(shop, recwarn):
    body = "try:\n    assert ctx.attempt > 1\n    await step('work')\nfinally:\n    await call(ctx.attempt)"
    shop.deploy(method(body).replace("    async def run", "    @retried(RetryPolicy(attempts=2))\n    async def run"))
    handle = shop.order().run.start()
    shop.system.advance(minutes=1)
    assert "handled an error" in shop.reason()
    shop.system.retry("Order/1", anyway=True)
    assert handle.result() == shop.paid == [1]


def test_a_loop_may_visit_its_actors_in_another_order(shop):
    def visiting(order):
        return f"for wallet in {order!r}: await call(ord(wallet), wallet); await day()"

    handle = deployed_daily(shop, visiting("abcd"), visiting("abcd"), visiting("cadb"), visiting("dcba"))
    assert (handle.result(), sorted(shop.paid)) == ([*b"dcba"], [*b"abcd"])


def test_an_edit_under_ctx_now_applies_only_to_the_days_that_follow(shop):
    shop.deploy(method("for _ in range(3): await call(1); await day()"))
    handle = shop.order().run.start()
    shop.system.advance(hours=36)
    added = f"if ctx.now >= datetime.fromisoformat('{shop.system.now}'): await call(9)"
    shop.deploy(method(f"for _ in range(3):\n    {added}\n    await call(1); await day()"))
    shop.system.advance(days=3)
    assert handle.result() == shop.paid == [1, 1, 9, 1]


@pytest.mark.parametrize(
    ("work", "text"), [("step('new')", "runs the new step 'new'"), ("call(1)", "makes a new call of charge")]
)
def test_new_work_warns_only_where_the_call_has_already_been(shop, recwarn, work, text):
    deployed_daily(shop, "await day()", f"await day(); await {work}")
    deployed_daily(shop, "await day()", f"await {work}")
    assert [one.message for one in recwarn if one.category is RuntimeWarning] == []
    shop.deploy(method("await day()"))
    shop.order("2").run.start()
    shop.deploy(method(f"await {work}; await day()"))
    with pytest.warns(RuntimeWarning, match=f"'Order/2' {text} .*in a part .* already passed"):
        shop.system.advance(days=1)


def test_a_child_that_was_continued_in_a_task_keeps_its_record_when_the_task_and_an_argument_change(shop):
    def release(call, bug=""):
        till = (
            f"@app.actor\n@dataclass\nclass Till:\n    def pay(self, amount: int) -> None:\n        {bug}paid.append(amount)\n"
        )
        return till + method(f"pay = ctx.actor(Till, 't').pay\nawait {call}\nawait day()")

    shop.deploy(release("pay(10)", bug="raise KeyError; "))
    shop.order().run.send()
    shop.system.settle()
    shop.deploy(release("asyncio.ensure_future(pay(10))"))
    shop.system.advance(hours=1)
    shop.deploy(release("pay(12)"))
    shop.system.advance(days=2)
    assert (shop.paid, shop.module.app.calls(shop.system.client)) == ([10], [])
