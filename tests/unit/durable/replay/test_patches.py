"""`ctx.patched` keeps a call on the branch that fits its past, through crashes, rollbacks and rebuilds."""

import textwrap

import pytest

from deployed import Shop
from trilogue.cli.commands.handlers_text import check_in_words
from trilogue.testing import at_every_crash_point

pytestmark = [pytest.mark.guarantee("G12"), pytest.mark.real_clock]

ORDER = """
def pay(amount):
    if amount < 0:
        raise ConnectionError
    paid.append(amount)

@app.actor
@dataclass
class Order:
    log: list[int] = field(default_factory=list)

    @retried(RetryPolicy(attempts=3, first_delay_s=3_600, jitter=0))
    async def run(self, ctx: Context) -> list[int]:
        async def step(amount):
            await ctx.once(f"pay {{amount}}", pay, amount)
            self.log.append(amount)

        def wait(name):
            return ctx.receive(name)

{}
        return self.log
"""
OLD = "await wait('a'); await step(1); await wait('b'); await step(9); await wait('c')"
NEW = OLD.replace("step(1)", "step(2 if ctx.patched('price') else 1)")


def method(body):
    return ORDER.format(textwrap.indent(textwrap.dedent(body), 8 * " "))


def signal(shop, handle, *names):
    for name in names:
        handle.signal(name)
        shop.system.settle()
    return handle


def begin(shop, id, *signals):
    handle = shop.order(id).run.start()
    shop.system.settle()
    return signal(shop, handle, *signals)


@pytest.mark.part("programs")
def test_a_patch_survives_a_rollback_and_a_second_deploy(shop):
    shop.deploy(method(OLD))
    early, passed = begin(shop, "early"), begin(shop, "passed", "a")
    shop.deploy(method(NEW))
    signal(shop, early, "a"), signal(shop, passed, "b")
    new, woken, waiting = begin(shop, "new", "a"), begin(shop, "woken", "a"), begin(shop, "waiting")
    shop.system.stop(shop.module.app)
    signal(shop, woken, "b"), signal(shop, waiting, "a")
    shop.deploy(method(OLD))
    assert "step 'pay #' is recorded" in shop.reason()
    rolled_back, late = begin(shop, "rolled back", "a"), begin(shop, "late")
    shop.deploy(method(NEW))
    left = [(early, "bc"), (passed, "c"), (new, "bc"), (woken, "c"), (waiting, "bc"), (rolled_back, "bc"), (late, "abc")]
    assert [signal(shop, handle, *names).result() for handle, names in left] == [[n, 9] for n in (2, 1, 2, 2, 1, 1, 2)]
    assert sorted(shop.paid) == [1] * 3 + [2] * 4 + [9] * 7


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    "patched",
    [
        OLD.replace("step(1)", "step(-2 if ctx.patched('price') else 1)"),
        "is_new = ctx.patched('price'); " + OLD.replace("step(1)", "step(-2 if is_new else 1)"),
    ],
)
def test_a_call_keeps_the_old_branch_that_it_has_taken_during_a_rollback(shop, patched):
    shop.deploy(method(patched))
    handle = begin(shop, "1", "a")
    shop.deploy(method(OLD))
    shop.system.advance(hours=2)
    shop.deploy(method(patched.replace("-2", "2")))
    assert signal(shop, handle, "b", "c").result() == shop.paid == [1, 9]


@pytest.mark.part("programs")
def test_the_check_tells_when_no_call_needs_the_old_branch_which_can_then_be_deleted(shop):
    def check(body):
        report = shop.load(method(body)).app.check(shop.system.client)
        assert not report.reasons
        return report.patched, check_in_words("shop", report, ())[1:]

    unneeded = ["no call needs the old branch of 'price', or of any patch that is not named here"]
    shop.deploy(method(OLD))
    begin(shop, "early")
    assert check(NEW) == ({"price": {}}, unneeded)
    old = begin(shop, "old", "a")
    shop.deploy(method(NEW))
    new = begin(shop, "new", "a")
    answers, lines = check(NEW)
    assert answers == {"price": {"Order/new": True, "Order/old": False}}
    assert lines[0] == "patch 'price': keep its old branch for 1 call: Order/old"
    signal(shop, old, "b", "c")
    assert check(NEW) == ({"price": {"Order/new": True}}, unneeded)
    shop.deploy(method(OLD.replace("step(1)", "step(2)")))
    assert signal(shop, new, "b", "c").result() == [2, 9]


