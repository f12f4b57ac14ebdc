"""Measures the share of its peak rate that a system serves under twice that load: `python tests/support/overload_share.py`.

A SessionActor, three stores and a worker run on half of the processor cores, and the clients on the other half. The peak is the
best rate of several closed loops. An open loop then offers twice the peak, whatever the responses are. Its first seconds
are not counted, so that the queues have filled, and retries and timeouts occur. A full outbox refuses further work.

A send counts as served when it is acked, and a call when its effect is committed, even if its caller has timed out. The acks,
the results and the actors' states are verified. The exit code is 1 if a share is below 80 %.

The peak is that of a young system, whose stores have not yet merged their indexes. `--control` continues the best closed loop
instead of the open one. It shows which share the system serves in the same period without an overload.
"""

import argparse
import asyncio
import contextlib
import gc
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from local_system.bare import TOKEN, BareSystem
from trilogue import App, Client
from trilogue.client import Overloaded, Unsent

app = App("overload")
CLIENTS = 4
ACTORS = 10_000
CALLERS = 64, 512, 4_096
STEP_S = 6.0
SETTLE_S = 12.0
CALL_TIMEOUT_S = 5.0
TICK_S = 0.01
TICK_OPERATIONS_MAX = 2_000  # Clients that have fallen behind must still read their responses.
SHARE_MIN = 0.8
BODY = b"x" * 100


@app.actor
@dataclass
class Tally:
    calls: int = 0
    counted: int = 0

    def add(self, from_s: float, until_s: float) -> int:
        self.calls += 1
        self.counted += from_s <= time.time() < until_s
        return self.calls


class Sends:
    """Sends one message to each of many new sessions."""

    def __init__(self, clients: list[Client]) -> None:
        self.clients = clients
        self.window_s = 0.0, 0.0  # The Unix times between which served work counts.
        self.is_overload = False
        self.outcomes = Counter[str]()
        self.wrong: list[object] = []
        self.numbers = itertools.count()

    def begin(self) -> asyncio.Future[Any] | None:
        """Begin an operation. Return None if it is refused at once."""
        number = next(self.numbers)
        try:
            future = self.start(self.clients[number % CLIENTS], number)
        except Overloaded as error:
            self.count(type(error).__name__)
            return None
        future.add_done_callback(partial(self.ended, number))
        return future

    def ended(self, number: int, future: asyncio.Future[Any]) -> None:
        if (error := future.exception()) is not None:
            self.count(type(error).__name__)
        elif self.is_right(number, future.result()):
            self.count("returned")
        else:
            self.wrong.append((number, future.result()))

    def count(self, outcome: str) -> None:
        if self.window_s[0] <= time.time() < self.window_s[1]:
            self.outcomes[outcome] += 1

    def start(self, client: Client, number: int) -> asyncio.Future[Any]:
        return client.post(f"session-{number}", BODY)

    def is_right(self, number: int, result: Any) -> bool:
        return (result.session, result.seq, result.duplicate) == (f"session-{number}", 1, False)

    async def served(self, _reader: Client) -> int:
        return self.outcomes["returned"]


class Calls(Sends):
    """Calls `ACTORS` actors in turn."""

    def start(self, client: Client, number: int) -> asyncio.Future[Any]:
        add = client.actor(Tally, str(number % ACTORS)).add.options(timeout_s=CALL_TIMEOUT_S if self.is_overload else None)
        return asyncio.ensure_future(add(*(self.window_s if self.is_overload else (0.0, 0.0))))

    def is_right(self, number: int, result: Any) -> bool:
        return 0 < result <= number // ACTORS + 1

    async def served(self, reader: Client) -> int:
        states = []
        for first in range(0, ACTORS, 100):
            states += await asyncio.gather(*(app.state(reader, f"Tally/{k}") for k in range(first, first + 100)))
        assert sum(state.calls for state in states) <= next(self.numbers)
        return sum(state.counted for state in states)


async def closed_loop(load: Sends, callers: int, settle_s: float, seconds: float) -> float:
    """Return the rate at which this many callers are served after `settle_s`."""

    async def caller() -> None:
        while time.time() < load.window_s[1]:
            await load.begin()

    load.outcomes.clear()
    load.window_s = time.time() + settle_s, time.time() + settle_s + seconds
    await asyncio.gather(*(caller() for _ in range(callers)))
    return load.outcomes["returned"] / seconds


