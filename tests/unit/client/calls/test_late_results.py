"""A client that begins to wait for many stored calls gets each one's own outcome, from few reads."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from in_process_system import PARTITIONS, in_system
from trilogue import App, wire
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.sequencing.uncached_filters import UncachedNames
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.client import NoResult
from trilogue.client.calls.methods import CallHandle

app = App("echoes")


@app.actor
@dataclass
class Echo:
    def say(self, text: str, times: int = 1) -> str:
        return text * times


def results_of(client, calls):
    return asyncio.gather(*(CallHandle(client.actor(Echo, id).say, seq).result() for id, seq in calls), return_exceptions=True)


@pytest.fixture
def may_answer(monkeypatch):
    """A session "waits…" needs a lookup, which gets no response until this event is set."""
    event, ask = asyncio.Event(), ReplicatedLog.ask

    async def held(log, read, *rest):
        if isinstance(read, wire.States) and "waits" in repr(read):
            await event.wait()
        return await ask(log, read, *rest)

    monkeypatch.setattr(ReplicatedLog, "ask", held)
    monkeypatch.setattr(UncachedNames, "excludes", lambda _, session: not session.startswith("waits"))
    return event


@in_system
async def test_a_call_gets_a_result_that_was_committed_while_the_rest_of_its_batch_waited_for_a_store(system, may_answer):
    client = system.client

    async def post(prefix):
        names = (f"{prefix}-{k}" for k in range(99))
        await client.post(
            next(one for one in names if partition_of(one, PARTITIONS) == partition_of("Echo/e", PARTITIONS)), b""
        )

    async def call():
        return await client.actor(Echo, "e").say.options(timeout_s=5)("second")

    async with system.working(app), system.new_client() as other:
        await client.actor(Echo, "e").say("first")
        _, said, _ = batch = [*map(asyncio.create_task, (post("Ahead"), call(), post("waits")))]
        async with other.subscribe("Echo/e", after=1) as stored:
            await anext(stored)
        assert (await results_of(other, [("e", 2)]), said.done()) == (["second"], False)
        may_answer.set()
        assert await asyncio.gather(*batch) == [None, "second", None]


@pytest.mark.part("programs")
@pytest.mark.parametrize(("count", "times", "reads_max"), [(200, 1, 20), (40, 300_000, 40)], ids=["small", "beyond a page"])
@in_system
async def test_many_results_share_their_reads(system, reads, count, times, reads_max):
    async with system.working(app):
        said = await asyncio.gather(*(system.client.actor(Echo, k).say(str(k), times) for k in range(count)))
    reads.clear()
    async with system.new_client() as late:
        assert await results_of(late, [(k, 1) for k in range(count)]) == said
    assert reads.total() <= reads_max


@pytest.fixture
def reads(monkeypatch):
    counts, ask = Counter(), ReplicatedLog.ask
    monkeypatch.setattr(ReplicatedLog, "ask", lambda log, read, *rest: counts.update([type(read)]) or ask(log, read, *rest))
    return counts


@pytest.mark.part("programs")
@in_system
async def test_archived_absent_cancelled_and_pending_calls_among_them_get_their_own_outcomes(system):
    kinds = {"newest": 1, "archived": 1, "one-way": 1, "absent": 2, "cancelled": 2, "pending": 2, "new": 1}

    def say(kind, k):
        return system.client.actor(Echo, f"{kind} {k}").say

    async with system.working(app):
        for k in range(4):
            await say("one-way", k).send("")
            for kind in kinds.keys() - {"new"}:
                await say(kind, k)(kind, 1_000 if kind == "archived" else 1)
            await say("archived", k)("later")
    for k in range(4):
        await say("pending", k).start("second")
        await say("new", k).start("first")
        assert await (await say("cancelled", k).start("")).cancel()
    async with system.new_client() as late:
        found = {kind: results_of(late, [(f"{kind} {k}", seq) for k in range(4)]) for kind, seq in kinds.items()}
        assert await found["newest"] == ["newest"] * 4
        assert await found["archived"] == ["archived" * 1_000] * 4
        assert {*map(type, await found["one-way"] + await found["absent"])} == {NoResult}
        assert all("cancelled before it began" in str(one) for one in await found["cancelled"])
        async with system.working(app):
            assert await found["pending"] + await found["new"] == ["second"] * 4 + ["first"] * 4
