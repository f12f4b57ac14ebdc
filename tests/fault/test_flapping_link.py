"""A client sends steadily over a link that repeatedly goes down.

Every message must be stored once and in order, and reconnects must back off. The test uses real processes without Ray,
and a proxy in front of the client that counts connection attempts.
"""

import asyncio
import contextlib
from pathlib import Path

import pytest

from connection_attempts import attempts_max
from local_system.bare import TOKEN, BareSystem
from local_system.proxy import BadNetwork
from trilogue.client import Client, ClientState

SESSIONS = [f"room-{k}" for k in range(5)]
EVERY_S = 0.01
PARTITIONS = 1


class Report:
    """The results of one run."""

    def __init__(self) -> None:
        self.sent: dict[str, list[bytes]] = {session: [] for session in SESSIONS}
        self.standings: list[str] = []
        self.begun = 0
        self.flaps = 0

    def __str__(self) -> str:
        sent = sum(map(len, self.sent.values()))
        return f"{sent} messages, {self.flaps} flaps, {self.begun} connections begun, states {self.standings[:6]}"


async def flap(system: BareSystem, outbox: Path, flaps: int, up_s: float, down_s: float) -> Report:
    """Send steadily while the link flaps, then read everything back and compare."""
    report = Report()
    with BadNetwork(1) as network:
        fronts = [network.front_of(address) for address in system.addresses]
        async with Client(sender="ann", outbox=outbox, address=",".join(fronts), token=TOKEN, close_timeout_s=600.0) as client:
            tasks = [asyncio.create_task(steadily(client, report)), asyncio.create_task(watch(client, report))]
            await asyncio.sleep(up_s)
            for _ in range(flaps):
                network.down = True
                await asyncio.to_thread(network.cut)
                await asyncio.sleep(down_s)
                network.down = False
                report.flaps += 1
                await asyncio.sleep(up_s)
            for task in tasks:
                task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.gather(*tasks)
            async with asyncio.timeout(600.0):
                await client.flush()
            assert client.state.standing == "online"
            for session, bodies in report.sent.items():
                found: list[bytes] = []
                while page := await client.history(session, after=len(found), limit=1000):
                    found += [message.body for message in page]
                assert found == bodies, f"{session}: lost, duplicated or reordered"
        report.begun = network.begun
    return report


async def steadily(client: Client, report: Report) -> None:
    """Send one message every 10 ms, to each session in rotation."""
    count = 0
    while True:
        session = SESSIONS[count % len(SESSIONS)]
        body = b"%d" % count
        client.post(session, body)
        report.sent[session].append(body)
        count += 1
        await asyncio.sleep(EVERY_S)


async def watch(client: Client, report: Report) -> None:
    """Record the client state that an application would display."""
    last: ClientState | None = None
    async for state in client.states():
        if last is None or state.standing != last.standing:
            report.standings.append(state.standing)
        last = state


def judge(report: Report, addresses: int, down_s: float) -> None:
    """Assert that connection attempts stay within the backoff bound while the link is down, and one per connection while up."""
    bound = (report.flaps + 1) * (attempts_max(down_s) + PARTITIONS + addresses)
    print(f"{report}; at most {bound}")
    assert report.flaps < report.begun <= bound
    assert {"online", "connecting"} <= set(report.standings)


@pytest.fixture
def system(tmp_path: Path) -> BareSystem:
    """Return a system with three stores and one SessionActor."""
    return BareSystem(tmp_path, stores=3)


def started(system: BareSystem) -> BareSystem:
    system.start(*system.stores, *system.sessions)
    system.take(system.sessions[0])
    system.until(system.sessions[0], state="open")
    return system


@pytest.mark.fault("A client's network is intermittent")
@pytest.mark.guarantee("G4", "G5")
def test_a_flapping_link_causes_no_loss_duplicates_or_reordering(system: BareSystem, tmp_path: Path) -> None:
    with started(system):
        report = asyncio.run(flap(system, tmp_path / "ann.db", flaps=2, up_s=0.7, down_s=2.5))
        judge(report, len(system.addresses), 2.5)
        assert "offline" in report.standings
