"""States in change logs: what they cost, their limits, and the commands that read, rebuild or delete them."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime

import pydantic
import pytest

from in_process_system import PARTITIONS, TOKEN, in_system
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.ids import partition_of
from trilogue.cli.operations import actor_calls
from trilogue.client import (
    CallFailed,
    Client,
    DurableDict,
    DurableList,
    Forbidden,
    HistoryTrimmed,
    Rights,
    UsageError,
)
from trilogue.client.client import parts_of
from trilogue.cluster import App, Context, read_only
from trilogue.commits.chunked_log import states_of
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.management import operator_commands
from trilogue.durable.workers.rules import state_keeper

NAMES = GroupSessionNames("chats", partition_of("Chat/a", PARTITIONS), PARTITIONS)
CHUNKS, COMMITS = states_of(NAMES, "Chat/a"), NAMES.commits("Chat/a")


class Turn(pydantic.BaseModel):
    text: str
    at: datetime | None = None
    role: str = "user"


def text_of(number, size=200):
    return f"{number * 2654435761:x}".ljust(size, chr(97 + number % 26))


def chats(kind=DurableList[Turn], prefix=""):
    app = App("chats")

    @dataclass
    class Chat:
        calls: int = 0
        turns: kind = field(default_factory=kind)
        seen: DurableDict[str, int] | None = None

        def say(self, first: int, count: int = 1, size: int = 200) -> int:
            self.calls += 1
            at = datetime.fromtimestamp(first, UTC)
            self.turns += [Turn(text=prefix + text_of(number, size), at=at) for number in range(first, first + count)]
            return len(self.turns)

        def keep(self, count: int) -> None:
            del self.turns[: len(self.turns) - count]

        def see(self, count: int) -> int:
            self.seen = self.seen or DurableDict()
            self.seen.update((str(number), number) for number in range(count))
            return self.seen[str(count - 1)]

        def end(self, ctx: Context) -> None:
            ctx.forget()

        async def say_slowly(self, ctx: Context, number: int) -> None:
            self.say(number)
            await ctx.once("wait", gate["open"].wait)

        @read_only
        def last(self) -> str:
            return self.turns[-1].text

    return app, app.actor(Chat)


gate = {}


async def bodies(client, session):
    """Return the untrimmed messages of an internal session."""
    found, after = [], 0
    while after < (await client.heads([session]))[session]:
        try:
            page = await client.history(session, after=after)
        except HistoryTrimmed as trimmed:
            after = trimmed.first_available - 1
        else:
            found += [message.body for message in page]
            after = page[-1].seq
    return found


async def until_at_most(client, size_bytes):
    while sum(map(len, await bodies(client, CHUNKS))) > size_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("kind", [DurableList[Turn], list[Turn]], ids=["durable", "plain"])
@in_system
async def test_a_call_writes_about_as_much_as_it_changes(system, kind):
    app, cls = chats(kind)
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, 1000)
        await chat.say(1000)
        before = sum(map(len, await bodies(system.client, CHUNKS)))
        for number in range(1001, 1041):
            await chat.say(number)
        assert max(map(len, (await bodies(system.client, COMMITS))[-40:])) < 6_000
        assert 2_000 < sum(map(len, await bodies(system.client, CHUNKS))) - before < 16_000
    async with system.working(app):
        assert await chat.last() == text_of(1040)
        assert await chat.say(1041) == 1042
    assert [turn.text for turn in (await app.state(system.client, "Chat/a")).turns] == [*map(text_of, range(1042))]


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("kind", [DurableList[Turn], list[Turn]], ids=["durable", "plain"])
@in_system
async def test_what_a_state_no_longer_holds_is_trimmed(system, kind):
    app, cls = chats(kind)
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, 400)
        for first in range(400, 4000, 100):
            await chat.say(first, 100)
            await chat.keep(400)
        assert await bodies(system.client, CHUNKS)
        await until_at_most(system.client, 300_000)
        await chat.keep(1)
        await until_at_most(system.client, 0)
        assert await chat.last() == text_of(3999)


@pytest.mark.part("programs")
@in_system
async def test_a_state_exceeds_a_commit_and_its_items_exceed_a_chunk(system):
    app, cls = chats()
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        assert await chat.say(0, 3, 3_000_000) == 3
        assert await chat.see(5000) == 4999
    async with system.working(app):
        assert await chat.see(5001) == 5000
    state = await app.state(system.client, "Chat/a")
    assert ([turn.text for turn in state.turns], len(state.seen)) == ([text_of(k, 3_000_000) for k in range(3)], 5001)


@pytest.mark.part("programs")
@pytest.mark.bounds(state_bytes_max=2 << 20, cached_states_bytes_max=1 << 20)
@in_system
async def test_a_call_past_the_limit_fails_and_the_actor_goes_on(system):
    app, cls = chats()
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, 2, 1_000_000)
        with pytest.raises(CallFailed, match="the limit is 2 MiB"):
            await chat.say(2, 1, 100_000)
        assert await chat.say(2) == 3


@pytest.mark.part("programs")
@in_system
async def test_a_long_plain_list_gets_advice_and_continues_as_a_collection(system, caplog):
    (plain, cls), (durable, _) = chats(list[Turn]), chats()
    chat = system.client.actor(cls, "a")
    async with system.working(plain):
        await chat.say(0, 4, 100_000)
        assert not caplog.text
        await chat.say(4, 1, 100_000)
        assert "mostly in 'turns': declare the fields that grow as DurableList or DurableDict" in caplog.text
        assert await chat.say(5, 7, 100_000) == 12
    async with system.working(durable):
        assert await chat.say(12, 3, 100_000) == 15
    assert [turn.text for turn in (await durable.state(system.client, "Chat/a")).turns] == [
        text_of(number, 100_000) for number in range(15)
    ]


@pytest.mark.part("programs")
@in_system
async def test_a_read_only_call_does_not_see_the_items_of_a_running_call(system):
    app, cls = chats()
    chat = system.client.actor(cls, "a")
    gate["open"] = asyncio.Event()
    async with system.working(app):
        await chat.say(0, 100)
        running = await chat.say_slowly.start(100)
        while (await system.client.heads([COMMITS]))[COMMITS] < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert await chat.last() == text_of(99)
        gate["open"].set()
        await running.result()
        assert await chat.last() == text_of(100)


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", ["client", "context", "group"])
@in_system
async def test_forgetting_or_removing_deletes_the_chunks(system, how):
    app, cls = chats()
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, 100)
        assert await bodies(system.client, CHUNKS)
        if how != "group":
            await (system.client.forget("Chat/a") if how == "client" else chat.end())
            await until_at_most(system.client, 0)
            assert await chat.say(0, 50) == 50
    if how == "group":
        await operator_commands.remove(system.client, "chats")
        assert await bodies(system.client, CHUNKS) == []
    assert len((await app.state(system.client, "Chat/a")).turns) == (0 if how == "group" else 50)


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize(("kind", "count"), [(DurableList[Turn], 5000), (DurableList[Turn], 1), (list[Turn], 500)])
@in_system
async def test_a_rebuild_replaces_a_state_only_if_it_differs(system, kind, count):
    (app, cls), (fixed, _) = chats(kind), chats(kind, "fixed ")
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, count)
        await chat.say(count)
        await chat.see(3)
    assert await app.rebuild(system.client, "Chat/a") == (0, 1, {})
    async with system.working(fixed):
        assert await fixed.rebuild(system.client, "Chat/a") == (1, 0, {})
        assert await chat.last() == "fixed " + text_of(count)
        assert await chat.say(0) == count + 2
        await until_at_most(system.client, 300 * count)


@pytest.mark.part("programs")
@in_system
async def test_tables_and_the_state_command_show_the_items(system):
    app, cls = chats()
    async with system.working(app):
        await system.client.actor(cls, "a").say(0, 100)
        await system.client.actor(cls, "a").see(2)
    [row] = (await app.table(system.client, cls)).to_pylist()
    assert ([turn["text"] for turn in row["turns"]], row["seen"]) == ([*map(text_of, range(100))], [("0", 0), ("1", 1)])
    shown = (await actor_calls.state(system.known, "Chat", "a", None))["state"]
    assert ([turn["text"] for turn in shown["turns"]], shown["seen"]) == ([*map(text_of, range(100))], {"0": 0, "1": 1})


@pytest.mark.part("programs")
@in_system
async def test_a_state_whose_chunks_are_missing_is_refused(system):
    app, cls = chats()
    chat = system.client.actor(cls, "a")
    async with system.working(app):
        await chat.say(0, 100)
    await parts_of(system.client).history.trim(CHUNKS, 2)
    async with system.working(app):
        for call in (chat.say(0), chat.last()):
            with pytest.raises(CallFailed, match="a part of its change log was deleted"):
                await call
        with pytest.raises(UsageError, match="a part of its change log was deleted"):
            await app.state(system.client, "Chat/a")
        await system.client.forget("Chat/a")
        assert await chat.say(0) == 1


@in_system
async def test_a_token_that_may_read_an_actor_and_its_commits_may_read_the_whole_state(system):
    def client_with(*patterns):
        return Client(
            "eve", address=",".join(system.known.addresses), token=token_with_patterns(TOKEN, Rights("eve", read=patterns))
        )

    app, cls = chats()
    async with system.working(app):
        await system.client.actor(cls, "a").say(0, 100)
    reader = client_with("Chat/a", "$trilogue/commits/chats/Chat/a~*")
    async with reader, client_with("*", "$trilogue/commits/x/*") as other:
        assert len((await app.state(reader, "Chat/a")).turns) == 100
        with pytest.raises(Forbidden):
            await other.history(CHUNKS)


def test_the_cache_drops_the_least_recently_used_states_beyond_its_bound():
    cache = state_keeper.StateCache(250_000)
    for session in "aba":
        cache.put(session, state_keeper.StoredState(b"1", bytes(100_000)))
    cache.put("c", state_keeper.StoredState(b"1", bytes(100_000)))
    assert [session for session in "abc" if cache.get(session, b"1")] == ["a", "c"]
    assert cache.get("a", b"2") is None
