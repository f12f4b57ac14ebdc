"""What a later attempt does when its code, its arguments or its unrecorded waits differ from those of the first."""

import asyncio
import time
import uuid
from dataclasses import dataclass, field

import pytest

from bounded_system import system_with
from left_sends import leave_early
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.client import UsageError
from trilogue.cluster import App, Context, RetryPolicy, retried
from trilogue.testing import HandlerFailed

app = App("attempts")
versions = []
pytestmark = [
    pytest.mark.real_clock,
]


@app.actor
@dataclass
class Till:
    paid: list[str] = field(default_factory=list)

    def pay(self, person: str, at: float | str = 0) -> str:
        self.paid.append(person)
        return person

    def close(self, hour: int = 0) -> None:
        pass


@app.actor
@dataclass
class Job:
    @retried(RetryPolicy(attempts=3, first_delay_s=0.01))
    async def run(self, ctx: Context) -> object:
        result = await versions[min(ctx.attempt, len(versions)) - 1](ctx)
        if ctx.attempt < len(versions):
            raise ConnectionError("the next version takes over")
        return result


def run(*attempts, limits=DEFAULT_LIMITS):
    """Run one function in each attempt, and return the last result and the payments."""
    versions[:] = attempts
    with system_with(limits, app) as system:
        handle = system.client.actor(Job, "j").run.start()
        system.advance(10)
        result = handle.result()
        system.client.actor(Till, "t").pay("nobody")
        return result, sorted(app.state(system.client, "Till/t").paid[:-1])


def pay(ctx, person, at=0, **options):
    return ctx.actor(Till, "t").pay.options(**options)(person, at)


def look_up(seconds):
    """Wait as for a socket, which the journal cannot order."""
    done = asyncio.get_running_loop().create_future()
    done.get_loop().call_later(seconds, lambda: done.done() or done.set_result(None))
    return done


def in_turn(people, clock=int, is_named=False):
    async def version(ctx):
        return [await pay(ctx, one, clock(), name=one if is_named else None) for one in people]

    return version


@pytest.mark.parametrize(("first", "second"), [("abc", "cab"), ("ab", "bac"), ("abc", "cbaed")])
def test_a_loop_in_another_order_pays_each_person_once(first, second):
    assert run(in_turn(first), in_turn(second)) == ([*second], sorted(second))


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize(("first", "second"), [("a", "ba"), ("ab", "bca"), ("abc", "bcd"), ("ab", "c")])
def test_a_loop_over_other_people_parks_before_it_pays_any_of_them(first, second, is_named):
    with pytest.raises(HandlerFailed, match=r"Recorded: the call pay\(person='a'.*Now: the call pay\(person='[bcd]'"):
        run(in_turn(first, int, is_named), in_turn(second, int, is_named))


def test_a_reason_shows_that_a_call_had_no_arguments():
    with pytest.raises(HandlerFailed, match=r"Recorded: the call close\(\) to .*Now: the call close\(hour=18\) to"):
        run(lambda ctx: ctx.actor(Till, "t").close(), lambda ctx: ctx.actor(Till, "t").close(18))


def at_once(people, clock, permits=1000):
    async def version(ctx):
        async def one(person, permit=asyncio.Semaphore(permits)):  # noqa: B008
            async with permit:
                return await pay(ctx, person, clock())

        return await asyncio.gather(*map(one, people))

    return version


@pytest.mark.parametrize("form", [in_turn, at_once, lambda *both: at_once(*both, permits=2)], ids=["loop", "gather", "limited"])
@pytest.mark.parametrize("clock", [time.time, lambda: str(uuid.uuid4())], ids=["time", "uuid"])
def test_calls_whose_arguments_vary_park(form, clock):
    with pytest.raises(HandlerFailed, match="a call of pay to Till has other arguments"):
        run(form("abc", clock), form("abcde", clock))


@pytest.mark.parametrize("form", [in_turn, at_once, lambda *both: at_once(*both, permits=2)], ids=["loop", "gather", "limited"])
def test_equal_calls_are_told_apart_by_their_occurrence(form):
    assert run(form("aa", int), form("aaa", int), form("aaaa", int)) == ([*"aaaa"], [*"aaaa"])


def test_an_attempt_that_fails_before_it_has_reached_its_records_is_retried():
    async def failing(ctx):
        await pay(ctx, "a")
        raise ConnectionError("a look-up has failed")

    assert run(in_turn("abc"), failing, in_turn("abcd")) == ([*"abcd"], [*"abcd"])


@pytest.mark.parametrize("name", ["", 7, "x" * 256])
def test_a_bad_name_is_refused(name):
    with pytest.raises(UsageError, match="not a valid call name"):
        run(lambda ctx: pay(ctx, "a", name=name))


def test_calls_keep_their_records_when_a_loop_becomes_a_gather():
    assert run(in_turn("ab"), at_once("cba", int)) == ([*"cba"], [*"abc"])
    assert run(at_once("cba", int), in_turn("abcd")) == ([*"abcd"], [*"abcd"])