async def open_loop(load: Sends, rate: float, seconds: float) -> None:
    """Begin `rate` operations per second, until the counted `seconds` have passed."""
    began_s, used_s, begun = time.time(), time.process_time(), 0
    load.outcomes.clear()
    load.window_s = began_s + SETTLE_S, began_s + SETTLE_S + seconds
    load.is_overload = True
    while (now_s := time.time()) < load.window_s[1]:
        due = int((now_s - began_s) * rate) - begun
        for _ in range(min(due, TICK_OPERATIONS_MAX)):
            load.begin()
            begun += 1
        await asyncio.sleep(TICK_S if due < TICK_OPERATIONS_MAX else 0)
    offered, cores = begun / (now_s - began_s), (time.process_time() - used_s) / (now_s - began_s)
    print(f"  offered {offered:,.0f} a second, for which the clients used {cores:.2f} cores: {dict(load.outcomes)}", flush=True)
    assert not load.wrong, load.wrong[:10]
    assert load.outcomes.keys() <= {"returned", "Overloaded", "CallTimeout"}
    assert offered > 0.97 * rate, "the clients are too slow to offer this load"


async def measure(system: BareSystem, kind: type[Sends], options: argparse.Namespace, worker: subprocess.Popen[bytes]) -> float:
    load = kind([await system.client(f"sender-{k}").open() for k in range(CLIENTS)])
    rates = [await closed_loop(load, callers, 1.0, STEP_S) for callers in CALLERS]
    print(f"{kind.__name__}: {', '.join(f'{rate:,.0f}' for rate in rates)} a second with {CALLERS} callers", flush=True)
    if options.control:
        served = await closed_loop(load, CALLERS[rates.index(max(rates))], SETTLE_S, options.seconds)
        print(f"  served {served:,.0f} a second without an overload: {served / max(rates):.0%} of the peak")
        await asyncio.gather(*(client.close() for client in load.clients))
        return served / max(rates)
    await open_loop(load, 2 * max(rates), options.seconds)
    retries = (await asyncio.to_thread(system.status, "session-0")).get("counts", {}).get("retries")
    worker.kill()
    for client in load.clients:
        with contextlib.suppress(TimeoutError, Unsent):  # The outboxes still have messages.
            await asyncio.wait_for(client.close(), TICK_S)
    async with system.client("reader") as reader:
        served = await load.served(reader) / options.seconds
    print(f"  served {served:,.0f} a second: {served / max(rates):.0%} of the peak; {retries} retries were read from a store")
    return served / max(rates)


@contextlib.contextmanager
def running(cores: list[int]) -> Iterator[tuple[BareSystem, subprocess.Popen[bytes]]]:
    with tempfile.TemporaryDirectory() as root, BareSystem(Path(root), stores=3) as system:
        os.sched_setaffinity(0, cores[: len(cores) // 2] or cores)
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        system.until("session-0", state="open")
        Path(root, "token").write_text(TOKEN)
        environment = {**os.environ, "TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": f"{root}/token"}
        with subprocess.Popen([sys.executable, __file__, "worker"], env=environment) as worker:
            try:
                system.until("session-0", workers=bool)
                os.sched_setaffinity(0, cores[len(cores) // 2 :])
                yield system, worker
            finally:
                worker.kill()


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="?", choices=("sends", "calls", "worker"), help="by default, sends and calls")
    parser.add_argument("--seconds", type=float, default=30.0, help="for how long the served rate is counted")
    parser.add_argument("--control", action="store_true", help="continue the best closed loop instead of the open one")
    options = parser.parse_args()
    if options.what == "worker":
        app.run()
        return False
    gc.disable()  # Collections among the waiting tasks would stall the open loop.
    cores, shares = sorted(os.sched_getaffinity(0)), []
    for kind in (Sends, Calls):
        if options.what in (None, kind.__name__.lower()):
            with running(cores) as (system, worker):
                shares.append(uvloop.run(measure(system, kind, options, worker)))
    return min(shares) < SHARE_MIN


if __name__ == "__main__":
    sys.exit(main())
