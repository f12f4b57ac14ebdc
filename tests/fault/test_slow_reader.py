"""A reader that stops reading under full load uses at most 64 MB on either side, and loses nothing.

There are two readers: a program that stops consuming while its client keeps running, and a stopped process whose socket fills
up. Memory use peaks within seconds. `TRILOGUE_PAUSE_S=60` pauses them for a minute.
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest

import slow_reader
from local_system.system import LocalSystem
from trilogue.client import Client, Overloaded

pytestmark = pytest.mark.long

PAUSE_S = float(os.environ.get("TRILOGUE_PAUSE_S") or 20)
MESSAGES_PER_S = 5_000
BODY_BYTES = 4_096
LAST_SEQ = int(MESSAGES_PER_S * (PAUSE_S + 10))
COST_BYTES_MAX = 64 * 1024 * 1024
CATCH_UP_S = 1200.0


def addresses_of(system: LocalSystem) -> str:
    return ",".join(system.run_file()["addresses"])


class Reader:
    """One `slow_reader` process."""

    def __init__(self, system: LocalSystem) -> None:
        self.process = subprocess.Popen(
            [sys.executable, slow_reader.__file__, addresses_of(system), "room", str(LAST_SEQ)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        self.at = 0
        self.done = False
        self.tell(system.token)
        threading.Thread(target=self._listen, daemon=True).start()

    def tell(self, line: str = "") -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    @property
    def memory(self) -> int:
        return int(psutil.Process(self.process.pid).memory_info().rss)

    def _listen(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line.strip() == "done":
                self.done = True
            else:
                self.at = int(line)


async def pour(system: LocalSystem) -> None:
    """Send at a fixed rate, without skipping any message."""
    padding = bytes(BODY_BYTES)
    async with Client(sender="ann", address=addresses_of(system), token=system.token) as client:
        began, sent = time.monotonic(), 0
        while sent < LAST_SEQ:
            due = min(int((time.monotonic() - began) * MESSAGES_PER_S), LAST_SEQ)
            try:
                while sent < due:
                    client.post("room", (b"%d:" % (sent + 1) + padding)[:BODY_BYTES])
                    sent += 1
            except Overloaded:
                await client.drain()
            await asyncio.sleep(0.002)
        await client.flush()


@pytest.mark.guarantee("G7")
def test_a_stalled_reader_uses_bounded_memory_and_loses_nothing() -> None:
    with LocalSystem(1) as system, system.steady_owner(0) as owner:
        writer = psutil.Process(owner["pid"])
        idle, stopped = Reader(system), Reader(system)
        load = threading.Thread(target=lambda: asyncio.run(pour(system)))
        load.start()
        try:
            while min(idle.at, stopped.at) < 3 * MESSAGES_PER_S:
                time.sleep(0.1)
                assert idle.process.poll() is None
                assert stopped.process.poll() is None
            before = {"session": writer.memory_info().rss, "idle": idle.memory, "stopped": stopped.memory}
            idle.tell()
            stopped.process.send_signal(signal.SIGSTOP)
            most = dict(before)
            until = time.monotonic() + PAUSE_S
            while time.monotonic() < until:
                time.sleep(0.5)
                now = {"session": writer.memory_info().rss, "idle": idle.memory, "stopped": stopped.memory}
                most = {name: max(most[name], now[name]) for name in now}
            cost = {name: most[name] - before[name] for name in most}
            print({name: f"{size / 2**20:.1f} MiB more" for name, size in cost.items()}, "at", idle.at, stopped.at)
            assert max(idle.at, stopped.at) < LAST_SEQ // 2, "the readers did not stop"
            assert max(cost.values()) <= COST_BYTES_MAX, cost
            idle.tell()
            stopped.process.send_signal(signal.SIGCONT)
            load.join()
            began, deadline = time.monotonic(), time.monotonic() + CATCH_UP_S
            while not (idle.done and stopped.done):
                assert time.monotonic() < deadline, f"the readers are at {idle.at} and {stopped.at} of {LAST_SEQ}"
                assert idle.process.poll() in (None, 0)
                assert stopped.process.poll() in (None, 0)
                time.sleep(0.1)
            print(f"both had caught up {time.monotonic() - began:.1f} s after the last message")
        finally:
            for reader in (idle, stopped):
                reader.process.kill()
                reader.process.wait()
            load.join()