def test_a_name_serves_one_call():
    with pytest.raises(UsageError, match="'a' was already used"):
        run(in_turn("aa", int, True))


def pool(people, clock, *delays_s):
    async def version(ctx):
        waiting, receipts = iter(people), {}

        async def work(delay_s):
            await look_up(delay_s)
            for one in waiting:
                receipts[one] = await pay(ctx, one, clock())

        await asyncio.gather(*map(work, delays_s))
        return receipts

    return version


def test_a_pool_may_give_its_work_to_other_branches():
    assert run(pool("abc", int, 0, 0.2), pool("abcde", int, 0.2, 0)) == ({one: one for one in "abcde"}, [*"abcde"])


def test_branches_may_reach_a_semaphore_in_another_order():
    def limited(**delays_s):
        async def version(ctx):
            async def one(person, permit=asyncio.Semaphore()):  # noqa: B008
                await look_up(delays_s[person])
                async with permit:
                    return await pay(ctx, person)

            return await asyncio.gather(*map(one, delays_s))

        return version

    assert run(limited(a=0, b=0.05), limited(a=0.1, b=0.05, c=0)) == ([*"abc"], [*"abc"])


@pytest.mark.parametrize("steps", [["old", "other"], ["other", "old"]])
@pytest.mark.parametrize("has_heartbeat", [False, True])
def test_a_race_keeps_its_winner_when_the_steps_before_it_are_swapped(steps, has_heartbeat):
    async def beat():
        while has_heartbeat:  # noqa: ASYNC110
            await asyncio.sleep(0.3)

    def racing(names):
        async def version(ctx):
            heart = asyncio.create_task(beat())
            for name in names:
                await ctx.once(name, int)
            offers = [ctx.once(f"offer {delay_s}", asyncio.sleep, delay_s, delay_s) for delay_s in (0.4, 0.2, 0)]
            order = [await one for one in asyncio.as_completed(offers)]
            heart.cancel()
            return order

        return version

    assert run(racing(["old", "other"]), racing(steps), racing(steps)) == ([0, 0.2, 0.4], [])


def test_a_timeout_does_not_take_an_outcome_that_waits_for_a_slower_branch():
    def guarded(delay_s, limit_s):
        async def version(ctx):
            async def first():
                await look_up(delay_s)
                return await ctx.once("first", int)

            return await asyncio.gather(first(), asyncio.wait_for(ctx.once("second", asyncio.sleep, 1, "in time"), limit_s))

        return version

    assert run(guarded(0, 60), guarded(20, 1)) == ([0, "in time"], [])


def test_a_race_keeps_its_winner_although_its_look_up_has_become_much_slower():
    def racing(**delays_s):
        async def version(ctx):
            async def offer(firm):
                await look_up(delays_s[firm])
                return await ctx.once(firm, asyncio.sleep, 0, firm)

            return [await one for one in asyncio.as_completed([*map(offer, delays_s)])]

        return version

    assert run(racing(a=0, b=0.2), racing(a=30, b=0)) == (["a", "b"], [])


def test_the_coroutines_of_as_completed_keep_their_uuids():
    async def version(ctx):
        async def one(k):
            return await ctx.once(f"upload {k}", str, id := ctx.uuid()) == str(id)

        return [await done for done in asyncio.as_completed([one(k) for k in range(20)])]

    assert run(version, version) == ([True] * 20, [])


def test_one_way_calls_that_have_left_are_recognized_in_another_order():
    def sending(people):
        async def version(ctx):
            for one in people:
                ctx.actor(Till, "t").pay.send(one)
                leave_early(ctx)
                await pay(ctx, one.upper(), name=one)

        return version

    assert run(sending("ab"), sending("ba")) == (None, [*"ABab"])


def test_a_step_that_outlasts_a_failed_gather_is_not_repeated():
    runs = []

    async def version(ctx):
        async def slow():
            runs.append(ctx.attempt)
            await asyncio.sleep(3)

        await asyncio.gather(ctx.once("slow", slow), ctx.once("flaky", divmod, 1, ctx.attempt - 1))

    run(version)
    assert runs == [1]


@pytest.mark.part("programs")
def test_a_large_journal_replays_its_steps_and_calls():
    people, runs = [f"{k:03}" for k in range(120)], []

    def paying(count):
        async def version(ctx):
            async def one(person):
                await ctx.once(person, lambda: runs.append(person) or bytes(20_000))
                return await pay(ctx, person)

            return [await one(person) for person in people[:20]] + await asyncio.gather(*map(one, people[20:count]))

        return version

    assert run(paying(10), paying(70), paying(120)) == (people, people)
    assert sorted(runs) == people


def test_a_call_beyond_the_limit_of_requests_fails_before_the_step_runs():
    runs = []

    async def version(ctx):
        for k in range(5):
            await ctx.once(f"step {k}", runs.append, k)

    with pytest.raises(UsageError, match="'step 3' cannot run: a call may have 3 steps"):
        run(version, limits=tuned(journal_requests_max=3))
    assert runs == [0, 1, 2]
