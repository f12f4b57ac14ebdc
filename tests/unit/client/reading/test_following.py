"""Following a pattern, on a whole system in one event loop."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterable
from typing import Any
from unittest import mock

import pytest

from in_process_system import TOKEN, System, in_system
from trilogue import wire
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.format.records import EXPIRY, Expiry
from trilogue.actors.protocol.ids import RELAYED, sender_id_of
from trilogue.actors.session import followers, retention
from trilogue.client import (
    Client,
    ClientClosed,
    Forbidden,
    HistoryTrimmed,
    InvalidRange,
    InvalidSession,
    Limits,
    Message,
    PatternSubscription,
    Rights,
    UsageError,
)
from trilogue.client.client import parts_of
from trilogue.client.reading import pattern_source
from trilogue.client.reading.cursors import cursor_text
from trilogue.testing import TestSystem

pytestmark = pytest.mark.guarantee("G17")
CHATS = [f"chat-{k}" for k in range(6)]


async def fill(client: Client, rounds: int, each: int = 3) -> None:
    """Store runs of `each` messages in all chats and in another session. A body names its session."""
    for _ in range(rounds):
        await asyncio.gather(*(client.post(name, name.encode()) for name in (*CHATS, "other") for _ in range(each)))


async def all_of(messages: AsyncIterable[Message]) -> list[Message]:
    return [message async for message in messages]


async def take(messages: PatternSubscription, count: int) -> list[Message]:
    return [await anext(messages) for _ in range(count)]


def seqs_of(messages: list[Message]) -> dict[str, list[int]]:
    return {name: [one.seq for one in messages if one.session == name] for name in {one.session for one in messages}}


async def now(client: Client) -> str:
    async with client.follow("*", "now") as messages:
        return messages.cursor


async def expire_everything(system: System) -> None:
    for actor in system.session_actors:
        partition = actor._services.partition
        await partition.append(Expiry(EXPIRY, retention.expiry_rules(partition.log.committed, 0), partition.time.now_us()))


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The arguments of every request for a page from a store."""
    seen, scan = list[Any](), pattern_source.PatternSource._scan
    monkeypatch.setattr(pattern_source.PatternSource, "_scan", lambda *all: seen.append(all) or scan(*all))
    return seen


