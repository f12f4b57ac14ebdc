"""The Durable Streams conformance suite, its official client and unread counts, on a real system while processes are killed."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from local_system.gateway import LocalGateway
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from redis_server import missing
from sizes import full_size
from trilogue.client import SyncClient

SOURCES, INSTALLED = Path(__file__).parents[1] / "support/durable_streams", Path(sys.prefix, "durable_streams")


def cases_in(file: str) -> dict[str, str]:
    """Return {conformance test: the heading that it is listed under}."""
    sections = [section.splitlines() for section in (SOURCES / file).read_text().split("\n\n")]
    return {name: heading for heading, *names in sections for name in names}


LISTED = cases_in("conformance.txt")
PASSING = {name for name, heading in LISTED.items() if heading == "# pass"}
TIMING_SENSITIVE = cases_in("timing_sensitive.txt").keys()
"""The tests with a deadline of their own, which cannot be configured and which a slow machine can miss."""


@pytest.fixture(scope="module")
def system() -> Iterator[LocalSystem]:
    with LocalSystem(2) as system:
        yield system
        system.verify()


@pytest.fixture(scope="module")
def gateway(system: LocalSystem) -> Iterator[LocalGateway]:
    with LocalGateway(system) as gateway:
        yield gateway


def node(*arguments: str, **options: Any) -> subprocess.Popen[str]:
    if not (INSTALLED / "node_modules/vitest").exists():
        missing("conformance-suite")
    for source in SOURCES.glob("*.mjs"):
        shutil.copy(source, INSTALLED)
    return subprocess.Popen([Path(sys.prefix, "bin/node"), *arguments], cwd=INSTALLED, text=True, **options)


def kill(system: LocalSystem, partition: int, role: str = "session") -> None:
    """`kill -9` the partition's writer or one of its stores, and wait until it has restarted as a spare."""
    eventually(lambda: system.is_well() and not system.lacks(), COMMAND_TIMEOUT_S, "the system is healthy")
    owner = eventually(lambda: system.owner_of(partition), COMMAND_TIMEOUT_S, "the partition has a writer")
    name = owner["name"] if role == "session" else owner["members"][0]
    system.signal(pid := system.pid_of(name), signal.SIGKILL)
    system.until_replaced(name, pid, COMMAND_TIMEOUT_S)


def suite(system: LocalSystem, gateway: LocalGateway, names: set[str], *, kills: bool = False) -> dict[str, str]:
    """Run these conformance tests. Return {name: failure reason}, with an empty reason for a pass."""
    report, chosen = system.root / "conformance.json", f"^({'|'.join(map(re.escape, names))})$"
    options = "run", "--reporter=json", f"--outputFile={report}", "--testTimeout=600000", "-t", chosen
    with node("node_modules/vitest/vitest.mjs", *options, env=os.environ | {"GATEWAY": gateway.url}) as process:
        killed = 0
        while kills and process.poll() is None:
            kill(system, killed % 2)
            killed += 1
    results = json.loads(report.read_text())["testResults"][0]["assertionResults"]
    assert {one["fullName"] for one in results} == LISTED.keys()
    found = {one["fullName"]: "" if one["status"] == "passed" else str(one["failureMessages"]) for one in results}
    print(f"{sum(not why for why in found.values())} of {len(names)} have passed; {killed} writers were killed")
    return {name: found[name] for name in names}


def test_conformance_tests_pass_unless_they_are_listed_as_refused(system: LocalSystem, gateway: LocalGateway) -> None:
    """A timing-sensitive test that fails is retried once, with a warning. Any other failure is final."""
    assert TIMING_SENSITIVE <= PASSING
    failures = {name: why for name, why in suite(system, gateway, {*LISTED}).items() if why}
    assert LISTED.keys() - failures.keys() <= PASSING, "these tests pass, but are listed as refused"
    assert {name: failures[name] for name in PASSING - TIMING_SENSITIVE if name in failures} == {}
    if retried := failures.keys() & TIMING_SENSITIVE:
        for name in sorted(retried):
            warnings.warn(f"retrying the conformance test {name!r}, which failed with {failures[name][:500]}", stacklevel=1)
        assert {name: why for name, why in suite(system, gateway, retried).items() if why} == {}


