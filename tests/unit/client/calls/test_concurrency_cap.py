"""`@app.actor(concurrency=…)`, as the outside service sees it, with real workers and SessionActors on a virtual clock."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from handling import until
from in_process_system import in_system
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import tuned
from trilogue.client import InvalidRange, UsageError
from trilogue.cluster import App, RetryPolicy, read_only, retried
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.workers.permits import Permits


class Service:
    """Counts the requests that it serves at once."""

    def __init__(self):
        self.active = self.peak = 0
        self.begun: list[str] = []
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def request(self, name: str, seconds: float = 0.1) -> None:
        self.active += 1
        self.peak = max(self.peak, self.active)
        self.begun.append(name)
        try:
            await asyncio.sleep(seconds)
            await self.is_open.wait()
        finally:
            self.active -= 1


def capped(concurrency: int):
    """Return a new app, its capped class, an uncapped class, and the service."""
    app, service = App("mail"), Service()

    @app.actor(concurrency=concurrency, retry=RetryPolicy(timeout_s=30))
    @dataclass
    class Mailer:
        sent: int = 0

        async def mail(self, name: str = "", seconds: float = 0.1) -> int:
            await service.request(name, seconds)
            self.sent += 1
            return self.sent

        @retried(RetryPolicy(attempts=1, timeout_s=1))
        async def hurried(self) -> None:
            await service.request("hurried")

        @retried(RetryPolicy(attempts=2, first_delay_s=2))
        async def flaky(self) -> None:
            await service.request("flaky")
            if service.begun.count("flaky") == 1:
                raise ConnectionError("try again")

        @read_only
        async def look(self) -> None:
            await service.request("look")

        def count(self) -> int:
            return self.sent

    @app.actor
    @dataclass
    class Other:
        async def ping(self) -> str:
            return "pong"

        @read_only
        async def look(self) -> str:
            return "seen"

    return app, Mailer, Other, service


@pytest.fixture
def permits(monkeypatch):
    """Each worker's `Permits`, in the order in which the workers start, so that a test can disturb their connections."""
    found, original = [], Permits.__init__
    monkeypatch.setattr(Permits, "__init__", lambda self, *arguments: original(self, *arguments) or found.append(self))
    return found


@pytest.mark.part("programs")
@pytest.mark.parametrize("cap", [1, 5])
@in_system
async def test_every_kind_of_call_shares_the_cap_across_workers_and_partitions(system, cap):
    app, Mailer, _, service = capped(cap)
    async with contextlib.AsyncExitStack() as stack:
        for place in range(3):
            await stack.enter_async_context(system.working(app, place, 3))
        mailers = [system.client.actor(Mailer, str(k)) for k in range(12)]
        await asyncio.gather(
            *(call for one in mailers for call in (one.mail(), one.look(), one.mail.send(), one.mail.schedule(after=0.2)()))
        )
        await until(lambda: len(service.begun) == 48 and not service.active)
        assert [await one.count() for one in mailers] == [3] * 12
    assert service.peak == cap


@pytest.mark.part("programs")
@in_system
async def test_a_call_that_waits_for_a_permit_neither_times_out_nor_blocks_other_actors(system):
    """While it waits, it stores no claim and occupies none of the worker's slots for calls."""
    app, Mailer, Other, service = capped(1)
    actor = system.client.actor
    async with system.working(app, limits=tuned(calls_at_once_max=2)):
        service.is_open.clear()
        await actor(Mailer, "first").mail.send()
        await until(lambda: service.active)
        counts = [asyncio.ensure_future(actor(Mailer, "mixed").count()) for _ in range(20)]
        waiting = asyncio.gather(
            actor(Mailer, "mixed").mail(),
            *(call for k in "abcdefgh" for call in (actor(Mailer, k).hurried(), actor(Mailer, k).look())),
        )
        await asyncio.sleep(10)
        assert await asyncio.gather(*counts) == [0] * 20
        for k in "abcd":
            assert (await actor(Other, k).ping(), await actor(Other, k).look()) == ("pong", "seen")
        commits = [GroupSessionNames("mail", partition_of(f"Mailer/{k}", 2), 2).commits(f"Mailer/{k}") for k in ("first", "a")]
        assert [len(await system.bodies(name)) for name in commits] == [1, 0]
        assert len(service.begun) == 1
        service.is_open.set()
        await waiting
    assert service.peak == 1


@pytest.mark.part("programs")
@in_system
async def test_a_call_releases_its_permit_while_it_waits_for_a_retry(system):
    app, Mailer, _, service = capped(1)
    async with system.working(app):
        flaky = await system.client.actor(Mailer, "a").flaky.start()
        await until(lambda: service.begun)
        await system.client.actor(Mailer, "b").mail("between")
        await flaky.result()
    assert service.begun == ["flaky", "between", "flaky"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
@in_system
async def test_the_permits_of_a_stopped_or_killed_worker_go_to_another_worker(system, permits, is_killed):
    app, Mailer, _, service = capped(2)
    async with system.working(app, 0, 2) as first:
        calls = asyncio.gather(*(system.client.actor(Mailer, str(k)).mail(seconds=1) for k in range(8)))
        await until(lambda: service.active == 2)
        if is_killed:
            permits[0].declare_changes = lambda: None  # A killed process releases no permits.
            first.cancel()
    async with system.working(app, 1, 2):
        assert await calls == [1] * 8
    assert service.peak == 2
    assert len(service.begun) == (10 if is_killed else 8)


@pytest.mark.part("programs")
@in_system
async def test_the_cap_holds_while_connections_are_lost(system, permits):
    app, Mailer, _, service = capped(3)
    async with system.working(app, 0, 2), system.working(app, 1, 2):
        calls = asyncio.gather(*(system.client.actor(Mailer, str(k)).mail(seconds=2) for k in range(12)))
        losses = 0
        while not calls.done():
            await asyncio.sleep(0.7)
            if (connection := permits[losses % 2]._link.connection) is not None:
                connection.close()
                losses += 1
        assert await calls == [1] * 12
    assert losses > 5
    assert service.peak == 3


@pytest.mark.parametrize(
    ("concurrency", "error"), [(0, InvalidRange), (True, InvalidRange), ("8", InvalidRange), (8, UsageError)]
)
def test_an_invalid_or_ineffective_cap_is_refused(concurrency, error):
    @dataclass
    class Plain:
        def work(self) -> None: ...

    with pytest.raises(error, match="concurrency"):
        App("app").actor(concurrency=concurrency)(Plain)
