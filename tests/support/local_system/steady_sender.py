"""Send numbered messages to several sessions continuously. On the command "check", read them all back and compare.

Run it as ``python -m local_system.steady_sender DATA``. It responds to each command on standard input with one line of JSON.
It also runs on released code (see ``releases.PROGRAMS``).
"""

import asyncio
import gc
import json
import os
import socket
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from trilogue.client import Client
from trilogue.cluster.files import find_run_file

SESSIONS = [f"{socket.gethostname()}-{k}" for k in range(8)]
SLOW_PAUSE_S = 2.0


class Steady:
    """Sends one message per session in each round. Rounds start at a fixed pace, without waiting for earlier acks."""

    name = "steady"
    fast_pause_s = 0.02

    def __init__(self, client: Client) -> None:
        self.client = client
        self.rounds: list[list[asyncio.Future[Any]]] = []
        self._acked = 0  # The number of consecutive rounds, from the first, that are fully acked.
        self._longest_s = dict.fromkeys(SESSIONS, 0.0)
        self._late_s = 0.0
        self._pause_s = self.fast_pause_s
        self._stopping = False

    async def send(self) -> None:
        while not self._stopping:
            began_s, number = time.monotonic(), len(self.rounds)
            self.rounds.append([self.start(session, number) for session in SESSIONS])
            for session, future in zip(SESSIONS, self.rounds[-1], strict=True):
                future.add_done_callback(partial(self._note, session, began_s))
            due_s = time.monotonic() + self._pause_s
            await asyncio.sleep(self._pause_s)
            self._late_s = max(self._late_s, time.monotonic() - due_s)

    def start(self, session: str, number: int) -> asyncio.Future[Any]:
        """Start the session's work of this round."""
        return self.client.post(session, f"{number}".encode())

    def _note(self, session: str, began_s: float, _: object) -> None:
        self._longest_s[session] = max(self._longest_s[session], time.monotonic() - began_s)

    async def respond(self, command: str) -> dict[str, object]:
        while self._acked < len(self.rounds) and all(future.done() for future in self.rounds[self._acked]):
            self._acked += 1
        match command:
            case "fast" | "slow":
                self._pause_s = self.fast_pause_s if command == "fast" else SLOW_PAUSE_S
                return {}
            case "sent":
                return {"sent": len(self.rounds)}
            case "acked":
                return {"acked": self._acked}
            case "longest":
                longest_s, self._longest_s = self._longest_s, dict.fromkeys(SESSIONS, 0.0)
                late_s, self._late_s = self._late_s, 0.0
                return {"longest_s": longest_s, "late_s": late_s}
        self._stopping = True
        return await self.check()

    async def check(self) -> dict[str, object]:
        """Wait for all rounds, and return the report."""
        wrong: list[str] = []
        for k, session in enumerate(SESSIONS):
            acks = [await one[k] for one in self.rounds]
            found = [(message.seq, message.body.decode()) for message in await self.client.history(session, limit=10**6)]
            expected = [(number, f"{number - 1}") for number in range(1, len(acks) + 1)]
            if found != expected or [ack.seq for ack in acks] != [seq for seq, _ in expected]:
                wrong.append(f"{session}: {len(acks)} were acked, but {len(found)} are stored")
        return {"messages": len(self.rounds) * len(SESSIONS), "wrong": wrong}


async def _serve(data: Path, kind: type[Steady]) -> None:
    run = find_run_file(data)
    assert run is not None
    loop = asyncio.get_running_loop()
    where, outbox = ",".join(run.addresses), data.parent / f"{kind.name}.outbox"
    async with Client(address=where, token=run.token(), sender=kind.name, outbox=outbox) as client:
        steady = kind(client)
        sending = asyncio.create_task(steady.send())
        command = ""
        while command != "check":
            reading = loop.run_in_executor(None, sys.stdin.readline)
            await asyncio.wait([reading, sending], return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                print(f"sending failed: {sending.exception()}", file=sys.stderr, flush=True)
                os._exit(1)  # A thread is still blocked reading standard input.
            command = reading.result().strip()
            print(json.dumps(await steady.respond(command)), flush=True)
        await sending


def serve(data: Path, kind: type[Steady]) -> None:
    """Serve commands until "check" has been handled."""
    gc.disable()  # All futures are retained, so after an hour a collection would take a second and look like a stall.
    asyncio.run(_serve(data, kind))


if __name__ == "__main__":
    serve(Path(sys.argv[1]), Steady)
