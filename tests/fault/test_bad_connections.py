"""A normal client is still served while a writer and a store get misbehaving connections, and memory and logs stay bounded.

The client's latency is printed (`-s`), not asserted. Run as a program, this file opens the misbehaving connections.
"""

import asyncio
import contextlib
import itertools
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import Random

import psutil
import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue import wire
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.framing import pack
from trilogue.actors.net.tls import Tls
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.cli.operations.certs import issue
from trilogue.client import Client, Prefix, Rights, new_token

BAD, HALF_OPEN, ALONE, BATCH = 10_000, 200, 3_000, 200


async def intrude(token: str, tls: str, *addresses: str) -> None:
    never_reading = await connect(addresses[0], Trust(token, tls=tls), on_message=lambda *_: None, on_closed=lambda *_: None)
    never_reading.pause_reading()
    print("ready", flush=True)
    never_reading.send_packed(pack(wire.History("large", 0, 1, id=1)) * 10_000)
    hello = bytearray() if tls else pack([b"TRLG", 4, bytes(32), bytes(32)])
    if tls:
        Tls(tls, hello.extend, accepts=False)
    half_open: deque[socket.socket] = deque()
    kinds = itertools.cycle(itertools.product([b"", hello, Random(1).randbytes(900), b"GET / HTTP/1.1\r\n\r\n"], addresses))
    for number, (data, address) in enumerate(itertools.islice(kinds, BAD)):
        while len(half_open) < HALF_OPEN:
            half_open.append(socket.create_connection(split_address(addresses[0])))
            half_open[-1].send(hello[: 20 * (number % 3)])
        if number % 10 == 0:  # Close some connections before the actor does.
            half_open.popleft().close()
        with contextlib.suppress(ConnectionError), socket.create_connection(split_address(address)) as bad:
            bad.send(data)
            bad.recv(1)


def turned_away(system: LocalSystem) -> int:
    return sum(one["counts"]["turned_away"] for one in system.status().get("actors", {}).values())


@pytest.mark.long
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.guarantee("G11")
def test_invalid_half_open_or_stalled_connections_do_not_block_a_normal_client(tmp_path: Path, has_tls: bool) -> None:
    tls = str(issue(tmp_path)) if has_tls else ""

    async def waits_s(client: Client, should_continue: Callable[[int], bool]) -> list[float]:
        found: list[float] = []
        while should_continue(len(found)):
            began_s = time.perf_counter()
            await client.send("room", bytes(256))
            found.append(time.perf_counter() - began_s)
        return found

    async def measure() -> dict[str, list[float]]:
        async with Client("ann", address=owner["address"], token=system.token, tls=tls) as client:
            await client.send("large", bytes(256 * KIB))
            alone = await waits_s(client, lambda count: count < ALONE)
            print(new_token(system.token, Rights("eve", read=[Prefix("")])), file=intruder.stdin, flush=True)
            assert intruder.stdout.readline() == "ready\n"
            beside, between = list[float](), list[float]()
            while intruder.poll() is None:  # Alternate the measurements, because the machine's speed varies within seconds.
                beside += await waits_s(client, lambda count: count < 3 * BATCH and intruder.poll() is None)
                intruder.send_signal(signal.SIGSTOP)
                try:
                    between += await waits_s(client, lambda count: count < BATCH)
                finally:
                    intruder.send_signal(signal.SIGCONT)
            alone += await waits_s(client, lambda count: count < ALONE)
            assert await client.heads(["room"]) == {"room": len(alone) + len(beside) + len(between)}
            return {"alone": sorted(alone), "beside the intruder": sorted(beside), "while it is stopped": sorted(between)}

    with LocalSystem(1, ("--tls", tls or "off")) as system, system.steady_owner(0) as owner:
        before = psutil.Process(owner["pid"]).memory_info().rss
        command = [sys.executable, __file__, tls, owner["address"], system.run_file()["actors"][owner["members"][0]]]
        with subprocess.Popen(
            command, env=system.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as intruder:
            assert intruder.stdout.readline() == "started\n"
            for name, found in asyncio.run(measure()).items():
                p50, p99 = (1000 * found[int(share * len(found))] for share in (0.5, 0.99))
                print(f"{name}: p50 {p50:.2f} ms, p99 {p99:.2f} ms, in {sum(found):.0f} s")
        assert intruder.returncode == 0, system.run("logs", "--last", "100").stdout
        eventually(lambda: turned_away(system) >= BAD, COMMAND_TIMEOUT_S, "the actors report every bad connection")
        assert psutil.Process(owner["pid"]).memory_info().rss - before < 100 * MIB
        assert len(system.run("logs", "--last", "2000").stdout.splitlines()) < 500


if __name__ == "__main__":
    print("started", flush=True)
    asyncio.run(intrude(input(), *sys.argv[1:]))
