"""The Durable Streams conformance suite, its official client and unread counts, on a real system while processes are killed."""

import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from campaigns.background import ThreadWorkload
from campaigns.on_ray import ray_faults
from campaigns.runner import Fault, Strike, Workload, in_turn, run_campaign
from local_system.gateway import LocalGateway
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from redis_server import missing
from seeds import seed
from sizes import full_size
from trilogue.client import Prefix, SyncClient
from unread import numbers_of

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]

SOURCES, INSTALLED = Path(__file__).parents[1] / "support/durable_streams", Path(sys.prefix, "durable_streams")


def cases_in(file: str) -> dict[str, str]:
    """Return {conformance test: the heading that it is listed under}."""
    sections = [section.splitlines() for section in (SOURCES / file).read_text().split("\n\n")]
    return {name: heading for heading, *names in sections for name in names}


LISTED = cases_in("conformance.txt")
PASSING = {name for name, heading in LISTED.items() if heading == "# pass"}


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
    return subprocess.Popen(["node", *arguments], cwd=INSTALLED, text=True, **options)


class Suite(Workload):
    """A run of these conformance tests, which must all pass."""

    def __init__(self, system: LocalSystem, gateway: LocalGateway, seed: int, names: set[str]) -> None:
        super().__init__(seed)
        self._gateway, self._names = gateway, names
        self._report = system.root / "conformance.json"

    def start(self) -> None:
        chosen = f"^({'|'.join(map(re.escape, self._names))})$"
        options = "run", "--reporter=json", f"--outputFile={self._report}", "--testTimeout=600000", "-t", chosen
        environment = os.environ | {"GATEWAY": self._gateway.url, "TOKEN": self._gateway.token(), "SEED": str(self.seed)}
        self._process = self.enter_context(node("node_modules/vitest/vitest.mjs", *options, env=environment))

    def while_it_runs(self, fault: str) -> Iterator[str]:
        while self._process.poll() is None:
            yield fault

    def await_progress(self) -> None:
        """Wait for nothing, because the suite reports only at its end."""

    def stop(self) -> None:
        self._process.wait()

    def failures(self) -> dict[str, str]:
        """Return {name: reason} of the tests that have not passed."""
        results = json.loads(self._report.read_text())["testResults"][0]["assertionResults"]
        assert {one["fullName"] for one in results} == LISTED.keys()
        failed = {one["fullName"]: str(one["failureMessages"]) for one in results if one["status"] != "passed"}
        return {name: why for name, why in failed.items() if name in self._names}

    def check(self) -> None:
        assert self.failures() == {}


@pytest.mark.part("gate")
@pytest.mark.fixed
@pytest.mark.long
def test_conformance_tests_pass_unless_they_are_listed_as_refused(system: LocalSystem, gateway: LocalGateway) -> None:
    with Suite(system, gateway, seed(), {*LISTED}) as suite:
        suite.start()
        suite.stop()
    failures = suite.failures()
    assert LISTED.keys() - failures.keys() <= PASSING, "these tests pass, but are listed as refused"
    assert {name: failures[name] for name in PASSING if name in failures} == {}


@pytest.mark.long
@pytest.mark.guarantee("G1", "G3", "G5", "G7")
def test_the_conformance_suite_passes_while_writers_are_killed(system: LocalSystem, gateway: LocalGateway) -> None:
    with Suite(system, gateway, seed(), PASSING) as suite:
        run_campaign(suite, suite.while_it_runs("writer"), ray_faults(system, one_at_a_time=True))


class OfficialClient(Workload):
    """The official client, which writes to a session of partition 0 and reads it."""

    def __init__(self, system: LocalSystem, gateway: LocalGateway, seed: int) -> None:
        super().__init__(seed)
        self._gateway = gateway
        [self._session] = system.sessions_of(0, 1)

    def start(self) -> None:
        self._http, url = self.enter_context(self._gateway.http()), f"{self._gateway.url}/v1/stream/{self._session}"
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": os.environ | {"TOKEN": self._gateway.token()}}
        self._process = self.enter_context(node("official_client.mjs", url, **options))

    def _head(self) -> int:
        assert self._process.poll() is None
        return int(self._http.head(f"stream/{self._session}").headers.get("stream-next-offset", 0))

    def await_progress(self) -> None:
        wanted = self._head() + 10
        eventually(lambda: self._head() >= wanted, COMMAND_TIMEOUT_S, "it writes")

    def stop(self) -> None:
        self._result = json.loads(self._process.communicate(timeout=COMMAND_TIMEOUT_S)[0])

    def check(self) -> None:
        result = self._result
        print(f"{result['written']} values were written")
        assert (result["errors"], result["read"]) == ([], [[*range(result["written"])]] * 2)