@pytest.mark.long
@pytest.mark.guarantee("G1", "G3", "G5", "G7")
def test_the_conformance_suite_passes_while_writers_are_killed(system: LocalSystem, gateway: LocalGateway) -> None:
    assert {name: why for name, why in suite(system, gateway, PASSING, kills=True).items() if why} == {}


@pytest.mark.guarantee("G4", "G5", "G7")
@pytest.mark.long
def test_the_official_client_loses_and_duplicates_nothing_in_failovers(system: LocalSystem, gateway: LocalGateway) -> None:
    [session], pipes = system.sessions_of(0, 1), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with gateway.http() as http, node("official_client.mjs", f"{gateway.url}/v1/stream/{session}", **pipes) as process:

        def head() -> int:
            assert process.poll() is None
            return int(http.head(f"stream/{session}").headers.get("stream-next-offset", 0))

        for role in ("session", "store", "session", ""):
            eventually(lambda wanted=head() + 10: head() >= wanted, COMMAND_TIMEOUT_S, "it writes")  # noqa: B008
            if role:
                kill(system, 0, role)
        result = json.loads(process.communicate(timeout=COMMAND_TIMEOUT_S)[0])
    print(f"{result['written']} values were written")
    assert (result["errors"], result["read"]) == ([], [[*range(result["written"])]] * 2)


def request_until_served(http: httpx.Client, method: str, path: str, **more: Any) -> httpx.Response:
    def once() -> httpx.Response | None:
        with contextlib.suppress(httpx.TransportError):
            if (response := http.request(method, path, **more)).status_code != 503:
                return response.raise_for_status()
        return None

    return eventually(once, COMMAND_TIMEOUT_S, f"{method} {path} is answered")


@pytest.mark.parametrize(("sessions", "kills"), [(300, 4), full_size(10_000, 20)])
@pytest.mark.guarantee("G2", "G5")
def test_unread_counts_are_exact_while_writers_stores_and_the_gateway_are_killed(
    system: LocalSystem, gateway: LocalGateway, sessions: int, kills: int
) -> None:
    heads, rng, stopping = {f"{sessions}/{k}": 1 for k in range(sessions)}, random.Random(1), threading.Event()
    positions, member = dict.fromkeys(heads, 0), f"ann-{sessions}"

    def use(http: httpx.Client) -> int:
        http.headers["trilogue-sender"] = member
        request_until_served(http, "POST", "read", json=positions)
        for rounds in itertools.count():
            assert request_until_served(http, "GET", "unread").json() == {
                name: head - positions[name] for name, head in heads.items()
            }
            if stopping.is_set():
                return rounds
            for written, read in (rng.sample([*heads], 2) for _ in range(5)):
                producer = {"producer-id": "p", "producer-epoch": "0", "producer-seq": str(heads[written] - 1)}
                request_until_served(http, "POST", f"stream/{written}", json=rounds, headers=producer)
                heads[written] += 1
                request_until_served(http, "POST", "read", json={read: (seq := rng.randint(0, heads[read]))})
                positions[read] = max(seq, positions[read])
        raise AssertionError

    address = ",".join(system.run_file()["actors"].values())
    with SyncClient("bob", address=address, token=system.token) as client, gateway.http() as http, ThreadPoolExecutor() as pool:
        for name in heads:
            client.post(name, b"0")
        client.flush()
        using = pool.submit(use, http)
        try:
            for number, role in zip(range(kills), itertools.cycle(("session", "session", "store", "gateway"))):
                if role == "gateway":
                    gateway.kill()
                    gateway.start()
                else:
                    kill(system, number % 2, role)
        finally:
            stopping.set()
        print(f"{using.result()} unread counts were exact")
        assert client.unread(member) == {name: head - positions[name] for name, head in heads.items()}
