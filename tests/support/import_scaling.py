"""Measures how the processor time and the memory of `trilogue import` grow with its rows and sessions.

    PYTHONPATH=tests/support .venv/bin/python tests/support/import_scaling.py [--format csv] [ROWS:SESSIONS …]

Each input is imported into a new system without Ray, with three stores. Every message is then read back and compared.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from local_system.bare import TOKEN, BareSystem, serving

SIZES = ["1:1", "100000:100", "1000000:100", "10000:10000", "100000:100000"]
SESSIONS_AT_ONCE = 32
PAGE = 300


def row(number: int, sessions: int) -> dict[str, object]:
    return {
        "session": f"room-{number % sessions}",
        "sender": f"user-{number % 7}",
        "body": f"{number:0100}",
        "sent_at": 1_700_000_000 + number,
    }


def write(path: Path, kind: str, rows: int, sessions: int) -> None:
    with path.open("w") as file:
        file.write({"jsonl": "", "array": "[", "csv": "session,sender,body,sent_at\n"}[kind])
        for number in range(rows):
            one = row(number, sessions)
            if kind == "array":
                file.write(json.dumps(one) + ("," if number + 1 < rows else "]"))
            else:
                file.write((json.dumps(one) if kind == "jsonl" else ",".join(map(str, one.values()))) + "\n")


async def verify(system: BareSystem, rows: int, sessions: int) -> None:
    async def check(first: int) -> None:
        for session in range(first, sessions, SESSIONS_AT_ONCE):
            numbers = range(session, rows, sessions)
            for after in range(0, len(numbers) + 1, PAGE):
                found = await client.history(f"room-{session}", after, limit=PAGE)
                expected = (row(number, sessions) for number in numbers[after : after + PAGE])
                assert [(one.sender, one.body.decode()) for one in found] == [(one["sender"], one["body"]) for one in expected]

    async with system.client("reader") as client:
        await asyncio.gather(*map(check, range(SESSIONS_AT_ONCE)))


def measure(folder: Path, kind: str, rows: int, sessions: int) -> str:
    write(folder / "input", kind, rows, sessions)
    (folder / "token").write_text(TOKEN)
    environment = {**os.environ, "TRILOGUE_TOKEN_FILE": str(folder / "token"), "XDG_STATE_HOME": str(folder)}
    with serving(folder) as system:
        servers = psutil.Process().children()

        def servers_s() -> float:
            return sum(one.cpu_times().user + one.cpu_times().system for one in servers)

        before_s = servers_s()
        command = [
            sys.executable,
            "-m",
            "trilogue.cluster",
            "import",
            folder / "input",
            "--address",
            ",".join(system.addresses),
        ]
        importer = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        _, status, usage = os.wait4(importer.pid, 0)
        assert status == 0
        spent_s = servers_s() - before_s
        asyncio.run(verify(system, rows, sessions))
    return f"import {usage.ru_utime + usage.ru_stime:.1f} s and {usage.ru_maxrss // 1024} MiB, servers {spent_s:.1f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", default=SIZES)
    parser.add_argument("--format", choices=("jsonl", "array", "csv"), default="jsonl")
    arguments = parser.parse_args()
    for size in arguments.sizes:
        rows, sessions = map(int, size.split(":"))
        with tempfile.TemporaryDirectory() as folder:
            print(
                f"{rows:,} rows in {sessions:,} sessions: {measure(Path(folder), arguments.format, rows, sessions)}", flush=True
            )


if __name__ == "__main__":
    main()
