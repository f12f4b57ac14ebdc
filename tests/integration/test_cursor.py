"""A killed reader resumes after its last confirmed message, without skipping any or repeating a confirmed one."""

import asyncio
import subprocess
import sys
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest

from trilogue.client import Client

pytestmark = pytest.mark.part("programs")

MESSAGES = 400
KILL_AFTER = (30, 75, 160)
READER = """
import asyncio, sys
from trilogue.client import Client

async def read(address, token, outbox):
    async with Client(outbox=outbox, address=address, token=token) as client:
        async with client.subscribe("cursor/room", after=0, cursor="reader") as messages:
            async for message in messages:
                print("handled", message.seq, message.body.decode(), flush=True)
                await messages.confirm(message)
                print("confirmed", message.seq, flush=True)

asyncio.run(read(sys.argv[1], sys.stdin.readline().strip(), sys.argv[2]))
"""


def read_until_killed(address: str, token: str, outbox: Path, messages: int) -> tuple[list[int], int]:
    """Run a reader and kill it after `messages` messages or the session's last one. It may handle more before it dies.

    Return the seqs that it handled, and the last seq that it knew to be confirmed.
    """
    process = subprocess.Popen(
        [sys.executable, "-c", READER, address, str(outbox)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(token + "\n")
    process.stdin.flush()
    handled: list[int] = []
    confirmed = 0
    try:
        for line in process.stdout:
            what, seq, *body = line.split()
            if what == "confirmed":
                confirmed = int(seq)
                continue
            assert body == [f"message-{seq}"]
            handled.append(int(seq))
            if len(handled) >= messages or handled[-1] == MESSAGES:
                break
    finally:
        process.kill()
        rest = process.stdout.read()
        process.wait()
    for line in rest.splitlines():
        if line.startswith("confirmed "):
            confirmed = int(line.split()[1])
        elif line.startswith("handled ") and len(line.split()) == 3:
            handled.append(int(line.split()[1]))
    return handled, confirmed


@pytest.mark.guarantee("G7")
def test_a_killed_reader_resumes_after_its_last_confirmed_message(system: Any, tmp_path: Path) -> None:
    async def send() -> None:
        async with Client(sender="ann", address=system.address, token=system.token) as client:
            for n in range(1, MESSAGES + 1):
                client.post("cursor/room", b"message-%d" % n)
            await client.flush()

    asyncio.run(send())
    at = confirmed = 0
    lives = chain(KILL_AFTER, repeat(MESSAGES))
    while at < MESSAGES:
        handled, known = read_until_killed(system.address, system.token, tmp_path / "reader.db", next(lives))
        assert handled == list(range(handled[0], handled[0] + len(handled))), "each process reads in order, without repeats"
        assert confirmed < handled[0] <= at + 1, "a confirmed message was repeated or an unconfirmed one skipped"
        at, confirmed = handled[-1], known
