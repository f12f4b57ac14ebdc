"""Call events with takeovers, divisions, retention, rights and rebuilds."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest

from history_checker import History, Kind, check_history, read_store
from in_process_system import TOKEN, in_system
from source_patches import fails_without
from trilogue.actors.protocol.retention_policy import RetentionRule
from trilogue.client import CallHandle, Client, Forbidden, Prefix, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.client.connection import queries
from trilogue.cluster import App, Context, exposed
from trilogue.durable.bookkeeping.sweeping import expire_events
from trilogue.durable.management import operator_commands
from trilogue.durable.workers import worker
from trilogue.durable.workers.calls.event_writers import EventWriter
from trilogue.durable.workers.rules import dispatcher
from trilogue.durable.workers.rules.effects import ForeignClaims

app = App("talks")
runs = itertools.count()
LONG = "long" * 50


@app.actor
@dataclass
class Talk:
    said: int = 0

    def say(self, ctx: Context, text: str) -> None:
        self.said += 1
        ctx.emit(text)

    @exposed
    async def stream(self, ctx: Context, words: int, pause_s: float) -> list[str]:
        async def model() -> list[str]:
            run = next(runs)
            text = [f"{run}.{word}" for word in range(words)]
            for word in text:
                ctx.emit(word)
                await asyncio.sleep(pause_s)
            return text

        ctx.emit("begin")
        return ["begin", *await ctx.once("model", model)]

    async def ask(self, ctx: Context, timeout_s: float | None) -> None:
        await ctx.once("ask", ctx.emit, "asking")
        if await ctx.receive("answer", timeout=timeout_s) is None:
            ctx.emit("timed out")
            await asyncio.sleep(0.9)  # The timeout is committed after a second.


async def values_of(events, shown=None) -> list:
    shown = {} if shown is None else shown
    async for event in events:
        event.apply(shown)
    return [*shown.values()]


async def first_values(events, count: int) -> dict:
    shown = {}
    for _ in range(count):
        (await anext(events)).apply(shown)
    return shown


async def stored_events(system) -> dict[str, int]:
    """Return the number of messages in each session of events that has any."""
    partitions = await all_partitions(parts_of(system.client), "talks")
    found = [one for access, _ in partitions async for one in access.named("$trilogue/states/talks:events/")]
    return {name: last - first + 1 for name, first, last in found if first <= last}


@pytest.mark.part("programs")
@pytest.mark.parametrize("pause_s", [0.05, 2])
@in_system
async def test_a_former_worker_that_still_emits_adds_nothing_that_counts(system, pause_s):
    async with system.working(app):
        handle = await system.client.actor(Talk, "t").stream.start(int(4 / pause_s), pause_s)
        events = handle.events()
        shown = await first_values(events, 2)
        first_word = shown[2]
        with pytest.MonkeyPatch.context() as patch:
            looks = itertools.count()
            patch.setattr(worker._PartitionWorker, "_is_alive", lambda *_: next(looks) > 0)
            patch.setattr(worker._PartitionWorker, "still_running", lambda *_: None)  # It does not notice the takeover.
            async with system.working(app, 1, 2, is_rival=True):
                text = await handle.result()
                await asyncio.sleep(4)
    assert first_word not in text
    assert await values_of(events, shown) == await values_of(handle.events()) == text


@pytest.mark.sampled("core", every=2)
@fails_without(EventWriter, "_store", "actions = self._history", "actions = actions if records else self._history")
@pytest.mark.parametrize(("words", "pause_s"), [(1, 30), (2, 20)], ids=["after its last event", "between its events"])
@in_system
async def test_a_worker_that_finds_a_rival_s_events_beside_its_own_claim_keeps_serving(system, words, pause_s):
    """The rival does not claim the session, as if the first worker were frozen and its claim had expired."""
    async with system.working(app):
        handle = await system.client.actor(Talk, "t").stream.start(words, pause_s)
        events = handle.events()
        shown = await first_values(events, 2)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(dispatcher, "watch_claim", lambda one, *_: setattr(one, "claims", ForeignClaims(expired=one.number)))
            patch.setattr(worker._PartitionWorker, "still_running", lambda *_: None)
            async with system.working(app, 1, 2, is_rival=True):
                text = await handle.result()
    assert await values_of(events, shown) == await values_of(handle.events()) == text


@pytest.mark.part("programs")
@in_system
async def test_a_signal_that_beats_an_uncommitted_timeout_discards_what_followed_the_timeout(system):
    async with system.working(app):
        handle = await system.client.actor(Talk, "t").ask.start(3)
        events = handle.events()
        shown = await first_values(events, 2)
        assert shown == {1: "asking", 2: "timed out"}
        assert await handle.signal("answer")
        assert await values_of(events, shown) == ["asking"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("id", ["t", LONG], ids=lambda id: id[0])
@in_system
async def test_writers_and_readers_continue_across_a_division(system, id):
    async with system.working(app):
        handle = await system.client.actor(Talk, id).stream.start(20, 0.2)
        events = handle.events()
        shown = await first_values(events, 5)
        reading = asyncio.create_task(values_of(events, shown))
        await system.divide(8)
        assert not reading.done()
        assert await reading == await values_of(handle.events()) == await handle.result()


@in_system
async def test_a_reader_waits_for_a_paused_call_and_ends_when_that_is_skipped(system):
    async with system.working(app):
        handle = await system.client.actor(Talk, "t").stream.start(2, 100)
        events = handle.events()
        reading = asyncio.create_task(values_of(events, await first_values(events, 2)))
        await operator_commands.order(system.client, "talks", "Talk/t", "pause")
        await asyncio.sleep(2)
        assert not reading.done()
        await operator_commands.order(system.client, "talks", "Talk/t", "skip")
        assert len(await reading) == 2


@pytest.mark.part("programs")
@pytest.mark.parametrize("id", ["t", LONG], ids=["short", "long"])
@in_system
async def test_events_expire_with_their_calls_unless_those_are_unfinished_or_recent(system, id):
    for actor in system.session_actors:
        actor._change(replace(actor._config, keep_rules=(RetentionRule("Talk/*", 3600),)))
    talk = system.client.actor(Talk, id)

    old_us = 0

    def let_a_day_pass() -> None:
        nonlocal old_us
        old_us = max(actor._services.partition.time.now_us() for actor in system.session_actors) + 1

    async def review() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(queries, "check_since", {timedelta(days=1): (old_us, False)}.get)
            for partition in await all_partitions(parts_of(system.client), "talks"):
                await expire_events(*partition)

    async with system.working(app):
        ended, asking = await talk.say.start("old"), await talk.ask.start(None)
        await asyncio.sleep(5)
        let_a_day_pass()
        await review()
        assert await values_of(ended.events()) == ["old"]
        await system.client.trim(f"Talk/{id}", before=asking.seq + 1)
        await review()
        assert await values_of(ended.events()) == []
        await asking.signal("answer")
        await asking.result()
        await review()
        assert await values_of(asking.events()) == ["asking"]
        let_a_day_pass()
        await review()
        assert await stored_events(system) == {}
        assert await values_of((await talk.say.start("new")).events()) == ["new"]


@pytest.mark.part("programs")
@in_system
async def test_a_token_reads_the_events_of_the_actors_that_it_may_read_and_no_others(system):
    token = new_token(
        TOKEN, Rights("ann", read=[Prefix("Talk/ann"), f"Talk/{LONG}"], write=[Prefix("Talk/")], trim=[Prefix("")])
    )
    async with system.working(app), Client("ann", address=",".join(system.known.addresses), token=token) as client:
        for id in ("ann", LONG):
            handle = await client.actor(Talk, id).stream.start(3, 0.1)
            assert await values_of(handle.events()) == await handle.result()
        others = await system.client.actor(Talk, "bob").say.start("secret")
        with pytest.raises(Forbidden, match="Talk/bob"):
            await anext(CallHandle(client.actor(Talk, "bob").say, others.seq).events())
        await system.client.actor(Talk, "bob" + LONG).say("secret")
        await system.client.actor(Talk, "bob").say("secret")
        readable = []
        for name in await stored_events(system):
            with contextlib.suppress(Forbidden):
                readable.append(b"".join(message.body for message in await client.history(name)))
            with pytest.raises(Forbidden):
                await parts_of(client).history.trim(name, 2)
        assert [b"secret" in stored for stored in readable] == [False, False]
        assert {one.session for one in await client.sessions()} == {"Talk/ann", f"Talk/{LONG}"}


@pytest.mark.part("programs")
@in_system
async def test_a_rebuild_emits_nothing_and_removing_the_group_deletes_the_events(system):
    async with system.working(app):
        for text in "ab":
            await system.client.actor(Talk, "t").say(text)
    stored = await stored_events(system)
    assert [*stored.values()] == [2]
    assert not (await app.rebuild(system.client, Talk)).refused
    assert await stored_events(system) == stored
    assert [one.session for one in await system.client.sessions()] == ["Talk/t"]
    [store] = {path.parent for path in system.root.rglob("journal-*.trl")}
    unrecorded = {Kind.MADE_UP, Kind.DUPLICATED}  # These concern the bodies, which this test does not record.
    assert {one.kind for one in check_history(History(), [read_store(store)], copies=1)} <= unrecorded
    await operator_commands.remove(system.client, "talks")
    assert await stored_events(system) == {}
