"""A call that repeats a signal's name, a schedule and a call with a key continue as release 0.9.0 began them."""

import pytest

import releases
from evaluating import EVALUATE_LINES, program, until
from left_data import left_by

pytestmark = pytest.mark.part("gate")

PROGRAM = f"""
import json, sys
from dataclasses import dataclass, field
from trilogue import App, Context, SyncClient
app, is_release = App("club"), sys.argv[1] == "release"

@app.actor
@dataclass
class Poll:
    keys: list[str] = field(default_factory=list)

    async def collect(self, ctx: Context) -> list[str]:
        return [await ctx.receive("vote", str) for _ in range(4)]

    async def delegate(self, ctx: Context) -> list[str]:
        votes = await ctx.actor(Poll, "child").collect.options(timeout_s=None)()
        return [*votes, *[await ctx.receive("vote", str) for _ in range(2)]]

    def tick(self, ctx: Context) -> str:
        self.keys.append(ctx.key)
        return ctx.key

with SyncClient(connect_timeout_s=300) as client:
    poll = lambda id: client.actor(Poll, id)
    votes = lambda handle, texts: [handle.signal("vote", text) for text in texts]
{EVALUATE_LINES}
"""
INTERVAL_S = 150
"""The new code starts 600 s after the release, so three due times have passed."""


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_9), "release") as old:
        old("(workers := app.start())")
        assert old("votes(poll('voting').collect.start(), 'ab')") == [True, True]
        old(f"poll('parent').delegate.start(), poll('clock').tick.schedule(every={INTERVAL_S})()")
        until(old, "len(app.calls(client, status='suspended')) >= 2 and len(poll('clock').tick.schedules()) == 1")
        old("workers.stop()")
        old("poll('keyed').tick.options(key='k').start()")


@pytest.fixture(scope="module")
def new(tmp_path_factory):
    with left_by(releases.V0_9, "questions", leave, tmp_path_factory.mktemp("left")), program(PROGRAM, None, "new") as new:
        new("(workers := app.start())")
        yield new


def test_a_call_that_has_begun_takes_its_signals_as_a_queue(new):
    assert new("votes(poll('voting').collect.handle(1), 'cd')") == [True, True]
    assert new("poll('voting').collect.result(1)") == [*"abcd"]


def test_so_does_one_that_has_not_reached_its_first_wait(new):
    assert new("votes(poll('parent').delegate.handle(1), 'ef') + votes(poll('child').collect.handle(1), 'abcd')") == [True] * 6
    assert new("poll('parent').delegate.result(1)") == [*"abcdef"]


def test_a_new_call_of_the_same_method_fails_at_its_second_wait(new):
    assert new("votes(handle := poll('new').collect.start(), 'ab')") == [True, False]
    until(new, "any(one.id == 'new' and 'signal_queue' in (one.error or '') for one in app.calls(client, status='failed'))")


def test_a_schedule_merges_until_its_program_sets_it_again(new):
    until(new, "len(app.state(client, 'Poll/clock').keys) > 0")
    listing = "[(one.due.timestamp(), one.merge) for one in poll('clock').tick.schedules()]"
    new("poll('clock').tick()")  # It follows all calls that are due.
    assert new("len(app.state(client, 'Poll/clock').keys)") <= 3
    [[_, merges]] = new(listing)
    assert new(f"bool(poll('clock').tick.schedule(every={INTERVAL_S})())") is True
    assert [merges, *(merge for _, merge in new(listing))] == [True, False]


def test_a_stored_call_with_a_key_keeps_the_key_of_its_seq(new):
    assert new("poll('keyed').tick.options(key='k')()").startswith("club/Poll/keyed/1")
