"""`Client.write` is conditional: of all clients that write the same number under one sender name, one succeeds."""

from __future__ import annotations

import asyncio

import pytest

from in_process_system import System, in_system
from trilogue.client import ClientClosed, ConflictingRetry, InvalidRange, InvalidSession, MessageTooLarge, NumberTooHigh


@in_system
@pytest.mark.guarantee("G5", "G8")
async def test_exactly_one_of_several_concurrent_writes_with_the_same_n_succeeds(system: System) -> None:
    async with system.new_client() as other:
        writes = [client.write("s", b"%d" % k, n=1) for k, client in enumerate([system.client, other] * 10)]
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    [winner] = [k for k, one in enumerate(outcomes) if not isinstance(one, ConflictingRetry)]
    assert await system.bodies("s") == [b"%d" % winner]
    assert (outcomes[winner].seq, outcomes[winner].n, outcomes[winner].duplicate) == (1, 1, False)


@in_system
async def test_conditional_writes_are_numbered_separately_from_sends_and_other_senders(system: System) -> None:
    client = system.client
    await client.write("s", b"a", n=1)
    await client.send("s", b"b")
    await client.write("s", b"c", n=1, sender="bob")
    acks = await asyncio.gather(*(client.write("s", b"d", n=n) for n in range(2, 30)))
    assert [(ack.n, ack.seq) for ack in acks] == [(n, n + 2) for n in range(2, 30)]


@in_system
@pytest.mark.guarantee("G8")
async def test_a_number_that_is_too_high_is_refused_with_the_expected_number(system: System) -> None:
    await system.client.write("s", b"a", n=1)
    with pytest.raises(NumberTooHigh, match="2 is next") as refused:
        await system.client.write("s", b"c", n=3)
    assert (await system.client.write("s", b"b", n=refused.value.expected)).seq == 2


@in_system
@pytest.mark.guarantee("G5")
async def test_a_repeated_write_is_a_duplicate_but_becomes_a_conflict_once_its_message_is_trimmed(system: System) -> None:
    await system.client.write("s", b"a", n=1)
    again = await system.client.write("s", b"a", n=1)
    assert (again.seq, again.duplicate) == (1, True)
    await system.client.trim("s", before=2)
    with pytest.raises(ConflictingRetry):
        await system.client.write("s", b"a", n=1)


@in_system
async def test_invalid_writes_are_refused(system: System) -> None:
    """Sending to an internal session or trimming it is refused too."""
    client, reserved = system.client, "$trilogue/commits/g/s~0"
    for call in (client.send(reserved, b""), client.write(reserved, b"", n=1), client.trim(reserved, before=1)):
        with pytest.raises(InvalidSession, match="reserved for handlers"):
            await call
    with pytest.raises(InvalidRange):
        await client.write("s", b"", n=0)
    with pytest.raises(MessageTooLarge):
        await client.write("s", bytes((2 << 20) + 1), n=1)
    assert (await client.send("@ann", b"")).seq == 1


@in_system
@pytest.mark.guarantee("G8")
async def test_a_write_pending_at_close_reports_that_it_may_be_stored(system: System) -> None:
    async with system.new_client() as client:
        writing = asyncio.create_task(client.write("s", b"", n=1))
        await asyncio.sleep(0)
    with pytest.raises(ClientClosed, match="may be stored"):
        await writing
