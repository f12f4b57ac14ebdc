"""Idempotency keys with real processes: across a takeover, a full restart and eviction to the on-disk index."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from local_system.bare import TOKEN, BareSystem, serving
from trilogue import wire
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.format.frames import decode_frame, payload_of
from trilogue.actors.protocol.format.records import ALIAS, KEYED, unpack_items
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Ack, ConflictingKey
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker

pytestmark = pytest.mark.part("gate")

FEW = tuned(session_keys_hot_max=256, keys_hot_max=256, index_recent_bytes_max=64 * 1024, index_resting_bytes_max=64 * 1024)
REQUESTS = [(f"order-{k % 3}", f"request-{k}", b"pay %d" % k) for k in range(900)]
PATIENCE_S = 600


@pytest.fixture
def system(tmp_path: Path) -> Iterator[BareSystem]:
    """Yield a system that caches only a few keys."""
    with serving(tmp_path, limits=FEW) as system:
        yield system


async def request_all(system: BareSystem, sender: str) -> list[Ack]:
    """Send all keyed requests, followed by one message without a key in each session."""
    async with asyncio.timeout(PATIENCE_S), system.client(sender) as client:
        futures = [client.post(session, body, key=key) for session, key, body in REQUESTS]
        plain = [client.post(f"order-{k}", b"thanks") for k in range(3)]
        acks = await asyncio.gather(*futures)
        assert not any(ack.duplicate for ack in await asyncio.gather(*plain))
        with pytest.raises(ConflictingKey):
            await client.send(REQUESTS[7][0], b"another body", key=REQUESTS[7][1])
        return acks


async def frames_of(system: BareSystem, store: str) -> list[bytes]:
    connection = await connect(system.address_of(store), TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)
    frames: list[bytes] = []
    while more := await connection.request(wire.Frames(len(frames) + 1, 1 << 30).at(0)):
        frames += more
    connection.close()
    return frames


@pytest.mark.guarantee("G2", "G4", "G5")
def test_request_retried_after_a_takeover_or_a_full_restart_is_stored_once(
    system: BareSystem,
) -> None:
    first = asyncio.run(request_all(system, "alice"))
    assert not any(ack.duplicate for ack in first)
    again = asyncio.run(request_all(system, "bob"))

    system.kill("session-0")
    system.take("session-1", epoch=1)
    system.until("session-1", state="open")
    after_takeover = asyncio.run(request_all(system, "carol"))

    system.kill(*system.stores, "session-1")
    system.start(*system.stores, *system.sessions)
    system.take("session-0", epoch=int(after_takeover[0].epoch))
    system.until("session-0", state="open")
    after_restart = asyncio.run(request_all(system, "dave"))

    for acks in (again, after_takeover, after_restart):
        assert all(ack.duplicate for ack in acks)
        assert [(ack.session, ack.seq) for ack in acks] == [(ack.session, ack.seq) for ack in first]
    assert after_takeover[0].epoch < after_restart[0].epoch

    findings = Findings()
    frames = asyncio.run(frames_of(system, "store-1"))
    judge = PartitionChecker(0, 1, {"store-1": 1}, None, FEW.frame_bytes_max, findings)
    judge.take("store-1", frames)
    judge.finish(len(frames))
    assert findings.problems == []
    assert findings.aliases == 3 * len(REQUESTS)
    kinds = [item[0] for frame in frames for item in unpack_items(payload_of(frame, decode_frame(frame, FEW.frame_bytes_max)))]
    assert kinds.count(ALIAS) == 3 * len(REQUESTS)
    assert 0 < kinds.count(KEYED) <= len(REQUESTS)
