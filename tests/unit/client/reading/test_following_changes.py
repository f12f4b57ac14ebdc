"""A pattern reader with `changes=True`, on a whole system in one event loop."""

import asyncio
import contextlib
import random

import pytest

from in_process_system import TOKEN, System, in_system
from trilogue.actors.protocol.format.records import EXPIRY, Expiry, ExpiryRule
from trilogue.actors.session import retention
from trilogue.client import Client, HistoryTrimmed, Limits, Rights, new_token
from trilogue.testing import TestSystem

pytestmark = pytest.mark.guarantee("G17")
CHATS = [f"chat-{k}" for k in range(6)]


async def step(messages):
    """Return the next message as a tuple, or the next removal as a dict."""
    try:
        message = await anext(messages)
    except HistoryTrimmed as error:
        return error.gone
    return message.session, message.seq, message.body, message.edit


async def rest(client, cursor, pattern="chat-*"):
    """Return each stored item after the cursor, with the cursor after it."""
    found = []
    async with client.follow(pattern, cursor, live=False, changes=True) as messages:
        with contextlib.suppress(StopAsyncIteration):
            while True:
                found.append((await step(messages), messages.cursor))
    return found


async def now(client, **options):
    async with client.follow("*", "now", **options) as messages:
        return messages.cursor


async def fill(client, each=3):
    await asyncio.gather(*(client.post(name, b"old") for name in (*CHATS, "other") for _ in range(each)))


async def expire(system, *own):
    """Apply these rules, each a pattern and a number of messages to keep, to everything that is stored."""
    for actor in system.session_actors:
        partition = actor._services.partition
        rules = [ExpiryRule(pattern, partition.log.committed, kept) for pattern, kept in own]
        await partition.append(Expiry(EXPIRY, retention.expiry_rules(0, 0, rules), partition.time.now_us()))


@in_system
async def test_a_waiting_reader_learns_of_each_kind_of_change_at_once(system: System) -> None:
    """A reader that has not asked for changes gets none."""
    client = system.client
    await fill(client)
    async with client.follow("chat-*", "now", changes=True) as messages, client.follow("chat-*", "now") as plain:
        for change, expected in [
            (lambda: client.replace("chat-0", 1, b"new"), ("chat-0", 1, b"new", "replaced")),
            (lambda: client.erase("chat-0", 1), ("chat-0", 1, b"", "erased")),
            (lambda: client.trim("chat-1", before=3), {"chat-1": 3}),
            (lambda: client.delete("chat-2"), {"chat-2": 4}),
            (lambda: client.forget("chat-3"), {"chat-3": 4}),
            (lambda: expire(system, ("chat-4", 1)), {"chat-4": 3}),
            (lambda: expire(system, ("chat-4", 1), ("chat-5", 0)), {"chat-5": 4}),
            (lambda: client.send("chat-2", b"again"), ("chat-2", 4, b"again", "")),
        ]:
            await client.erase("other", 1)
            await asyncio.sleep(0.5)
            await change()
            assert await asyncio.wait_for(step(messages), 1) == expected
        assert await step(plain) == ("chat-2", 4, b"again", "")


@pytest.mark.parametrize("had_changes", [False, True])
@in_system
async def test_a_reader_that_was_away_gets_no_erased_text(system: System, had_changes: bool) -> None:
    client = system.client
    await fill(client)
    cursor = await now(client, changes=had_changes)
    await client.replace("chat-0", 1, b"secret")
    await client.erase("chat-0", 1)
    await client.replace("chat-0", 2, b"first")
    await client.replace("chat-0", 2, b"second")
    await client.replace("chat-1", 1, b"secret")
    await client.delete("chat-1")
    await client.send("chat-1", b"again")
    await expire(system, ("chat-2", 0))
    for pattern, expected in {
        "chat-0": [("chat-0", 1, b"", "erased"), ("chat-0", 2, b"second", "replaced")],
        "chat-1": [{"chat-1": 4}, ("chat-1", 4, b"again", "")],
        "chat-2": [{"chat-2": 4}],
    }.items():
        found = await rest(client, cursor, pattern)
        assert [item for item, _ in found] == expected
        assert await rest(client, found[-1][1], pattern) == []
    assert [item for item, _ in await rest(client, None, "chat-[12]")] == [("chat-1", 4, b"again", "")]


