"""Measures whether the console's views get slower as a system grows: `python tests/support/console_scaling.py`.

Two systems run under `trilogue dev`, one with a tenth of the other's data. Each has COUNT actors, one actor with COUNT calls
whose state grows with them, and COUNT / 10 parked actors. The requests of each view alternate between the systems, and every
response is checked. The exit code is 1 if a view's median time is more than twice that of the smaller system.
"""

import argparse
import asyncio
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import httpx

from trilogue.client import Client, DurableList
from trilogue.cluster import App, TerminalError
from trilogue.cluster.gateway import owner_token

app = App("shop")
BURST = 1_000
SNAPSHOT_AGE_S = 1.1  # The system's view is computed again after this time.


@app.actor
@dataclass
class Order:
    lines: DurableList[str] = field(default_factory=DurableList)

    def add(self, text: str) -> int:
        self.lines.append(text)
        return len(self.lines)

    def jam(self) -> None:
        raise TerminalError("jammed")


@contextlib.contextmanager
def system_with(count: int) -> Iterator[httpx.Client]:
    with tempfile.TemporaryDirectory() as root:
        environment = {**os.environ, "XDG_STATE_HOME": root, "PYTHONPATH": str(Path(__file__).parent)}
        command = [sys.executable, "-m", "trilogue.cluster", "dev", "console_scaling:app", "--data", "data", "--http", "0"]
        with subprocess.Popen(
            command, cwd=root, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        ) as process:
            try:
                address = process.stdout.readline().split(" at ")[1].partition(",")[0]
                url = process.stdout.readline().split()[-1]
                asyncio.run(fill(address, Path(root, "data", "token"), count))
                headers = {"authorization": f"Bearer {owner_token(Path(root, 'data', 'token').read_text())}"}
                with httpx.Client(base_url=f"{url}/console/", headers=headers, timeout=60, trust_env=False) as http:
                    yield http
            finally:
                process.terminate()


async def fill(address: str, token: Path, count: int) -> None:
    async with Client(address=address, token=token) as client:
        busy = client.actor(Order, "busy")
        for first in range(0, count, BURST):
            numbers = range(first, min(count, first + BURST))
            await asyncio.gather(*(client.actor(Order, f"jammed-{k}").jam.send() for k in numbers[::10]))
            await asyncio.gather(*(client.actor(Order, f"{k:07}").add("one") for k in numbers))
            await asyncio.gather(*(busy.add(f"{k + 1:0100}") for k in numbers))


def requests_of(view: str, count: int) -> list[tuple[str, dict, object]]:
    """Return the view's requests, each with a check of its response."""
    busy, middle = {"class": "Order", "id": "busy"}, count // 2

    def calls_from(last: int) -> object:
        return lambda page: [one["result"]["json"] for one in page["entries"]] == [*range(last, last - 50, -1)]

    def names_from(first: int) -> object:
        return lambda page: [one["session"] for one in page["sessions"]] == [f"Order/{k:07}" for k in range(first, first + 50)]

    classes = ("api/classes", {}, lambda found: found["classes"][0]["name"] == "Order")
    return {
        "system": [("api/system", {}, lambda found: len(found["attention"]) == min(100, count // 10))],
        "actors": [classes, ("../v1/sessions", {"prefix": "Order/", "limit": 50}, names_from(0))],
        "search by id": [("../v1/sessions", {"prefix": f"Order/{middle // 100:05}", "limit": 50}, names_from(middle))],
        "an actor": [
            classes,
            ("api/timeline", busy, calls_from(count)),
            ("api/state", busy, lambda found: found["size_bytes"] > 100 * count),
        ],
        "its older calls": [("api/timeline", {**busy, "before": middle + 1}, calls_from(middle))],
        "sessions": [("../v1/sessions", {"limit": 50}, names_from(0))],
        "a session": [("api/messages", {"session": "Order/busy"}, lambda page: page["messages"][-1]["seq"] == count)],
    }[view]


def seconds_of(view: str, http: httpx.Client, count: int) -> float:
    time.sleep(SNAPSHOT_AGE_S if view == "system" else 0)
    began_s = time.perf_counter()
    responses = [(http.get(path, params=query), check) for path, query, check in requests_of(view, count)]
    took_s = time.perf_counter() - began_s
    for response, check in responses:
        assert check(response.raise_for_status().json()), f"{response.url} is wrong: {response.text:.500}"
    return took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100_000, help="a multiple of 2,000")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    counts, views_ms = (options.count // 10, options.count), {}
    with system_with(counts[0]) as small, system_with(counts[1]) as large:
        for http in (small, large):  # This starts the gateway's child process, and the first look at the workers.
            while http.get("api/system").json()["groups"] is None or not http.get("api/classes").is_success:
                time.sleep(SNAPSHOT_AGE_S)
        print(f"{'median, in ms':18}{counts[0]:>10,}{counts[1]:>10,}{'ratio':>8}")
        for view in ("system", "actors", "search by id", "an actor", "its older calls", "sessions", "a session"):
            rounds = [[*map(seconds_of, (view, view), (small, large), counts)] for _ in range(options.rounds)]
            small_s, large_s = map(statistics.median, zip(*rounds, strict=True))
            views_ms[view] = 1000 * small_s, 1000 * large_s
            print(f"{view:18}{1000 * small_s:>10.1f}{1000 * large_s:>10.1f}{large_s / small_s:>8.2f}", flush=True)
    sys.exit(any(large_ms > 2 * small_ms for small_ms, large_ms in views_ms.values()))


if __name__ == "__main__":
    main()
