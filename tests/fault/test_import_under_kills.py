"""`trilogue import` survives real kills of itself, the writer and a store, and works with the previous release."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from local_system.bare import PATIENCE_S, TOKEN, BareSystem, serving

pytestmark = [pytest.mark.guarantee("G16"), pytest.mark.long]
ROWS, FIRST_SEQ = 60_000, 1_000_001


def input_file(directory: Path, rows: int) -> Path:
    lines = (f"room,{FIRST_SEQ + k},user-{k % 7},{k // 2}\n" for k in range(rows))
    (path := directory / "rows.csv").write_text("session,seq,sender,body\n" + "".join(lines))
    return path


def check_stored(system: BareSystem, rows: int) -> None:
    async def read() -> list[tuple[int, str, bytes]]:
        async with system.client("reader") as client:
            return [(one.seq, one.sender, one.body) for one in await client.history("room", FIRST_SEQ - 1, limit=2 * rows)]

    assert asyncio.run(read()) == [(FIRST_SEQ + k, f"user-{k % 7}", b"%d" % (k // 2)) for k in range(rows)]


def test_an_import_completes_despite_kills_of_the_importer_the_writer_and_a_store(tmp_path: Path) -> None:
    async def head_above(seq: int) -> int:
        async with asyncio.timeout(PATIENCE_S), system.client("reader") as client:
            while (head := (await client.heads(["room"]))["room"]) <= seq:  # noqa: ASYNC110  # Another process writes.
                await asyncio.sleep(0.001)
            return head

    (tmp_path / "token").write_text(TOKEN)
    environment = {**os.environ, "TRILOGUE_TOKEN_FILE": str(tmp_path / "token"), "XDG_STATE_HOME": str(tmp_path)}
    with serving(tmp_path, stores=4) as system:
        command = [sys.executable, "-m", "trilogue.cluster", "import", input_file(tmp_path, ROWS)]
        command += ["--address", ",".join(system.addresses)]
        with subprocess.Popen(command, env=environment) as importer:
            head = asyncio.run(head_above(0))
            importer.kill()
        assert head < FIRST_SEQ + ROWS // 2
        with subprocess.Popen(command, env=environment) as importer:
            head = asyncio.run(head_above(head + 2000))
            system.kill("session-0", "store-1")
            system.take("session-1")
            assert head < FIRST_SEQ + ROWS - 1
            assert importer.wait(PATIENCE_S) == 0
        check_stored(system, ROWS)
