"""Each signal is either received or reported, once. The reports are bounded, and are erased with their actor."""

import contextlib
from dataclasses import dataclass
from functools import partial

import pytest

from trilogue import App, Context, RetryPolicy, TerminalError, retried, signal_queue
from trilogue.client import InvalidArguments
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import partition_for
from trilogue.client.sync import with_client
from trilogue.durable.bookkeeping import session_lists
from trilogue.durable.management import group_status
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = [pytest.mark.real_clock, pytest.mark.filterwarnings("ignore:.* never got the signal")]

app = App("desk")
bugs = []
ENDED, UNFIT = "the call has ended", "its value does not"


@app.actor
@dataclass
class Claim:
    @signal_queue("approve")
    async def review(self, ctx: Context, ending: str = "") -> int | None:
        amount = await ctx.receive("approve", int, timeout=100)
        await ctx.sleep("rest", 1_000)
        if ending == "refusal":
            raise TerminalError("no")
        if ending == "forget":
            ctx.forget()
        return amount

    @retried(RetryPolicy(attempts=1))
    async def refund(self, ctx: Context) -> int:
        await ctx.sleep("cool off", 100)
        if bugs:
            raise KeyError(bugs.pop())
        return await ctx.receive("approve refund", int)

    def plain(self) -> None:
        pass


@pytest.fixture
def system():
    with TestSystem(app) as system:
        yield system


def reported(system):
    system.settle()
    found = with_client(system.client, lambda client: group_status.status(client, "desk")).get("unreceived_signals", ())
    return sorted((one["session"], one["seq"], one["name"], one["value"]["json"], one["reason"][:18]) for one in found)


def begin(system, id="a", ending=""):
    handle = system.client.actor(Claim, id).review.start(ending)
    system.settle()
    return handle


def test_a_received_signal_is_not_reported_nor_one_that_may_still_be_received_or_was_not_stored(system):
    first, queued = begin(system), begin(system)
    first.signal("approve", 10), queued.signal("approve", 20)
    assert reported(system) == []
    system.advance(hours=1)
    assert (first.result(), queued.result(), first.signal("approve", 11), reported(system)) == (10, 20, False, [])


def test_the_signal_of_a_failed_call_is_reported_only_until_the_call_is_resumed(system):
    system.allow_failures()
    bugs[:] = "second", "first"
    handle = system.client.actor(Claim, "a").refund.start()
    assert (handle.signal("approve refund", 30), handle.signal("misspelled", 1)) == (True, True)
    for seq in 1, 2:
        system.advance(200)
        assert [one[1:3] for one in reported(system)] == [(seq, "approve refund"), (seq, "misspelled")]
        handle = handle.resume()
    assert (handle.result(), reported(system)) == (30, [("Claim/a", 3, "misspelled", 1, ENDED)])


def test_a_refused_answer_is_reported_only_until_its_question_has_another(system):
    handle = system.client.actor(Claim, "a").refund.start()
    system.advance(200)
    with pytest.raises(InvalidArguments):
        handle.signal("approve refund", "thirty")
    assert reported(system) == [("Claim/a", 1, "approve refund", "thirty", UNFIT)]
    assert (handle.signal("approve refund", 30), handle.result(), reported(system)) == (True, 30, [])


def test_late_surplus_and_misspelled_signals_are_reported_for_each_call(system):
    late, doubled, misspelled = (begin(system, id) for id in "abc")
    assert doubled.signal("approve", 1)
    assert doubled.signal("approve", 2)
    assert misspelled.signal("aprove", 3)
    system.advance(200)
    assert late.signal("approve", 4)
    with pytest.warns(RuntimeWarning, match="never got the signal"):
        system.advance(hours=1)
    system.crash()
    assert reported(system) == [
        ("Claim/a", 1, "approve", 4, ENDED),
        ("Claim/b", 1, "approve", 2, ENDED),
        ("Claim/c", 1, "aprove", 3, ENDED),
    ]


@pytest.mark.parametrize("is_early", [False, True])
def test_a_value_of_another_type_is_reported_while_its_call_goes_on(system, is_early):
    first = begin(system)
    handle = system.client.actor(Claim, "a").review.start() if is_early else first
    with contextlib.nullcontext() if is_early else pytest.raises(InvalidArguments):
        handle.signal("approve", "ten")
    system.advance(1_150 * is_early)
    assert reported(system) == [("Claim/a", handle.seq, "approve", "ten", UNFIT)]
    handle.signal("approve", 10)
    system.advance(hours=1)
    assert (handle.result(), len(reported(system))) == (10, 1)


@pytest.mark.parametrize("ending", ["refusal", "stop", "skip", "cancel", "plain"])
def test_it_does_not_matter_how_the_call_ends(system, ending):
    claim, handle = system.client.actor(Claim, "a"), begin(system, ending=ending)
    if ending in ("cancel", "plain"):
        handle = claim.plain.start()
    assert handle.signal("other", 1)
    system.settle()
    if ending in ("stop", "cancel"):
        assert handle.cancel(running=True)
    if ending == "skip":
        system.skip("Claim/a")
    system.advance(hours=1)
    assert reported(system) == [("Claim/a", handle.seq, "other", 1, ENDED)]


@pytest.mark.part("programs")
@at_every_crash_point
def test_no_crash_loses_or_repeats_a_report(system):
    handle = begin(system)
    handle.signal("approve", 1), handle.signal("approve", 2)
    system.advance(hours=1)
    assert reported(system) == [("Claim/a", 1, "approve", 2, ENDED)]


@pytest.mark.parametrize("ending", ["", "forget"])
def test_forgetting_the_actor_erases_its_reports(system, ending):
    for id in "ab":
        begin(system, id, ending if id == "a" else "").signal("other", 1)
    system.advance(hours=1)
    if not ending:
        system.client.forget("Claim/a")
    assert reported(system) == [("Claim/b", 1, "other", 1, ENDED)]
    begin(system).signal("again", 2)
    system.advance(hours=1)
    assert [one[2] for one in reported(system)] == ["again", "other"]


def test_reports_are_trimmed_by_their_count_and_by_their_age(system):
    async def stored_after_review(client, entries_max=2):
        access, names = await partition_for(parts_of(client), "desk", "Claim/a")
        await session_lists.trim_reports(access, names, entries_max)
        heads = await access.heads([names.unreceived_list, *(names.unreceived_signals(f"Claim/{id}") for id in "ab")])
        return [sum(len(run.bodies) for run in await access.whole(*item)) for item in heads.items()]

    for number, id in enumerate("aba"):
        begin(system, id).signal("other", number)
        system.advance(days=2)
    assert with_client(system.client, partial(stored_after_review, entries_max=10)) == [3, 2, 1]
    assert with_client(system.client, stored_after_review) == [2, 1, 1]
    system.advance(days=4)
    assert [one[3] for one in reported(system)] == [2]
    assert with_client(system.client, stored_after_review) == [1, 1, 0]