@pytest.mark.part("programs")
@pytest.mark.parametrize(("name", "steps"), [("'extra'", [0, 1, 2]), ("f'extra {n}'", [0, 1, 12, 2])])
def test_a_name_has_one_answer_in_all_passes_of_a_loop(shop, name, steps):
    loop = "for n in range(3):\n    {}\n    await step(n); await wait(str(n))"
    shop.deploy(method(loop.format("")))
    handle = begin(shop, "1", "0")
    shop.deploy(method(loop.format(f"if ctx.patched({name}): await step(10 + n)")))
    assert signal(shop, handle, "1", "2").result() == shop.paid == steps


@pytest.mark.part("programs")
@pytest.mark.parametrize("order", ["ab", "ba"])
def test_only_the_tasks_that_had_not_passed_a_patch_take_it(shop, order):
    tasks = f"""
    async def part(name, n):
        await wait(name); await step(n)
        EXTRA
    await asyncio.gather(*(part(name, 1 + "ab".index(name)) for name in {order!r}))
    """
    shop.deploy(method(tasks.replace("EXTRA", "")))
    handle = begin(shop, "1", "a")
    shop.deploy(method(tasks.replace("EXTRA", "if ctx.patched(name): await step(10 + n)")))
    assert signal(shop, handle, "b").result() == shop.paid == [1, 2, 12]


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_crash_does_not_send_a_new_call_into_the_old_branch(system, monkeypatch):
    shop = Shop(system, monkeypatch)
    shop.deploy(method("await step(5); await step(2 if ctx.patched('price') else 1); self.log.append(ctx.patched('last'))"))
    assert shop.order().run() == [5, 2, True]


@pytest.mark.part("programs")
def test_a_step_that_was_running_at_a_crash_is_not_repeated_by_the_new_branch(shop):
    new = shop.load(method("await step(5); await step(2 if ctx.patched('price') else 1)")).Order.run
    shop.deploy(method("await step(5); Order.run = deployed[0]; await step(1)"))
    shop.module.deployed = [new]  # The worker that takes over finds this code.
    shop.system.crash("after_step", name="pay 1")
    assert (shop.order().run(), shop.paid) == ([5, 1], [5, 1, 1])


@pytest.mark.part("programs")
@pytest.mark.parametrize(("failure", "steps"), [("raise KeyError", [5, 2]), ("await step(-1)", [5, 1])])
def test_a_resumed_call_has_passed_a_patch_only_if_it_has_failed_behind_it(shop, failure, steps):
    shop.deploy(method(f"await step(5); {failure}").replace("attempts=3", "attempts=1"))
    handle = begin(shop, "1")
    shop.deploy(method("await step(5); await step(2 if ctx.patched('price') else 1)"))
    assert handle.resume().result() == shop.paid == steps


@pytest.mark.part("programs")
def test_a_stopped_call_takes_a_patch_in_its_compensation(shop):
    body = "try: await wait('a')\nfinally: await step({})"
    shop.deploy(method(body.format(1)))
    handle = begin(shop, "1")
    shop.deploy(method(body.format("2 if ctx.patched('refund') else 1")))
    handle.cancel(running=True)
    shop.system.settle()
    assert shop.paid == [2]