@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
@in_system
async def test_a_cursor_among_the_changes_of_one_frame_resumes_exactly(system: System, page_bytes: int) -> None:
    """It also does so after a division."""
    client = system.client
    await fill(client)
    cursor = await now(client)
    await asyncio.gather(fill(client, 1), *(client.replace(name, seq, b"new") for name in CHATS for seq in (1, 2)))
    async with system.new_client(Limits(credit_bytes_max=page_bytes)) as reader:
        found = await rest(reader, cursor)
        assert len({item for item, _ in found}) == len(found) == 18
        await system.divide(4)
        for k, (_, cursor) in enumerate(found, 1):
            assert sorted(item for item, _ in await rest(reader, cursor)) == sorted(item for item, _ in found[k:])


@pytest.mark.part("core")
@pytest.mark.parametrize("seed", range(2))
@in_system
async def test_a_copy_equals_the_log_although_its_reader_keeps_resuming(system: System, seed: int) -> None:
    client, dice, copy = system.client, random.Random(seed), {}

    def apply(item):
        if isinstance(item, dict):
            for key in [(session, seq) for session, seq in copy if seq < item.get(session, 0)]:
                del copy[key]
        else:
            copy[item[:2]] = item[2:]

    async def change(name):
        live = [one.seq for one in await client.history(name, last=99) if one.edit != "erased"]
        match dice.choices(["send", "replace", "erase", "trim", "delete"], [8, 4, 2, 1, 1])[0] if live else "send":
            case "send":
                await client.send_batch(name, [dice.randbytes(4)] * dice.randint(1, 3))
            case "replace":
                await client.replace(name, dice.choice(live), dice.randbytes(4))
            case "erase":
                await client.erase(name, dice.choice(live))
            case "trim":
                await client.trim(name, before=dice.choice(live))
            case "delete":
                await client.delete(name)

    cursor = None
    for number in range(24):
        await asyncio.gather(*map(change, CHATS))
        if number % 5 == 4:
            await expire(system, ("chat-[01]", 2), ("chat-2", 0))
        if number == 12:
            await system.divide(4)
        for item, cursor in (await rest(client, cursor))[: dice.choice([0, 3, 99])]:  # noqa: B007, B020
            apply(item)
    for item, _ in await rest(client, cursor):
        apply(item)
    stored = [one for name in CHATS for one in await client.history(name, last=99)]
    assert copy == {(one.session, one.seq): (one.body, one.edit) for one in stored}


@in_system
async def test_a_restricted_token_gets_only_the_changes_of_its_sessions(system: System) -> None:
    client = system.client
    await fill(client)
    token = new_token(TOKEN, Rights("bob", read=["chat-0"]))
    async with Client(address=",".join(system.known.addresses), token=token) as bob:
        async with bob.follow("*", "now", changes=True) as messages:
            for name in CHATS[1:]:
                await client.erase(name, 3)
                await client.trim(name, before=2)
            await expire(system, ("chat-[1-5]", 0))
            await client.erase("chat-0", 3)
            assert await step(messages) == ("chat-0", 3, b"", "erased")
        assert await rest(bob, messages.cursor, "*") == []


@pytest.mark.real_clock
def test_the_sync_client_gets_changes() -> None:
    with TestSystem() as system:
        client = system.client
        client.send("chat-1", b"old", headers={"k": "v"})
        with client.follow("chat-*", changes=True) as messages:
            sent = next(messages)
            client.replace("chat-1", 1, b"new")
            assert (edited := next(messages)) == sent._replace(body=b"new", edit="replaced")
            assert edited.headers == {"k": "v"}
