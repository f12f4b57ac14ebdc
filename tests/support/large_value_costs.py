"""Measures what large values cost on each route, and checks their contents and their budgets. It needs Linux.

The budgets: ten times the size takes at most 15 times the processor time, no process gains more than six times the value in
memory, and many callers at once cause no failover. Every value is new, because an equal one would not be written again.
"""

import argparse
import contextlib
import json
import os
import re
import select
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil

from local_system.system import LocalSystem
from trilogue import App, Context, SyncClient, read_only

PROCESSOR_GROWTH_MAX = 15
MEMORY_GAIN_MAX = 6
CALLS = 3
LIGHT_PAUSE_S = 0.02
QUIET_S = 3

app = App("large-values")
_seeds = count(1)


def contents(seed: int, size_bytes: int) -> np.ndarray:
    """Return an array that shares nothing with those of other seeds."""
    return np.random.SFC64(seed).random_raw(size_bytes // 8)


@app.actor
@dataclass
class Holder:
    calls: int = 0
    value: np.ndarray = field(default_factory=lambda: np.zeros(0))

    def touch(self) -> int:
        self.calls += 1
        return self.calls

    def take(self, value: np.ndarray) -> int:
        return zlib.crc32(value)

    def make(self, seed: int, size_bytes: int) -> np.ndarray:
        return contents(seed, size_bytes)

    async def step(self, ctx: Context, seed: int, size_bytes: int) -> int:
        return zlib.crc32(await ctx.once("make", contents, seed, size_bytes))

    def keep(self, seed: int, size_bytes: int) -> int:
        self.value = contents(seed, size_bytes)
        return zlib.crc32(self.value)

    @read_only
    def look(self, seed: int, size_bytes: int) -> np.ndarray:
        return contents(seed, size_bytes)

    async def forward(self, ctx: Context, seed: int, size_bytes: int) -> int:
        return await ctx.actor(Holder, "callee").take(contents(seed, size_bytes))

    def swap(self, value: np.ndarray) -> np.ndarray:
        self.value = value
        return value


ROUTES: dict[str, Callable[..., int]] = {  # Each takes an actor, a seed and a size, and returns the CRC of what has arrived.
    "argument": lambda actor, *value: actor.take(contents(*value)),
    "result": lambda actor, *value: zlib.crc32(actor.make(*value)),
    "step": lambda actor, *value: actor.step(*value),
    "state": lambda actor, *value: actor.keep(*value),
    "read-only": lambda actor, *value: zlib.crc32(actor.look(*value)),
    "between-actors": lambda actor, *value: actor.forward(*value),
    "argument+state+result": lambda actor, *value: zlib.crc32(actor.swap(contents(*value))),
}


class Usage:
    """What some processes, each with its role, have used since this object was created."""

    def __init__(self, roles: dict[int, str]) -> None:
        self._roles = roles
        for pid in roles:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak to the present size.
        self._sizes = {pid: _peak_bytes(pid) for pid in roles}
        self._processor_s = sum(map(_processor_s, roles))
        self._began_s = time.monotonic()

    def figures(self, calls: int, size_bytes: int) -> dict[str, Any]:
        """Return the rate, the processor time per call, and each role's largest gain of memory as a multiple of the value."""
        gains: dict[str, float] = {}
        for pid, role in self._roles.items():
            gains[role] = max(gains.get(role, 0), round((_peak_bytes(pid) - self._sizes[pid]) / size_bytes, 2))
        return {
            "mb_per_s": round(calls * size_bytes / 1e6 / (time.monotonic() - self._began_s), 1),
            "processor_s": round((sum(map(_processor_s, self._roles)) - self._processor_s) / calls, 3),
            "memory": gains,
        }


def _peak_bytes(pid: int) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def _processor_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


@contextlib.contextmanager
def child(role: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, __file__, "--role", role]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def be_light_user() -> None:
    """Make small calls. Respond to each line of input with the latencies since the last one."""
    with SyncClient() as client:
        latencies_ms = []
        for number in count():
            began_s = time.monotonic()
            client.actor(Holder, f"light-{number % 16}").touch()
            latencies_ms.append(1000 * (time.monotonic() - began_s))
            if select.select([sys.stdin], [], [], LIGHT_PAUSE_S)[0]:
                sys.stdin.readline()
                print(json.dumps(np.percentile(latencies_ms, [50, 99]).round(1).tolist()), flush=True)
                latencies_ms.clear()


def latencies_of(light_user: subprocess.Popen[str]) -> list[float]:
    print(file=light_user.stdin, flush=True)
    return json.loads(light_user.stdout.readline())


def run_calls(client: SyncClient, roles: dict[int, str], route: str, size_bytes: int, callers: int = 1) -> dict[str, Any]:
    """Measure `CALLS` calls in a row to one actor, or else one call of each caller to an actor of its own."""
    seeds = [next(_seeds) for _ in range(CALLS if callers == 1 else callers)]
    keys = [seeds[0]] * CALLS if callers == 1 else seeds
    usage = Usage(roles)
    with ThreadPoolExecutor(callers) as pool:
        found = [*pool.map(lambda key, seed: ROUTES[route](client.actor(Holder, key), seed, size_bytes), keys, seeds)]
    figures = usage.figures(len(seeds), size_bytes)
    assert found == [zlib.crc32(contents(seed, size_bytes)) for seed in seeds], route
    if "state" in route:
        assert zlib.crc32(app.state(client, f"Holder/{keys[-1]}").value) == found[-1], route
    print(f"{route}, {callers} × {size_bytes / 1e6:g} MB: {figures}", flush=True)
    return figures


def run_beside_large_field(client: SyncClient, roles: dict[int, str], size_bytes: int) -> dict[str, Any]:
    actor = client.actor(Holder, "unchanged")
    actor.keep(next(_seeds), size_bytes)
    usage = Usage(roles)
    assert [actor.touch() for _ in range(10)] == [*range(1, 11)]
    return usage.figures(10, size_bytes)


def measure(size_mb: int, callers: int, routes: Sequence[str] = tuple(ROUTES)) -> dict[str, Any]:
    """Return the figures. The callers at once take the first route."""
    size_bytes = size_mb * 10**6
    with (
        LocalSystem(2) as system,
        mock.patch.dict(os.environ, system.environment),
        child("worker") as worker,
        SyncClient() as client,
    ):
        roles = {one["pid"]: one["role"] for one in system.status()["actors"].values() if one["role"] in ("session", "store")}
        roles |= {os.getpid(): "client", worker.pid: "worker"}
        epochs = [system.owner_of(partition)["epoch"] for partition in range(system.partitions)]
        figures: dict[str, Any] = {"size_mb": size_mb, "routes": {}, "loads": []}
        for route in routes:
            ROUTES[route](client.actor(Holder, "warm-up"), next(_seeds), 8_000)
            figures["routes"][route] = [run_calls(client, roles, route, size) for size in (size_bytes // 10, size_bytes)]
        figures["unchanged"] = run_beside_large_field(client, roles, size_bytes)
        with child("light-user") as light_user:
            latencies_of(light_user)
            time.sleep(QUIET_S)
            figures["loads"].append({"callers": 0, "mb_per_s": None, "light_ms": latencies_of(light_user)})
            for number in 1, callers:
                load = run_calls(client, roles, routes[0], size_bytes, number)
                figures["loads"].append({"callers": number, **load, "light_ms": latencies_of(light_user)})
        figures["failovers"] = sum(system.owner_of(partition)["epoch"] - epoch for partition, epoch in enumerate(epochs))
        assert worker.poll() is None, "the worker has exited"
    return figures


def broken_budgets(figures: dict[str, Any]) -> Iterator[str]:
    for route, (small, large) in figures["routes"].items():
        if (growth := large["processor_s"] / small["processor_s"]) > PROCESSOR_GROWTH_MAX:
            yield f"{route}: the processor time grows {growth:.1f} times"
        for role, gain in large["memory"].items():
            if gain > MEMORY_GAIN_MAX:
                yield f"{route}: a {role} gains {gain} times the value"
    if figures["failovers"]:
        yield f"{figures['failovers']} failovers"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=60, help="the size of a value, which is compared with a tenth of it")
    parser.add_argument("--callers", type=int, default=16)
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=[*ROUTES], help="the callers at once take the first")
    parser.add_argument("--role", choices=("worker", "light-user"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        sys.exit(app.run() if options.role == "worker" else be_light_user())
    result = measure(options.mb, options.callers, options.routes)
    if broken := [*broken_budgets(result)]:
        sys.exit("\n".join([json.dumps(result), *broken]))
    print(json.dumps(result))
