"""Resources are set up once in each worker, before its first call, and torn down after its last."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from trilogue.client import UsageError
from trilogue.cluster import App, Context, read_only
from trilogue.testing import HandlerFailed, TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("scoring")
events = []


@app.resource
async def pool():
    events.append("pool opens")
    await asyncio.sleep(0.01)
    yield "real pool"
    events.append("pool closes")


@app.resource
@contextlib.contextmanager
def session():
    yield "session"
    events.append("session closes")


@app.resource
def model():
    return "model"


@app.actor
@dataclass
class Scorer:
    used: str = ""

    def score(self, ctx: Context) -> str:
        events.append("call")
        self.used = ctx.resource(pool)
        return self.used

    @read_only
    def others(self, ctx: Context) -> list[str]:
        return [ctx.resource(session), ctx.resource(model)]

    def stranger(self, ctx: Context) -> None:
        ctx.resource(print)


@pytest.fixture(autouse=True)
def no_events():
    events.clear()


def test_a_resource_lives_from_before_the_first_call_until_the_worker_stops():
    with TestSystem() as system:
        scorer = system.client.actor(Scorer, "s")
        waiting = scorer.score.start()
        system.start(app)
        assert (waiting.result(), scorer.score(), scorer.others()) == ("real pool", "real pool", ["session", "model"])
    assert events == ["pool opens", "call", "call", "session closes", "pool closes"]


@pytest.fixture
def faked():
    with TestSystem(app, resources={pool: "fake pool"}) as system:
        yield system


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_replaced_resource_is_never_set_up_not_even_after_a_crash_or_in_a_rebuild(faked):
    assert faked.client.actor(Scorer, "s").score() == "fake pool"
    faked.settle()
    assert app.rebuild(faked.client, Scorer) == (0, 1, {})
    assert "pool opens" not in events


def test_a_failed_set_up_names_the_resource_and_tears_down_the_earlier_ones():
    broken = App("broken")
    broken.on("*")(lambda event, ctx: None)
    broken.resource(pool)

    @broken.resource
    async def database():
        raise ConnectionError("refused")

    with pytest.raises(HandlerFailed, match="the resource database cannot be set up: ConnectionError: refused"):
        TestSystem(broken)
    assert events == ["pool opens", "pool closes"]


def test_mistakes_with_resources_are_named(faked):
    with pytest.raises(UsageError, match="print is not a resource"):
        faked.client.actor(Scorer, "s").stranger()
    with pytest.raises(UsageError, match="must take no arguments"):
        app.resource(lambda url: url)
    with pytest.raises(UsageError, match="'pool' is not a resource"):
        faked.start(app, resources={"pool": 1})
