"""With real processes, messages trimmed explicitly or by age become unreadable, and no seq changes."""

import asyncio
import time
from collections.abc import Iterator

import pytest

from local_system.bare import NEW, BareSystem, serving
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.sequencing.message_cache import LEASE_US
from trilogue.client import Ack, Client, HistoryTrimmed, InvalidRange

LOOKS_OFTEN = tuned(retention_look_ms=200)
MESSAGES = 300
PATIENCE_S = 600


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    """Yield a system without a retention limit."""
    with serving(tmp_path_factory.mktemp("system"), limits=LOOKS_OFTEN) as system:
        yield system


def body_of(seq: int) -> bytes:
    return b"message %d" % seq


async def write(client: Client, session: str, count: int = MESSAGES) -> list[Ack]:
    """Send `count` messages to a new session and return their acks."""
    acks = await asyncio.gather(*[client.post(session, body_of(seq)) for seq in range(1, count + 1)])
    assert [ack.seq for ack in acks] == list(range(1, count + 1))
    return acks


async def are_repeated(system: BareSystem, owner: str, *acks: Ack) -> bool:
    """Return whether resubmitting these messages returns their original seqs."""
    found = await system.retried(owner, [(ack, body_of(ack.seq)) for ack in acks])
    return found == {(ack.session, ack.sender_id, ack.n): (ack.seq, True) for ack in acks}


async def seqs(client: Client, session: str, after: int) -> list[int]:
    page = await client.history(session, after=after, limit=MESSAGES)
    assert [message.body for message in page] == [body_of(message.seq) for message in page]
    return [message.seq for message in page]


@pytest.mark.guarantee("G3", "G5", "G7", "G8")
def test_trimmed_messages_are_hidden_from_all_readers(system: BareSystem) -> None:
    """The remaining messages keep their seqs."""

    async def work() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("alice") as client:
            acks = await write(client, "room")
            with pytest.raises(InvalidRange, match=rf"1 to {MESSAGES + 1}"):
                await client.trim("room", before=MESSAGES + 2)
            assert await client.trim("room", before=101) == 101
            assert await client.trim("room", before=50) == 101
            with pytest.raises(HistoryTrimmed) as trimmed:
                await client.history("room")
            assert (trimmed.value.session, trimmed.value.first_available) == ("room", 101)
            assert await seqs(client, "room", 100) == list(range(101, MESSAGES + 1))
            assert [message.seq for message in await client.history("room", last=MESSAGES)] == list(range(101, MESSAGES + 1))
            with pytest.raises(HistoryTrimmed) as trimmed:
                await anext(client.subscribe("room"))
            assert trimmed.value.first_available == 101
            async with client.subscribe("room", after=100) as messages:
                found = [(await anext(messages)).seq for _ in range(101, MESSAGES + 1)]
                assert found == list(range(101, MESSAGES + 1))
                assert await client.trim("room", before=MESSAGES + 1) == MESSAGES + 1
                assert (await client.send("room", body_of(MESSAGES + 1))).seq == MESSAGES + 1
                assert (await anext(messages)).seq == MESSAGES + 1, "a caught-up reader must be unaffected"
            assert await are_repeated(system, "session-0", acks[0], acks[99], acks[-1])
            assert await seqs(client, "room", MESSAGES) == [MESSAGES + 1]

    asyncio.run(work())


@pytest.mark.guarantee("G5", "G8")
def test_retention_deletes_old_messages_of_a_session_that_was_trimmed_before_a_takeover(system: BareSystem) -> None:
    """The next writer has a retention of one second. It expires all messages, but still deduplicates their retries."""

    async def before() -> list[Ack]:
        async with asyncio.timeout(PATIENCE_S), system.client("bob") as client:
            acks = await write(client, "hall")
            assert await client.trim("hall", before=11) == 11
            return acks

    async def after(acks: list[Ack]) -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("carol") as client:
            while True:
                with pytest.raises(HistoryTrimmed) as trimmed:
                    await client.history("hall")
                if trimmed.value.first_available > MESSAGES:
                    break
                await asyncio.sleep(0.05)
            assert trimmed.value.first_available == MESSAGES + 1
            assert await client.heads(["hall"]) == {"hall": MESSAGES}
            assert await are_repeated(system, "session-1", acks[5], acks[-1])
            assert (await client.send("hall", b"and on")).seq == MESSAGES + 1

    acks = asyncio.run(before())
    system.kill("session-0", "session-1")
    system.record = NEW._replace(keep_s=1)
    system.start("session-1")
    system.take("session-1", epoch=int(acks[0].epoch))
    system.until("session-1", state="open")
    asyncio.run(after(acks))
    assert system.until("session-1", floor=lambda floor: floor > 0)["floor"] > 0


@pytest.mark.guarantee("G8")
def test_a_new_writer_delays_deletions_until_the_cache_of_the_old_writer_expires(tmp_path):
    """This applies to both trims and erasures."""

    async def remove_after_takeover(system, writer, successor, remove):
        async with asyncio.timeout(PATIENCE_S), system.client("dan") as client:
            began_s = time.monotonic()
            ack = await client.send("room", b"secret")
            await asyncio.to_thread(system.kill, writer)
            await asyncio.to_thread(system.take, successor, epoch=ack.epoch)
            await remove(client, ack.seq)
            return time.monotonic() - began_s

    with serving(tmp_path) as system:
        erase = remove_after_takeover(system, "session-0", "session-1", lambda client, seq: client.erase("room", seq))
        assert asyncio.run(erase) > 2 * LEASE_US / 1e6
        system.start("session-0")
        system.until("session-0", state="spare")
        trim = remove_after_takeover(system, "session-1", "session-0", lambda client, seq: client.trim("room", before=seq + 1))
        assert asyncio.run(trim) > 2 * LEASE_US / 1e6
