"""A step or a wait with ``formerly=`` keeps its record and its key, and a step with ``uncompared=`` may get other values."""

import textwrap

import pytest

from trilogue.client import CallFailed, CallStalled

pytestmark = [pytest.mark.guarantee("G12"), pytest.mark.real_clock]

ORDER = """
keys = paid

def pay(key, text="", fails=False):
    keys.append(key)
    if fails:
        raise ConnectionError
    return text

@app.actor
@dataclass
class Order:
    status: str = ""

    @retried(RetryPolicy(attempts=2, first_delay_s=3_600))
    async def run(self, ctx: Context) -> object:
        def step(name, *arguments, **options):
            return ctx.once(name, pay, ctx.step_key, *arguments, **options)

        got = None
{}
        return got
"""


def method(body):
    return ORDER.format(textwrap.indent(textwrap.dedent(body), 8 * " "))


def begin(shop, body, id="1"):
    shop.deploy(method(body))
    handle = shop.order(id).run.start()
    shop.system.settle()
    return handle


A, B, C = "'a'", "'b', formerly='a'", "'c', formerly=('a', 'b')"
RELEASES = {
    "a rename": [A, B],
    "a rename twice": [A, B, C],
    "a rename twice while the call sleeps": [A, C],
    "a second rename that names only the first": [A, B, "'c', formerly='b'"],
    "a rollback": [B, A, B],
    "a rollback of the second rename": [C, B, A],
    "the keyword is deleted": [A, B, "'b'"],
    "a rollback of its deletion": ["'b'", B],
}


@pytest.mark.part("programs")
@pytest.mark.parametrize("releases", RELEASES.values(), ids=RELEASES)
def test_renamed_steps_and_waits_keep_their_records(shop, releases):
    def body(names):
        name, _, former = names.partition(", ")
        return f"""
        got = [await step({names}), await ctx.receive({names})]
        for _ in range({len(releases)}):
            await ctx.sleep({name}, timedelta(days=1), {former})
        """

    handle = begin(shop, body(releases[0]))
    handle.signal(releases[0][1], 7)
    shop.system.advance(hours=12)
    for names in releases[1:]:
        shop.deploy(method(body(names)))
        shop.system.advance(days=1)
    assert not handle.done()
    shop.system.advance(hours=13)
    assert (handle.done(), handle.result(), len(shop.paid)) == (True, ["", 7], 1)


@pytest.mark.part("programs")
@pytest.mark.parametrize(("first", "second"), [(A, B), (B, A), (B, "'b'"), (A, C)])
def test_an_unfinished_step_keeps_its_key(shop, first, second):
    handle = begin(shop, f"await step({first}, fails=True)")
    shop.deploy(method(f"await step({second})"))
    shop.system.advance(hours=2)
    handle.result()
    assert (len(shop.paid), len({*shop.paid})) == (2, 1)


@pytest.mark.part("programs")
def test_a_step_reads_its_former_key_within_its_function(shop):
    handle = begin(shop, "await step('a', fails=True)")
    shop.deploy(method("await ctx.once('b', lambda: pay(ctx.step_key), formerly='a')"))
    shop.system.advance(hours=2)
    handle.result()
    assert shop.paid[0] == shop.paid[1]


@pytest.mark.part("programs")
def test_a_renamed_step_is_still_compared_and_a_wrong_former_name_leaves_no_trace(shop):
    body = "await step('a', 'x'); await ctx.sleep('day', 86_400); got = await step('b', 'y')"
    handle = begin(shop, body)
    shop.deploy(method(body.replace("'a', 'x'", "'b', 'y', formerly='a'")))
    shop.system.advance(days=1)
    assert "has other arguments" in shop.reason()
    shop.deploy(method(body))
    assert handle.result() == "y"


@pytest.mark.part("programs")
@pytest.mark.parametrize(("name", "other"), ["ab", "ba"])
def test_a_renamed_wait_takes_one_signal_with_either_name(shop, name, other):
    body = "got = await ctx.receive({}); await ctx.sleep('day', 86_400)"
    handle = begin(shop, body.format(A))
    shop.deploy(method(body.format(B)))
    assert handle.signal(name, 1)
    shop.system.settle()
    assert not handle.signal(other, 2)
    shop.system.advance(days=1)
    assert handle.result() == 1


@pytest.mark.part("programs")
def test_one_of_two_sleeps_with_the_same_name_can_be_renamed(shop):
    body = "await ctx.sleep('a', 86_400); await ctx.sleep('a', 86_400)"
    handle = begin(shop, body)
    shop.system.advance(hours=36)
    shop.deploy(method(body.replace("'a', 86_400", "'b', 86_400, formerly='a'", 1)))
    shop.system.advance(hours=13)
    assert handle.done()


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("step('a', 'x')", "step('a', 'y', uncompared='text')"),
        ("step('a', 'x', uncompared=['text'])", "step('a', text='y')"),
        ("step('a')", "step('a', 'y', uncompared='text')"),
        ("ctx.once('a', lambda: pay(0, self.status))", "ctx.once('a', lambda: pay(0, self.status), uncompared='self.status')"),
    ],
)
def test_an_exempt_argument_may_change(shop, before, after):
    handle = begin(shop, f"await {before}; await ctx.receive('go')")
    shop.deploy(method(f"self.status = 'new'; await {after}; await ctx.receive('go')"))
    handle.signal("go")
    assert (handle.result(), len(shop.paid)) == (None, 1)


def test_a_misspelt_name_parks_a_waiting_call_until_it_is_corrected(shop):
    body = "await step('a', {}); await ctx.sleep('day', 86_400)"
    handle = begin(shop, body.format("'x'"))
    shop.deploy(method(body.format("'y', uncompared='txet'")))
    shop.system.advance(days=1)
    assert "uncompared='txet' names no parameter" in shop.reason()
    shop.deploy(method(body.format("'y', uncompared='text'")))
    assert handle.result() is None


@pytest.mark.part("programs")
def test_a_functions_own_keyword_ignore_reaches_it(shop):
    assert begin(shop, "got = await ctx.once('a', lambda ignore: ignore, ignore='x')").result() == "x"


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("await step('b', formerly='a'); await step('a')", "step 'b' keeps this former name"),
        ("await step('a'); await step('b', formerly='a')", "step 'b' keeps this former name"),
        ("await step('b', formerly='a'); await step('b')", "already used"),
        ("await ctx.receive('a', timeout=0); await ctx.receive('b', formerly='a')", "signal name 'a' was already used"),
        ("await step('a', uncompared='txet')", "use one of 'key', 'text', 'fails'"),
        ("await ctx.once('a', lambda: self, uncompared='self.state')", "use one of 'self', 'self.status'"),
        ("await ctx.once('a', print, 1, uncompared='text')", "pass the argument by keyword"),
        ("await step('a', uncompared=True)", "uncompared=True: pass a name"),
        ("await ctx.sleep('a', 1, formerly=[''])", "not a valid `formerly` name"),
        ("await ctx.once('a', lambda formerly: 0, formerly='x')", "both ctx.once and the step's function have the keyword"),
    ],
)
def test_a_mistake_in_a_keyword_is_an_error(shop, body, text):
    shop.deploy(method(body).replace("attempts=2", "attempts=1"))
    with pytest.raises((CallFailed, CallStalled), match=text):
        shop.order().run()
