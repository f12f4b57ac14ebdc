"""A pattern reader gets each message once and in order while writers and stores are killed, and while it resumes."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from local_system.bare import BareSystem, serving
from sizes import full_size

pytestmark = pytest.mark.guarantee("G17")
SESSIONS, BURSTS = 50, 20


async def follow_through_kills(system: BareSystem, rounds: int) -> None:
    sent, received = Counter[str](), Counter[str]()
    async with system.client("writer") as writer, system.client("reader") as reader:

        async def read() -> None:
            cursor = None
            while received.total() < rounds * BURSTS * SESSIONS:
                async with reader.follow("chat-*", cursor) as messages:
                    for _ in range(min(777, rounds * BURSTS * SESSIONS - received.total())):
                        message = await anext(messages)
                        received[message.session] += 1
                        assert (message.seq, message.body) == (received[message.session], b"%d" % message.seq)
                cursor = messages.cursor

        def fail_over(number: int) -> None:
            old, new, store = f"session-{number % 2}", f"session-{1 - number % 2}", f"store-{number % 3 + 1}"
            system.kill(old, store)
            system.start(store, old) if number + 1 < rounds else system.start(store)
            system.take(new, epoch=number + 1)
            system.until(new, state="open")

        reading = asyncio.ensure_future(read())
        for number in range(rounds):
            for burst in range(BURSTS):
                names = [f"chat-{k}" for k in range(SESSIONS)]
                sent.update(names)
                acks = [writer.post(name, b"%d" % sent[name]) for name in (*names, "other")]
                await asyncio.sleep(0)
                if burst == BURSTS // 2:
                    await asyncio.to_thread(fail_over, number)
                await asyncio.gather(*acks)
        await asyncio.wait_for(reading, 60)
    assert received == sent


@pytest.mark.parametrize("rounds", [1, full_size(3)])
def test_a_pattern_reader_gets_each_message_once_while_processes_are_killed(tmp_path: Path, rounds: int) -> None:
    with serving(tmp_path) as system:
        asyncio.run(follow_through_kills(system, rounds))