@pytest.mark.guarantee("G4", "G5", "G7")
@pytest.mark.long
def test_the_official_client_loses_and_duplicates_nothing_in_failovers(system: LocalSystem, gateway: LocalGateway) -> None:
    with OfficialClient(system, gateway, seed()) as client:
        run_campaign(client, ["writer", "store", "writer"], ray_faults(system, one_at_a_time=True, partition=0))


def request_until_served(http: httpx.Client, method: str, path: str, **more: Any) -> httpx.Response:
    def once() -> httpx.Response | None:
        with contextlib.suppress(httpx.TransportError):
            if (response := http.request(method, path, **more)).status_code != 503:
                return response.raise_for_status()
        return None

    return eventually(once, COMMAND_TIMEOUT_S, f"{method} {path} is answered")


class UnreadCounts(ThreadWorkload):
    """A member who writes, reads and asks for the unread counts over HTTP. Each answer must be exact."""

    def __init__(self, system: LocalSystem, gateway: LocalGateway, seed: int, sessions: int) -> None:
        super().__init__(seed)
        self._system, self._gateway = system, gateway
        self._heads = {f"{sessions}.{seed}/{k}": 1 for k in range(sessions)}
        self._positions = dict.fromkeys(self._heads, 0)
        self._member = f"ann-{sessions}.{seed}"
        self._rounds = 0

    def faults(self) -> dict[str, Fault]:
        return {"gateway": lambda _: Strike(self._gateway.url, self._gateway.kill, self._gateway.start)}

    def start(self) -> None:
        address = ",".join(self._system.run_file()["actors"].values())
        self._client = self.enter_context(SyncClient("bob", address=address, token=self._system.token))
        for name in self._heads:
            self._client.post(name, b"0")
        self._client.flush()
        super().start()

    def progress(self) -> int:
        return self._rounds

    def _unread(self) -> dict[str, int]:
        return {name: int(not position) for name, position in self._positions.items()}  # Only the first message is Bob's.

    def work(self) -> None:
        heads, positions, rng = self._heads, self._positions, random.Random(self.seed)
        with self._gateway.http(self._gateway.token(self._member)) as http:
            request_until_served(http, "POST", "read", json=positions)
            while True:
                assert numbers_of(request_until_served(http, "GET", "unread-counts").json()) == self._unread()
                if self.is_over.is_set():
                    return
                for written, read in (rng.sample([*heads], 2) for _ in range(5)):
                    producer = {"producer-id": "p", "producer-epoch": "0", "producer-seq": str(heads[written] - 1)}
                    request_until_served(http, "POST", f"stream/{written}", json=self._rounds, headers=producer)
                    heads[written] += 1
                    request_until_served(http, "POST", "read", json={read: (seq := rng.randint(0, heads[read]))})
                    positions[read] = max(seq, positions[read])
                self._rounds += 1

    def check(self) -> None:
        print(f"{self._rounds} unread counts were exact")
        assert numbers_of(self._client.unread_counts(self._member, read=[Prefix("")])) == self._unread()


@pytest.mark.case("300-4", marks=pytest.mark.fault("A gateway is killed"))
@pytest.mark.parametrize(("sessions", "kills"), [(300, 4), full_size(10_000, 4)])
@pytest.mark.guarantee("G2", "G5")
def test_unread_counts_are_exact_while_writers_stores_and_the_gateway_are_killed(
    system: LocalSystem, gateway: LocalGateway, sessions: int, kills: int
) -> None:
    with UnreadCounts(system, gateway, seed(), sessions) as counts:
        run_campaign(counts, in_turn(("writer", "writer", "store", "gateway"), kills), ray_faults(system, one_at_a_time=True))
