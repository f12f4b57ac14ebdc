"""What mypy sees of an actor's methods."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from dataclasses import dataclass
from typing import assert_type
from trilogue.client import Client, SyncClient
from trilogue.cluster import App, Context

@App("bank").actor
@dataclass
class Account:
    def deposit(self, amount: int) -> int:
        return amount

    async def transfer(self, ctx: Context, to: str) -> bool:
        ctx.actor(Account, to)[Account.deposit].send(1)
        ctx.actor(Account, to)[Account.deposit].send("1")  # type: ignore[arg-type]
        return True

async def main(client: Client, sync: SyncClient) -> None:
    ann = client.actor(Account, "ann")
    assert_type(await ann[Account.deposit](1), int)
    assert_type(await ann[Account.transfer].options(key="k")("bob"), bool)
    assert_type(await (await ann[Account.deposit].start(1)).result(), int)
    assert_type(sync.actor(Account, "ann")[Account.transfer](to="bob"), bool)
    await ann[Account.transfer].schedule(after=1)(2)  # type: ignore[arg-type]
"""


@pytest.mark.long
def test_mypy_checks_arguments_and_infers_results(tmp_path):
    """In strict mode, an `ignore` comment without an error is itself an error."""
    (program := tmp_path / "program.py").write_text(PROGRAM)
    run = subprocess.run(
        [sys.executable, "-m", "mypy", program], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    assert run.returncode == 0, run.stdout.decode()
