"""A client's messages keep their posted order, regardless of their senders, while writers and stores are killed."""

import asyncio

import pytest

from local_system.bare import serving
from real_traffic import RealTraffic
from seeds import seed
from sizes import full_size

pytestmark = pytest.mark.guarantee("G1", "G4", "G5")


async def post_through_kills(system, rounds, outbox):
    def fail_over(number):
        old, new, store = f"session-{number % 2}", f"session-{1 - number % 2}", f"store-{number % 3 + 1}"
        system.kill(old, store)
        system.start(store, old)
        system.take(new, epoch=number + 1)
        system.until(new, state="open")

    traffic = RealTraffic(seed())
    async with system.client("bridge", outbox=outbox) as client:
        for number in range(rounds):
            await traffic.post(client, 1000)
            calls = [traffic.post(client, 1000) for _ in range(10)]
            await calls[1]
            failing_over = asyncio.create_task(asyncio.to_thread(fail_over, number))
            calls += [traffic.post(client, 1000) for _ in range(10)]
            await asyncio.gather(failing_over, *calls)
        assert await traffic.wrong_sessions(client) == []


@pytest.mark.parametrize("rounds", [2, full_size(6)])
@pytest.mark.parametrize("has_file", [False, True], ids=["memory", "file"])
def test_many_senders_and_short_sessions_keep_their_order_through_failovers(tmp_path, rounds, has_file):
    with serving(tmp_path) as system:
        asyncio.run(post_through_kills(system, rounds, tmp_path / "bridge.db" if has_file else None))
