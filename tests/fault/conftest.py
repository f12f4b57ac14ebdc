"""Fixtures shared by the fault campaigns, and the final report of recovery times."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from local_system.campaign import Campaign
from local_system.redis_system import RedisSystem
from local_system.system import LocalSystem
from redis_server import binaries, missing
from seeds import seed
from trilogue.bench.peers.servers import find_server

PARTITIONS = 2
_campaigns: list[Campaign] = []


@pytest.fixture(scope="session")
def new_campaign() -> Callable[[LocalSystem, int], Campaign]:
    """Return a factory of campaigns, given a system and the sessions per partition. They appear in the final report."""

    def make(system: LocalSystem, sessions_each: int) -> Campaign:
        _campaigns.append(Campaign(system, seed(), sessions_each))
        return _campaigns[-1]

    return make


@pytest.fixture(autouse=True)
def _seed_the_campaign(request: pytest.FixtureRequest) -> None:
    """Give each test its own series of choices, also if it shares its campaign."""
    if "campaign" in request.fixturenames:
        request.getfixturevalue("campaign").reseed(seed())


def kinds_of_stores() -> list[Any]:
    """Return the store layouts: all in files, and all on Redis. Each has a spare. ``test_redis_servers`` mixes the two."""
    return [
        pytest.param((None, ()), id="files"),
        pytest.param((binaries()[-1], ("redis",) * 4), id="all-on-redis", marks=pytest.mark.long),
    ]


def system_of(server: str | None, kinds: tuple[str, ...]) -> LocalSystem:
    """Return a system with this store layout, not yet started."""
    if server is None:
        return LocalSystem(PARTITIONS)
    binary = find_server(server)
    if binary is None:
        missing(server)
    assert binary is not None
    return RedisSystem(PARTITIONS, binary, kinds)


@pytest.fixture(params=kinds_of_stores())
def system(request: pytest.FixtureRequest) -> Iterator[LocalSystem]:
    """Yield a dedicated running system for one test, once per store layout."""
    with system_of(*request.param) as system:
        yield system


@pytest.fixture(scope="module", params=kinds_of_stores())
def campaign(request: pytest.FixtureRequest, new_campaign: Callable[[LocalSystem, int], Campaign]) -> Iterator[Campaign]:
    """Yield a running system under load that all tests of a file share, once per store layout."""
    with system_of(*request.param) as system, new_campaign(system, 3) as campaign:
        campaign.start_programs()
        yield campaign


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the recovery time of each kind of fault."""
    if not _campaigns:
        return
    seconds = defaultdict(list)
    for one in (recovery for campaign in _campaigns for recovery in campaign.recoveries):
        seconds[one.what].append(one.seconds)
    terminalreporter.section("faults")
    terminalreporter.line("seconds from the fault, or its end, until every session had acked a later message")
    for what, found in seconds.items():
        found.sort()
        middle = found[(len(found) - 1) // 2]
        terminalreporter.line(f"{what:48} {len(found):3} times: p50 {middle:6.2f}  max {found[-1]:6.2f}")