@pytest.mark.part("programs")
def test_a_patch_may_replace_a_child(shop):
    body = "self.log.append(await ctx.actor(Wallet, 'a').charge({})); await wait('a')"
    shop.deploy(method(body.format(1)))
    old = begin(shop, "old")
    shop.deploy(method(body.format("2 if ctx.patched('price') else 1")))
    new = begin(shop, "new")
    assert signal(shop, old, "a").result() + signal(shop, new, "a").result() == shop.paid == [1, 2]


@pytest.mark.part("programs")
def test_a_method_that_is_not_async_keeps_its_answer_when_it_is_resumed(shop):
    body = "if ctx.patched('p') and not paid: raise KeyError\nself.log.append(ctx.patched('p'))"
    shop.deploy(method(body).replace("async def run", "def run").replace("attempts=3", "attempts=1"))
    handle = begin(shop, "1")
    shop.paid.append(1)
    assert handle.resume().result() == [True]


AGENT = """
import agents, agents.testing as scripts
from trilogue.client.agents.openai import run_agent, with_context

@agents.function_tool
@with_context
async def buy(ctx: Context, item: int) -> str:
    {}
    return await ctx.receive(f"ok {{item}}", str)

def turns(first):
    calls = [[scripts.function_call("buy", {{"item": n}}, call_id=str(n))] for n in (1, 2)]
    return [*calls, [scripts.assistant_message("done")]][first:]

model = scripts.ScriptedModel(turns({}))

@app.actor
@dataclass
class Order:
    async def run(self, ctx: Context) -> str:
        return (await run_agent(ctx, agents.Agent("shop", model=model, tools=[buy]), "two things")).final_output
"""


@pytest.mark.part("programs")
def test_an_agents_tool_can_say_what_its_edits_mean(shop):
    pytest.importorskip("agents").set_tracing_disabled(True)
    shop.deploy(AGENT.format("await ctx.once('pay', lambda n: paid.append(n), item)", 0))
    handle = begin(shop, "1")
    edited = """if ctx.patched(f'fee {item}'): await ctx.once('fee', paid.append, 99)
    await ctx.once('charge', lambda n: paid.append(n), 10 * item, formerly='pay', uncompared='n')"""
    shop.deploy(AGENT.format(edited, 1))
    handle.signal("ok 1", ""), handle.signal("ok 2", "")
    assert (handle.result(), shop.paid) == ("done", [1, 99, 20])


HANDLER = """
@app.on("room-*", state=dict)
{kind} count(event, ctx):
    if not event.timer:
        ctx.later(60, name="again")
    ctx.state["log"] = [*ctx.state.get("log", ()), {entry}]
"""


@pytest.mark.part("programs")
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_rebuild_gives_past_events_the_answers_that_they_had(shop, kind):
    entries = "[event.timer, False]", "[event.timer, ctx.patched('p')]"
    for entry in entries:
        shop.deploy(HANDLER.format(kind=kind, entry=entry))
        shop.system.client.send("room-1", b"")
        shop.system.advance(minutes=2)
    app = shop.load(HANDLER.format(kind=kind, entry="[event.timer, ctx.patched('p'), 0]")).app
    assert not app.rebuild(shop.system.client, "room-*").refused
    assert app.state(shop.system.client, "room-1")["log"] == [[one, new, 0] for new in (False, True) for one in ("", "again")]


@pytest.mark.part("programs")
def test_a_rebuild_is_refused_if_an_answer_may_be_lost(shop):
    shop.deploy(HANDLER.format(kind="def", entry="ctx.patched('p')").replace("not event.timer", "False"))
    for _ in range(70):
        shop.system.client.post("room-1", b"")
    shop.system.settle()
    assert "the patch 'p'" in shop.module.app.rebuild(shop.system.client, "room-*").refused["room-1"]


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("body", "text"),
    [("await ctx.once('a', lambda: ctx.patched('p'))", "ctx.patched in a step"), ("ctx.patched('')", "not a valid patch name")],
)
def test_a_misplaced_patch_is_an_error(shop, body, text):
    shop.deploy(method(body).replace("attempts=3", "attempts=1"))
    with pytest.raises(Exception, match=text):
        shop.order().run()
