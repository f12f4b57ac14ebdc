"""A replay repeats its journal, or the call is parked before any new work. An operator can accept the difference."""

import textwrap

import pytest

from trilogue.client import CallFailed, CallStalled

pytestmark = [pytest.mark.guarantee("G12"), pytest.mark.real_clock]

ORDER = """
from left_sends import leave_early

def pay(amount):
    paid.extend([amount] * bool(amount))

@app.actor
@dataclass
class Order:
    async def run(self, ctx: Context) -> list[int]:
        got = []

        async def call(amount, wallet="a", **options):
            got.append(await ctx.actor(Wallet, wallet).charge.options(**options)(amount))

        async def start(amount):
            got.append(await (await ctx.actor(Wallet, "a").charge.start(amount)).result())

        def send(amount):
            ctx.actor(Wallet, "a").charge.send(amount)
            leave_early(ctx)

        async def step(name, amount=0):
            await ctx.once(name, pay, amount)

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


def accepted_daily(shop, *bodies):
    """Like `deployed_daily`, but let the call go on anyway whenever it is parked. Return it, and how often that was."""
    shop.deploy(method(bodies[0]))
    handle, choices = shop.order().run.start(), 0
    shop.system.advance(hours=12)
    for day in range(len(bodies) + 10):
        if day + 1 < len(bodies):
            shop.deploy(method(bodies[day + 1]))
        shop.system.advance(days=1)
        if shop.system.failures:
            shop.system.retry("Order/1", anyway=True)
            shop.system.settle()
            choices += 1
    return handle, choices


CHARGE = "a call of charge to Wallet"
RENAMED = "now stands in its place"
GONE = "is recorded, but the method no longer gets there"
DIFFERENCES = {  # The former code, the new code, the reason, and the payments if the call goes on anyway.
    "a step's argument": ("await step('a 1', 10)", "await step('a 1', 25)", "step 'a #' has other arguments (amount)", [10]),
    "a call's argument": ("await call(1)", "await call(2)", f"{CHARGE} has other arguments (amount)", [1]),
    "a named call's": ("await call(1, name='n')", "await call(2, name='n')", f"{CHARGE} has other arguments (amount)", [1]),
    "a call that gains a name": ("await call(1)", "await call(2, name='n')", f"{CHARGE} has other arguments (amount)", [1]),
    "a send's argument": ("send(1); await call(2)", "send(5); await call(2)", f"{CHARGE} has other arguments (amount)", [1, 2]),
    "calls in a gather": (
        "await asyncio.gather(call(1), call(2), call(3))",
        "await asyncio.gather(call(4), call(2), call(5))",
        f"{CHARGE} has other arguments (amount)",
        [1, 2, 3],
    ),
    "two kinds": (
        "await step('a', 1); await call(2)",
        "await step('a', 3); await call(4)",
        f"step 'a' has other arguments (amount); {CHARGE} has other arguments (amount)",
        [1, 2],
    ),
    "an argument behind a removed step": (
        "await step('a', 1); await call(2)",
        "await call(3)",
        f"{CHARGE} has other arguments (amount); step 'a' {GONE}",
        [1, 2],
    ),
    "an argument and a name behind a removed step": (
        "await step('a', 1); await call(2)",
        "await call(3, name='n')",
        f"{CHARGE} has other arguments (amount); step 'a' {GONE}",
        [1, 2],
    ),
    **{
        f"arguments of calls that are {how}": (old, new, f"{CHARGE} has other arguments (amount)", [1, 2])
        for how, old, new in [
            ("swapped", "await call(1); await call(2, 'b')", "await call(4, 'b'); await call(3)"),
            ("now gathered", "await call(1); await call(2)", "await asyncio.gather(call(3), call(4))"),
            ("no longer gathered", "await asyncio.gather(call(1), call(2))", "await call(3); await call(4)"),
            ("swapped tasks", "await asyncio.gather(call(1), call(2, 'b'))", "await asyncio.gather(call(4, 'b'), call(3))"),
            ("now started", "await call(1); await call(2)", "await start(3); await start(4)"),
        ]
    },
    "a named call that is added before one without a name": (
        "await call(1)",
        "await call(9, name='m'); await call(1)",
        "now comes first",
        [1, 9],
    ),
    "a named call that is added further ahead": (
        "await step('a', 1); await call(2)",
        "await call(9, name='m'); await step('a', 1); await call(2)",
        "now comes first",
        [1, 2, 9],
    ),
    "a removed step": ("await step('a', 1); await call(2)", "await call(2)", f"step 'a' {GONE}", [1, 2]),
    "a removed call": ("await call(1); await call(2)", "await call(2)", f"{CHARGE} {GONE}", [1, 2]),
    "a removed send": ("send(1); await call(2)", "await call(2)", f"{CHARGE} {GONE}", [1, 2]),
    "a renamed step": ("await step('a', 1)", "await step('b', 2)", f"step 'a' is recorded, but step 'b' {RENAMED}", None),
    "a renamed call": ("await call(1, name='n')", "await call(1, name='m')", f"but {CHARGE} {RENAMED}", None),
    "another actor": ("await call(1)", "await call(1, 'b')", f"but {CHARGE} {RENAMED}", None),
    "an added step": ("await call(1)", "await step('a', 9); await call(1)", "but step 'a' now comes first", [1, 9]),
    "many added steps": (
        "await call(1)",
        "[await step(f'new {k}', 9) for k in range(50)]; await call(1)",
        "but step 'new #' now comes first",
        [1, *[9] * 50],
    ),
    "an added call": ("await step('a', 1)", "await call(9); await step('a', 1)", f"but {CHARGE} now comes first", [1, 9]),
    "an added call with a name": (
        "await call(1, name='n')",
        "await call(9, name='m'); await call(1, name='n')",
        f"but {CHARGE} now comes first",
        [1, 9],
    ),
    "an added wait": ("await call(1)", "await ctx.sleep('new', 1); await call(1)", "but the sleep 'new' now comes first", [1]),
    "a shifted list": (
        "[await call(k) for k in (1, 2, 3)]",
        "[await call(k) for k in (2, 3, 4)]",
        f"the sleep 'day' is recorded, but {CHARGE} now comes first; {CHARGE} {GONE}",
        [1, 2, 3, 4],
    ),
}


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("edit", DIFFERENCES)
def test_a_difference_parks_the_call_before_new_work_until_a_rollback(shop, edit):
    old, new, reason, _ = DIFFERENCES[edit]
    shop.deploy(method(f"{old}; await day(); await step('next', 7)"))
    handle = shop.order().run.start()
    shop.system.settle()
    before = [*shop.paid]
    for _ in range(2):  # The next worker finds the same.
        shop.deploy(method(f"{new}; await day(); await step('next', 7)"))
        shop.system.advance(days=2)
        assert f"{reason}. Recorded: " in shop.reason()
        assert shop.paid == before
    shop.deploy(method(f"{old}; await day(); await step('next', 7)"))
    handle.result()
    assert shop.paid == [*before, 7]


@pytest.mark.part("programs")
@pytest.mark.parametrize("edit", [edit for edit, (*_, paid) in DIFFERENCES.items() if paid])
def test_one_choice_accepts_a_difference_for_all_later_replays(shop, edit):
    old, new, _, paid = DIFFERENCES[edit]
    handle, choices = accepted_daily(shop, *(f"{one}; await day(); await day(); await day()" for one in (old, new)))
    assert (handle.done(), choices, shop.paid) == (True, 1, paid)


@pytest.mark.parametrize(
    ("old", "new", "recorded", "present"),
    [
        ("await step('a', 10)", "await step('a', 25)", "step 'a' with (amount=10)", "step 'a' with (amount=25)"),
        ("await call(1)", "await call(2)", *(f"the call charge(amount={k}) to 'Wallet/a'" for k in (1, 2))),
        ("await step('a')", "await step('b')", "step 'a'", "step 'b'"),
        ("await step('a')", "return got", "step 'a'", "the method returns"),
        ("await step('a')", "raise TerminalError('no')", "step 'a'", "the method raises TerminalError('no')"),
    ],
)
def test_the_reason_shows_the_recorded_and_the_present_request(shop, old, new, recorded, present):
    deployed_daily(shop, f"{old}; await day()", f"{new}; await day()")
    assert f"Recorded: {recorded}. Now: {present}. " in shop.reason()


def test_calls_that_differ_alike_have_one_reason(shop):
    body = "for k in range(9): await step(f'pay {ctx.id} {ctx.uuid()} {k}', PRICE); await day()"
    body = f"await step('pay 1 30ff4b6c-face-beef-bdbb-ff82aaaa8399 1', PRICE)\n{body}"  # Parts of a UUID may have no digit.
    shop.deploy(method(body.replace("PRICE", "10")))
    for person in ("ann", "bob"):
        shop.order(person).run.start()
        shop.system.advance(days=2)
    shop.deploy(method(body.replace("PRICE", "25")))
    shop.system.advance(days=1)
    reasons = [one.error.splitlines()[-1].split("journal: ")[1].split(". Recorded")[0] for one in shop.system.failures]
    assert reasons == 2 * ["step 'pay # # #' has other arguments (amount)"]


def test_a_choice_accepts_no_later_difference(shop):
    body = "await step('a', {}); await step('b', {}); await day(); await day(); await day()"
    bodies = body.format(1, 2), body.format(3, 2), body.format(3, 4)
    _, choices = accepted_daily(shop, *bodies)
    assert (choices, shop.paid) == (2, [1, 2])


def test_the_former_code_fits_a_call_whose_difference_was_accepted(shop):
    body = "await step('a', {}); await call({}); await day(); await day(); await day()"
    bodies = body.format(1, 2), body.format(5, 3)
    handle, choices = accepted_daily(shop, *bodies, bodies[0])
    assert (handle.result(), choices, shop.paid) == ([2], 1, [1, 2])


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(
    ("bodies", "paid"),
    [
        ([loop(10, 10, 10, 10)] * 2 + [loop(12, 12, 12, 12)], [10, 10, 12, 12]),
        ([loop(*[price] * 5) for price in (10, 12, 10, 12)], [10, 12, 10, 12, 12]),
        ([loop(*[price] * 11) for price in range(10)], [*range(10), 9]),
        ([loop(1, 2, 3)] * 2 + [f"await day()\n{loop(1, 2, 3)}"], [1, 2, 3]),
        ([f"await day()\n{loop(1, 2, 3)}"] * 3 + [loop(1, 2, 3)], [1, 2, 3]),
        (["await call(1); await call(1); await day()", "await call(2); await call(2); await day(); await call(2)"], [1, 1, 2]),
        (["await call(1); await race(); await call(9)", "await race(); await call(9)"], [1, 9]),
    ],
    ids=["rises", "returns", "changes ten times", "added wait", "removed wait", "no wait between", "wait in a task"],
)
def test_each_pass_of_a_loop_takes_effect_once_if_the_operator_accepts_all(shop, bodies, paid):
    handle, _ = accepted_daily(shop, *bodies)
    got = handle.result()
    assert shop.paid == paid
    assert got == paid[-len(got) :]


@pytest.mark.part("programs")
@pytest.mark.parametrize("old", ["await call(1); await day()", "await call(1, name='n'); await day()", loop(1, 1, 1)])
def test_no_choice_lets_an_added_call_take_the_record_of_the_next_one(shop, old):
    handle, _ = accepted_daily(shop, old, old.replace("await call(", "await call(9); await call("))
    assert "needs a name" in shop.reason()
    assert shop.paid == [1]
    shop.deploy(method(old))
    shop.system.advance(days=3)
    assert handle.result() == shop.paid


UNFINISHED = {  # The record of the payment of 1 has no outcome, so a call that takes it must wait.
    "started": "await ctx.actor(Wallet, 'a').charge.start(1); await day()",
    "started behind a step": "await step('a'); await ctx.actor(Wallet, 'a').charge.start(1); await day()",
    "collected later": "handle = await ctx.actor(Wallet, 'a').charge.start(1); await day(); await handle.result()",
}


@pytest.mark.parametrize("old", UNFINISHED.values(), ids=UNFINISHED)
def test_no_choice_lets_an_added_call_take_a_record_whose_outcome_it_must_await(shop, old):
    handle, _ = accepted_daily(shop, old, f"await call(9); {old}")
    assert "needs a name" in shop.reason()
    assert shop.paid == [1]
    shop.deploy(method(old))
    shop.system.advance(days=3)
    assert (handle.done(), shop.paid) == (True, [1])


@pytest.mark.parametrize("old", UNFINISHED.values(), ids=UNFINISHED)
@pytest.mark.parametrize("first", [[], ["await call(9)"]], ids=["at once", "after the advice"])
def test_a_named_call_can_be_added_before_one_that_has_no_outcome(shop, old, first):
    handle, _ = accepted_daily(shop, old, *(f"{one}; {old}" for one in (*first, "await call(9, name='m')")))
    assert (handle.result(), shop.paid) == ([9], [1, 9])


def test_a_later_call_may_have_the_former_arguments_of_a_started_one(shop):
    body = "for amount in {}: await ctx.actor(Wallet, 'a').charge.start(amount); await day(); await day()"
    handle, choices = accepted_daily(shop, body.format((5, 4)), body.format((6, 5)))
    assert (handle.done(), choices, shop.paid) == (True, 1, [5, 5])


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(
    ("old", "new", "paid", "got"),
    [
        ("await step('a'); await call(1)", "await call(1); await step('a')", [1], [1]),
        ("await call(1); await step('a')", "await step('a'); await call(1)", [1], [1]),
        ("await step('a', 1); await step('b', 2)", "await step('b', 2); await step('a', 1)", [1, 2], []),
        ("await call(1); await call(2)", "await call(2); await call(1)", [1, 2], [2, 1]),
        ("await call(1)", "await asyncio.wait_for(call(1), 60)", [1], [1]),
        ("await asyncio.wait_for(call(1), 60)", "await call(1)", [1], [1]),
        ("await call(1); await call(2)", "await start(1); await start(2)", [1, 2], [1, 2]),
        ("await start(1); await start(2)", "await call(1); await call(2)", [1, 2], [1, 2]),
        ("await call(1); await step('a')", "await step('a'); await start(1)", [1], [1]),
        ("await step('a'); await call(1)", "await start(1); await step('a')", [1], [1]),
        ("await call(1); await call(2)", "await asyncio.gather(start(2), start(1))", [1, 2], [1, 2]),
        ("await call(1)", "await call(1, name='named')", [1], [1]),
        ("await call(1, name='named')", "await call(1)", [1], [1]),
        ("send(1); send(2); await call(3)", "send(2); send(1); await call(3)", [1, 2, 3], [3]),
    ],
)
def test_a_replay_that_reaches_all_its_records_in_another_way_goes_on(shop, old, new, paid, got):
    handle = deployed_daily(shop, f"{old}; await day()", f"{new}; await day()")
    assert (handle.result(), shop.paid) == (got, paid)


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(
    "body",
    [
        "for _ in range(6): await step('charge', 10); await day()",
        "await step('charge', 10); await step('charge', 10)",
        "await asyncio.gather(step('charge', 10), step('charge', 10))",
        "for k in range(6): await ctx.once(f'month {k}', step, 'charge', 10); await day()",
        "await ctx.once('month', step, 'charge', 10); await day(); await step('charge', 10)",
    ],
)
def test_the_name_of_a_step_is_used_once(shop, body):
    with pytest.raises((CallFailed, CallStalled), match="the step name 'charge' was already used"):
        deployed_daily(shop, body).result()
    assert shop.paid in ([], [10])


def test_a_step_that_runs_again_gets_the_results_of_the_steps_within_it(shop):
    body = """
        async def outer():
            await step('charge', 10)
            paid.append(0)
            assert len(paid) == 3
        await ctx.once('outer', outer, retry=RetryPolicy(attempts=2))
    """
    assert (deployed_daily(shop, body).result(), shop.paid) == ([], [10, 0, 0])


def test_a_failure_that_the_method_has_acted_on_holds_only_for_its_arguments(shop):
    body = "try: await ctx.once('split', divmod, 1, {})\nexcept ZeroDivisionError: await day()"
    deployed_daily(shop, body.format(0), body.format(1))
    assert "step 'split' has other arguments" in shop.reason()


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("fix", ["await ctx.once('split', divmod, 1, 1)", "await step('other')", "pass"])
def test_a_fix_may_change_or_remove_the_step_that_has_failed(shop, fix):
    shop.deploy(method("await call(1); await ctx.once('split', divmod, 1, 0)"))
    handle = shop.order().run.start()
    shop.system.advance(hours=2)
    shop.deploy(method(f"await call(1); {fix}; await day()"))
    shop.system.advance(days=2)
    assert handle.result() == shop.paid == [1]


@pytest.mark.part("programs")
def test_a_step_that_has_failed_is_not_retried_before_the_replay_has_reached_what_precedes_it(shop):
    body = "await step('b', 2); await ctx.once('split', lambda: paid.append(1 // {}))"
    shop.deploy(method(f"await step('a', 1); {body.format(0)}"))
    shop.order().run.start()
    shop.system.advance(hours=2)
    shop.deploy(method(body.format(1)))
    assert f"step 'a' {GONE}" in shop.reason()
    assert shop.paid == [1, 2]


def test_a_replay_counts_the_failures_before_a_repetition_has_succeeded(shop):
    body = """
        def flaky():
            paid.append(0)
            assert len(paid) == 3
        for tries in range(1, 9):
            try:
                await ctx.once('flaky', flaky)
                break
            except AssertionError:
                await asyncio.sleep(0.01)
        await call(tries); await day(); await day()
    """
    assert (deployed_daily(shop, body).result(), shop.paid) == ([3], [0, 0, 0, 3])


def test_a_retry_that_holds_a_semaphore_goes_on_before_the_tasks_that_wait_for_it(shop):
    body = """
        permit = asyncio.Semaphore()
        async def one(k):
            async with permit:
                await ctx.once(f'flaky {k}', lambda: 1 // (k + ctx.attempt - 1))
                await step(f'pay {k}', k + 1)
        tasks = [asyncio.create_task(one(k)) for k in range(3)]
        await asyncio.wait(tasks)
        for task in tasks: task.result()
    """.replace("ctx.attempt - 1", "len(paid)")
    assert (deployed_daily(shop, body).result(), shop.paid) == ([], [2, 3, 1])


def test_a_failure_recurs_once_the_task_that_it_has_cancelled_has_undone_its_work(shop):
    body = """
        async def booking():
            try:
                await step('book', 1)
                await day()
            except asyncio.CancelledError:
                await step('unbook', -1)
                raise
        async def paying():
            await ctx.sleep('pause', 60)
            await ctx.once('pay', lambda: 1 // (len(paid) - 1))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(booking())
                group.create_task(paying())
        except* ZeroDivisionError:
            assert ctx.attempt > 1
        await call(5)
    """
    assert (deployed_daily(shop, body).result(), shop.paid) == ([5], [1, -1, 5])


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


def test_a_loop_may_visit_the_actors_that_it_has_visited_in_another_order(shop):
    def visiting(order):
        return f"for wallet in {order!r}: await call(ord(wallet), wallet); await day()"

    handle = deployed_daily(shop, visiting("abcd"), visiting("abcd"), visiting("bacd"), visiting("cbad"))
    assert (handle.result(), shop.paid) == ([*b"cbad"], [*b"abcd"])


def test_an_edit_under_ctx_now_applies_only_to_the_days_that_follow(shop):
    shop.deploy(method("for _ in range(3): await call(1); await day()"))
    handle = shop.order().run.start()
    shop.system.advance(hours=36)
    added = f"if ctx.now >= datetime.fromisoformat('{shop.system.now}'): await call(9)"
    shop.deploy(method(f"for _ in range(3):\n    {added}\n    await call(1); await day()"))
    shop.system.advance(days=3)
    assert handle.result() == shop.paid == [1, 1, 9, 1]


def test_a_child_that_was_continued_in_a_task_keeps_its_record_when_it_leaves_that_task(shop):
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
    shop.deploy(release("pay(10)"))
    shop.system.advance(days=2)
    assert (shop.paid, shop.module.app.calls(shop.system.client)) == ([10], [])
