"""Compares what the console shows of random actors with the calls that were made, and with what random tokens may read."""

import json
import random
from dataclasses import dataclass, field

import pytest
from playwright.sync_api import expect

from console_pages import DEADLINE_S, MARKUP, button, card, confirm, entry, sign_in, status_of, visit
from local_system.gateway import token_of
from local_system.waiting import eventually
from seeds import seed
from sizes import sizes
from trilogue.cluster import App, Context, RetryPolicy, TerminalError
from trilogue.durable.workers.worker_thread import WorkerThread

pytestmark = pytest.mark.part("web")

COMMITS = "$trilogue/commits/*"
STATUSES = {"return": "succeeded", "refuse": "failed", "crash": "parked", "wait": "suspended"}
app = App("model")
step_results: dict[str, list] = {}
"""By a call's mark. They are no arguments, so only the commits have them."""


@dataclass
class Runner:
    marks: list[str] = field(default_factory=list)

    async def run(self, ctx: Context, mark: str, given: object, ending: str) -> object:
        for number, value in enumerate(step_results[mark]):
            await ctx.once(f"step {number}", lambda value=value: value)
        if ending == "wait":
            await ctx.receive("never")
        if ending != "return":
            raise TerminalError(f"refusal-{mark}") if ending == "refuse" else KeyError(f"internal-{mark}")
        self.marks.append(mark)
        return [given]

    def remind(self, text: str) -> None: ...


@app.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Apple(Runner): ...


@app.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Berry(Runner): ...


@dataclass
class Call:
    mark: str
    given: object
    ending: str


@dataclass
class Actor:
    cls: type
    id: str
    calls: list[Call]
    every_s: int

    @property
    def session(self):
        return f"{self.cls.__name__}/{self.id}"


@pytest.fixture(scope="module", autouse=True)
def worker(system):
    app.group.prepare()
    worker = WorkerThread(app.group, system.client("model"))
    worker.wait_until_ready()
    yield
    worker.stop()
    worker.ended.result(DEADLINE_S)


def random_value(rng, text):
    """Return a value that contains the text."""
    filler = rng.choice(["", "", "é" * 200, "x" * 5_000, MARKUP, '"\\'])
    keys = rng.sample(range(100), 3)
    return rng.choice([text + filler, [rng.randrange(2**70), rng.random(), text + filler], dict.fromkeys(keys, text + filler)])


def random_actor(rng, client, name):
    actor = Actor(rng.choice([Apple, Berry]), name, [], rng.randrange(3_600, 300_000) * 60 + rng.randrange(1, 60))
    proxy = client.actor(actor.cls, name)
    proxy.remind.schedule(every=actor.every_s)("reminder")
    for ending in [*rng.choices(["return", "refuse"], k=rng.randrange(3)), rng.choice([*STATUSES])]:
        mark = f"{rng.getrandbits(48):012x}"
        step_results[mark] = [random_value(rng, f"internal-{mark}") for _ in range(rng.randrange(3))]
        actor.calls.append(call := Call(mark, random_value(rng, f"given-{mark}"), ending))
        (proxy.run.send if ending == "crash" else proxy.run.start)(mark, call.given, ending)
    return actor


def in_order(text):
    return json.loads(text, object_pairs_hook=lambda pairs: {"pairs": pairs})


def check_value(page, within, value):
    """Compare the value as it is shown, or as it opens, including the order of its keys."""
    if (opener := button(within, "Show all")).count():
        opener.click()
        text = page.get_by_role("dialog").locator("pre").text_content()
        confirm(page, "Close")
    else:
        text = within.locator("pre, code").last.text_content().removeprefix("→ ")
    assert in_order(text) == in_order(json.dumps(value))


