"""`Client.write` is conditional: of all clients that write the same number under one sender name, one succeeds."""

import asyncio
from typing import Any

import pytest

from in_process_system import System, in_system
from trilogue.actors.session.submissions import Submissions
from trilogue.client import (
    ClientClosed,
    ConflictingRetry,
    InvalidRange,
    InvalidSession,
    MessageTooLarge,
    NumberTooHigh,
    Unavailable,
)
from trilogue.client.direct import write_requests


@pytest.fixture
def equal_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clocks of all callers show the same time, so that only the write ids tell them apart."""
    monkeypatch.setattr(write_requests, "time_ns", lambda: 1_700_000_000 * 10**9)


@pytest.fixture
def lost(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """For each item in this list, a SessionActor closes the connection instead of responding to a WRITE."""
    losses: list[Any] = []
    respond = Submissions.add_to_write

    def respond_or_close(self: Submissions, effect: Any) -> None:
        if losses:
            losses.pop()
            effect.source.asker.close("the response is lost")
        else:
            respond(self, effect)

    monkeypatch.setattr(Submissions, "add_to_write", respond_or_close)
    return losses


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
async def test_of_equal_writes_under_one_number_one_succeeds(system: System, equal_clocks: None) -> None:
    async with system.new_client() as other:
        writes = [client.write("s", b"sold", n=1) for client in [system.client, other] * 3]
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert sum(isinstance(one, ConflictingRetry) for one in outcomes) == 5
    with pytest.raises(ConflictingRetry):
        await system.client.write("s", b"sold", n=1)
    [message] = await system.client.history("s")
    assert (message.body, message.headers, message.n, message.sender) == (b"sold", {}, 1, "alice")


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("headers", [None, {"buyer": "ann"}])
@in_system
async def test_after_lost_responses_only_the_call_that_was_stored_succeeds(
    system: System, equal_clocks: None, lost: list[Any], headers: dict[str, str] | None
) -> None:
    async with system.new_client() as other:
        lost += [None] * 2
        first = asyncio.create_task(system.client.write("s", b"sold", n=1, headers=headers))
        async with other.subscribe("s") as messages:
            await anext(messages)
        with pytest.raises(ConflictingRetry):
            await other.write("s", b"sold", n=1, headers=headers)
    assert ((await first).seq, lost) == (1, [])
    assert [one.headers for one in await system.client.history("s")] == [headers or {}]


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("removal", ["none", "trim", "erase"])
@in_system
async def test_a_repeat_after_no_response_succeeds_once_also_at_another_writer(
    system: System, lost: list[Any], removal: str
) -> None:
    client = system.client
    lost += [None] * 10_000
    with pytest.raises(Unavailable, match="may be stored"):
        await client.write("s", b"sold", n=1)
    lost.clear()
    if removal != "none":
        await (client.trim("s", before=2) if removal == "trim" else client.erase("s", 1))
    await system.divide(4)
    async with system.new_client() as other:
        with pytest.raises(ConflictingRetry):
            await other.write("s", b"sold", n=1)
    with pytest.raises(ConflictingRetry):
        await client.write("s", b"sold", n=1, headers={"buyer": "bob"})
    again = await client.write("s", b"sold", n=1)
    assert (again.seq, again.duplicate) == (1, True)
    with pytest.raises(ConflictingRetry):
        await client.write("s", b"sold", n=1)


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