@pytest.fixture
def responses(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Every page that a client has received."""
    seen, page_of = list[Any](), pattern_source._page_of
    monkeypatch.setattr(pattern_source, "_page_of", lambda *all: seen.append(all[0]) or page_of(*all))
    return seen


@in_system
async def test_messages_of_old_and_new_sessions_arrive_once_and_in_order(system: System, scans: list[Any]) -> None:
    """New messages come from the feed, without a scan of a store."""
    await fill(system.client, 2)
    async with system.client.follow(["chat-*", "late"]) as messages:
        got = await take(messages, 36)
        await asyncio.sleep(1)
        scans.clear()
        await fill(system.client, 2)
        await system.client.send("late", b"late")
        got += await take(messages, 37)
    assert seqs_of(got) == {**{name: [*range(1, 13)] for name in CHATS}, "late": [1]}
    assert all(one.body == one.session.encode() for one in got)
    assert scans == []


@in_system
async def test_the_cursor_after_any_message_resumes_with_exactly_the_remaining_messages(system: System) -> None:
    """This holds for messages from the feed and from a store."""
    client, got, cursors = system.client, list[Message](), list[str]()
    await fill(client, 1)
    async with client.follow("chat-*") as messages:
        await asyncio.sleep(1)
        await fill(client, 1)
        for _ in range(36):
            got.append(await anext(messages))
            cursors.append(messages.cursor)
    assert max(map(len, cursors)) < 60
    for k, cursor in enumerate(cursors, 1):
        assert sorted(await all_of(client.follow("chat-*", cursor, live=False))) == sorted(got[k:])
        async with client.follow("chat-*", cursor) as messages:
            assert sorted(await take(messages, 36 - k)) == sorted(got[k:])


@in_system
async def test_following_from_now_skips_the_stored_messages(system: System) -> None:
    """A cancelled wait loses no message."""
    await fill(system.client, 1)
    messages = system.client.follow("chat-0", "now")
    with pytest.raises(UsageError, match="has not started"):
        _ = messages.cursor
    async with messages:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 20)
        await fill(system.client, 1)
        assert [one.seq for one in await messages.batch()] == [4, 5, 6]
    assert await all_of(messages) == []


@in_system
async def test_edited_messages_arrive_in_their_current_form(system: System) -> None:
    """The feed still has their old form."""
    client = system.client
    async with client.follow("nothing"):  # This reader makes the SessionActors keep their feeds.
        cursor = await now(client)
        await fill(client, 1)
        await client.replace("chat-0", 1, b"new")
        await client.erase("chat-0", 2)
        await client.send("chat-0", b"last")
        async with client.follow("chat-0", cursor) as messages:
            got = [(one.body, one.edit) for one in await take(messages, 4)]
    assert got == [(b"new", "replaced"), (b"", "erased"), (b"chat-0", ""), (b"last", "")]


@in_system
async def test_a_reader_is_told_about_trimmed_and_forgotten_messages_and_can_continue(system: System) -> None:
    client = system.client
    async with client.follow("nothing"):
        cursor = await now(client)
        await fill(client, 1)
        await client.trim("chat-0", before=3)
        await client.forget("chat-1")
        async with client.follow("chat-0", cursor) as messages:
            with pytest.raises(HistoryTrimmed) as error:
                await anext(messages)
            assert (error.value.session, error.value.first_gone, error.value.first_available) == ("chat-0", 1, 3)
            assert [one.seq for one in await all_of(client.follow("chat-0", messages.cursor, live=False))] == [3]
            assert (await anext(messages)).seq == 3
    gone = dict[str, int]()
    got = await all_of(client.follow("chat-[012]", cursor, live=False, on_trimmed=lambda error: gone.update(error.gone)))
    assert (gone, seqs_of(got)) == ({"chat-0": 3, "chat-1": 4}, {"chat-0": [3], "chat-2": [1, 2, 3]})
    assert await all_of(client.follow("chat-[012]", live=False)) == got


@pytest.mark.bounds(feed_commits_behind_max=2)
@in_system
async def test_readers_of_other_sessions_do_no_work_for_sends_edits_trims_and_deletions(
    system: System, scans: list[Any]
) -> None:
    """The feed is too short for the commits that they skip. They still get their own messages from it."""
    client, own = (
        system.client,
        {"own": "own", "pre-*": "pre-1", "*-post": "1-post", "c*-in-*": "c1-in-1", "chat-[0-9]x": "chat-1x"},
    )
    await asyncio.sleep(1)
    async with contextlib.AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(client.follow(pattern, "now")) for pattern in own]
        waiting = asyncio.gather(*map(anext, readers))
        await asyncio.sleep(0.1)
        with mock.patch.object(Feeds, "fill", autospec=True, side_effect=Feeds.fill) as pages:
            await fill(client, 5)
            await client.replace("chat-0", 1, b"new")
            await client.trim("chat-1", before=3)
            await client.forget("chat-2")
            await expire_everything(system)
        assert pages.call_count == 0
        await asyncio.sleep(6)
        await fill(client, 5)
        for session in own.values():
            await client.send(session, b"")
        assert [one.session for one in await waiting] == [*own.values()]
    assert scans == []


@in_system
async def test_only_a_revision_of_its_own_sessions_sends_a_lagging_reader_to_a_store(system: System, scans: list[Any]) -> None:
    client = system.client
    async with client.follow("nothing", "now"):
        cursor = await now(client)
        await fill(client, 1)
        for session in CHATS[1:]:
            await client.replace(session, 1, b"new")
            await client.trim(session, before=2)
        async with client.follow("chat-0", cursor) as messages:
            assert [one.seq for one in await take(messages, 3)] == [1, 2, 3]
    assert scans == []


@in_system
async def test_a_new_reader_is_told_only_about_messages_that_expire_after_it_started(system: System) -> None:
    client, errors = system.client, list[HistoryTrimmed]()
    await fill(client, 2)
    await expire_everything(system)
    await fill(client, 5)
    slow = PatternSubscription(parts_of(client), [["chat-0"]], None, live=False, on_trimmed=errors.append, size_bytes=1)
    async with slow:
        assert (await anext(slow)).seq == 7
        await asyncio.sleep(1)
        await expire_everything(system)
        got = await all_of(slow)
    assert [one.seq for one in got] == [*range(8, errors[0].first_gone)]
    assert errors[-1].gone == {"chat-0": 22}


@in_system
async def test_a_cursor_resumes_at_the_right_message_after_an_import_skips_seqs(system: System) -> None:
    """The feed and a store must count the skipped seqs in the same way."""
    client, errors = system.client, list[HistoryTrimmed]()
    placed = [[sender_id_of("ann", "a" * 32), 0, b"x", b""]] * 2
    async with client.follow("*", "now", on_trimmed=errors.append) as messages:
        await asyncio.sleep(1)
        placement = ["old", sender_id_of("import", RELAYED.ljust(32, "0")), 0, 8, placed, None]
        await parts_of(client).links.ask("old", list, wire.Place(placement))
        assert ((await anext(messages)).seq, errors[0].gone) == (8, {"old": 8})
    assert [one.seq for one in await all_of(client.follow("*", messages.cursor, live=False))] == [9]


@in_system
async def test_headers_arrive_from_the_feed_and_from_a_store(system: System) -> None:
    client = system.client
    async with client.follow("*", "now") as messages:
        await asyncio.sleep(1)
        await asyncio.gather(*(client.post("chat", b"", headers={"k": text}, key=text) for text in "ab"))
        first, cursor = await anext(messages), messages.cursor
    await client.replace("chat", 2, b"new")
    [second] = await all_of(client.follow("*", cursor, live=False))
    assert (first.headers, second.headers, second.body) == ({"k": "a"}, {"k": "b"}, b"new")


@in_system
async def test_a_slow_reader_holds_few_pages_and_misses_nothing(system: System) -> None:
    """Only the messages that the reader holds when all are replaced still arrive with their first body."""
    async with system.new_client(Limits(credit_bytes_max=64 * 1024)) as reader, reader.follow("chat-*") as messages:
        for _ in range(30):
            await asyncio.gather(*(system.client.post(name, bytes(20_000)) for name in CHATS))
        await asyncio.gather(*(system.client.replace(name, seq, b"new") for name in CHATS for seq in range(1, 31)))
        got = await take(messages, 180)
    assert 0 < sum(one.body != b"new" for one in got) <= 4
    assert seqs_of(got) == {name: [*range(1, 31)] for name in CHATS}


@in_system
async def test_a_restricted_token_receives_nothing_of_other_sessions(system: System, responses: list[Any]) -> None:
    address, cursor = ",".join(system.known.addresses), await now(system.client)
    await fill(system.client, 1)
    await system.client.trim("chat-5", before=3)
    await system.client.read("chat-0", 1)
    token = token_with_patterns(TOKEN, Rights("bob", read=["chat-[01]"]))
    async with Client(address=address, token=token) as bob, bob.follow("*", cursor) as messages:
        got = await take(messages, 6)
        await asyncio.sleep(1)
        await fill(system.client, 1)
        got += await take(messages, 6)
    assert seqs_of(got) == {name: [*range(1, 7)] for name in CHATS[:2]}
    assert not any(name in repr(responses) for name in (*CHATS[2:], "other", "~read"))
    assert {one.session for one in await all_of(system.client.follow("*", live=False))} == {*CHATS, "other"}
    async with Client(address=address, token=token_with_patterns(TOKEN, Rights("eve", write=["*"]))) as eve:
        with pytest.raises(Forbidden, match="may not read"):
            await anext(eve.follow("*"))


@in_system
async def test_bad_patterns_and_cursors_are_refused_with_their_cause(system: System) -> None:
    client, cursor = system.client, await now(system.client)
    for pattern in ("", b"chat-*", [], None, "$trilogue/*", "\ud800", "*" * 10_000):
        with pytest.raises(InvalidSession):
            client.follow(pattern)
    for wrong in ("", "inbox", "c1", "c1é", cursor[:-2], cursor[:9] + cursor[10:], 17):
        with pytest.raises(InvalidRange, match="is not a cursor"):
            client.follow("*", wrong)
    for cluster, frame, cause in (("another", 0, "another system"), ("c", 99, "ahead of partition")):
        with pytest.raises(InvalidRange, match=cause):
            await anext(client.follow("*", cursor_text(cluster, [LogPosition(frame)] * 2)))
    assert await all_of(client.follow("*", f" {cursor}\n", live=False)) == []


@in_system
async def test_an_endless_generator_of_patterns_is_refused(system: System) -> None:
    with pytest.raises(InvalidSession, match="1 to 256 patterns"):
        system.client.follow(f"chat-{k}" for k in itertools.count())


@in_system
async def test_closing_the_client_ends_a_waiting_reader(system: System) -> None:
    async with system.new_client() as client:
        waiting = asyncio.ensure_future(anext(client.follow("*")))
        await asyncio.sleep(1)
    with pytest.raises(ClientClosed):
        await waiting


@pytest.mark.real_clock
def test_the_sync_client_also_resumes_exactly_at_its_cursor() -> None:
    with TestSystem() as system:
        client = system.client
        with client.follow("chat-*", "now") as messages:
            for posted in [client.post("chat-1", b"%d" % k) for k in range(4)]:
                posted.result()
            assert next(messages).body == b"0"
        assert [*messages] == []
        client.trim("chat-1", before=3)
        rest = client.follow("chat-*", messages.cursor, live=False)
        with pytest.raises(HistoryTrimmed):
            next(rest)
        assert [one.body for one in rest] == [b"2", b"3"]


@pytest.mark.parametrize("pattern", ["chat-*", "chat-[0-\uffee]"])
@in_system
async def test_readers_that_one_commit_wakes_take_turns(system: System, pattern: str) -> None:
    """Each page counts as 3 ms of work. The virtual clock changes with each loop iteration."""
    built_at, fill_page = list[float](), Feeds.fill

    def noted(*arguments: Any, **options: Any) -> bool:
        built_at.append(asyncio.get_running_loop().time())
        return fill_page(*arguments, **options)

    async with contextlib.AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(system.client.follow(pattern, "now")) for _ in range(30)]
        waiting = asyncio.gather(*map(anext, readers))
        await asyncio.sleep(0.1)
        with (
            mock.patch.object(Feeds, "fill", noted),
            mock.patch.object(followers, "thread_time", side_effect=lambda: 0.003 * len(built_at)),
        ):
            await system.client.send("chat-1", b"hello")
            assert [one.body for one in await waiting] == [b"hello"] * 30
    assert max(Counter(built_at).values()) <= 4