def check_actor(page, actor, has_internals):
    for seq, call in enumerate(actor.calls, 2):
        shown = entry(page, seq)
        expect(status_of(shown)).to_have_text(STATUSES[call.ending])
        if shown.locator("details").first.get_attribute("open") is None:
            shown.locator("summary").first.click()
        expect(shown.locator(".arguments .value")).to_have_count(3)
        check_value(page, shown.locator(".arguments .value").nth(1), call.given)
        if call.ending == "return":
            check_value(page, shown.locator("dd > .value"), [call.given])
        steps = shown.locator(".steps > li").filter(has_text="step ")
        expect(steps).to_have_count(len(step_results[call.mark]) * has_internals)
        for number in range(steps.count()):
            check_value(page, steps.nth(number), step_results[call.mark][number])
        if call.ending == "refuse" or (call.ending == "crash" and has_internals):
            expect(shown).to_contain_text(f"{'refusal' if call.ending == 'refuse' else 'internal'}-{call.mark}")
    expect(page.locator(".timeline > li")).to_have_count(1 + len(actor.calls))
    if not has_internals:
        expect(page.get_by_role("main")).to_contain_text("Partial view")
        return
    expect(card(page, "Schedules")).to_contain_text(f"every {actor.every_s} s")
    if marks := [call.mark for call in actor.calls if call.ending == "return"]:
        expect(card(page, "State").locator("pre")).to_be_visible()
        check_value(page, card(page, "State"), {"marks": marks})


def check_lists(page, gateway, readable, detailed):
    def ending_with(actors, *endings):
        return sorted(actor.session for actor in actors if actor.calls[-1].ending in endings)

    def expect_names(links, names):
        eventually(lambda: sorted(links.all_text_contents()) == names, DEADLINE_S, f"the page lists {names}")

    visit(page, gateway, "system")
    expect(card(page, "Doctor")).to_contain_text("passed")
    expect_names(card(page, "Needs attention").get_by_role("link"), ending_with(readable, "crash"))
    visit(page, gateway, "calls")
    expect(page.locator("tbody, .empty:has-text('No unfinished')")).to_be_visible()
    expect_names(page.locator("tbody a"), ending_with(detailed, "crash", "wait"))
    for cls in Apple, Berry:
        visit(page, gateway, "failure", **{"class": cls.__name__, "method": "run", "error_type": "TerminalError"})
        expect(page.get_by_role("heading", level=1)).to_contain_text(cls.__name__)
        expect(card(page, "Calls")).to_be_visible()
        calls = [(one.session, seq, call) for one in detailed if one.cls is cls for seq, call in enumerate(one.calls, 2)]
        refused = sorted(f"{session} #{seq}" for session, seq, call in calls if call.ending == "refuse")
        expect_names(card(page, "Calls").get_by_role("link"), refused)


@sizes("tokens", ci=4, long=30)
def test_each_token_sees_exactly_the_stored_facts_that_it_may_read(page, keyed_gateway, client, tokens):
    rng = random.Random(seed())
    actors = [random_actor(rng, client, f"{rng.getrandbits(32):08x}") for _ in range(6)]
    bodies = []

    def record(route):
        response = route.fetch()
        bodies.append(response.text())
        route.fulfill(response=response)

    for number in range(tokens):
        names = rng.sample(["Apple/*", "Berry/*", *(actor.session for actor in actors)], rng.randrange(1, 4))
        names, has_commits = (["*"], True) if number == 0 else (names, number % 2 == 0)
        readable = [one for one in actors if {"*", one.session, f"{one.cls.__name__}/*"} & {*names}]
        detailed = readable if has_commits else []
        visit(page, keyed_gateway, "sessions")
        bodies.clear()
        sign_in(page, token_of("ann", read=names + [COMMITS] * has_commits, watch=True))
        page.route("**/{console/api,v1}/**", record)
        check_lists(page, keyed_gateway, readable, detailed)
        for actor in readable:
            visit(page, keyed_gateway, "actor", **{"class": actor.cls.__name__, "id": actor.id})
            expect(page.get_by_role("heading", level=1)).to_contain_text(actor.id)
            check_actor(page, actor, has_commits)
        served = "\n".join(bodies)
        for actor in actors:
            assert (actor.id in served) == (actor in readable)
            assert actor in readable or not any(call.mark in served for call in actor.calls)
        assert has_commits or "internal-" not in served
        for actor in [one for one in actors if one not in readable][:1]:
            visit(page, keyed_gateway, "actor", **{"class": actor.cls.__name__, "id": actor.id})
            expect(page.get_by_role("alert")).to_contain_text("may not read")
        button(page, "Sign out").click()
        page.unroute_all(behavior="wait")
