"""A system in one process works on macOS. On Linux, these tests run on the imitation in `tests/support/as_on_macos`."""

import json
import re
import signal
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from local_system.scripts import DEADLINE_S, Scripts

BANK = """
import sys
from dataclasses import dataclass
from trilogue import App, Context, SyncClient, launch

app = App("bank")

@app.actor
@dataclass
class Account:
    balance: int = 0

    async def deposit(self, ctx: Context) -> str:
        self.balance += await ctx.once("count", len, "x")
        return f"{self.balance} on {sys.platform}"
"""
MAIN = """
with launch(in_process=True, data="data", copies=3, allow_tmpfs=True), app.start(), SyncClient("ann", outbox="box") as client:
    print(client.actor(Account, "ann").deposit())
    sys.stdin.read()
"""


@pytest.fixture
def scripts(tmp_path):
    with closing(Scripts(tmp_path)) as scripts:
        scripts.environment["PYTHONPATH"] = str(Path(__file__).parents[1] / "support/as_on_macos")
        yield scripts


def test_a_launched_system_keeps_its_data_through_a_kill(scripts):
    scripts.start(BANK, MAIN).until("1 on darwin").kill()
    running = scripts.start(BANK, MAIN).until("2 on darwin")
    (scripts.folder / "chat.csv").write_text("session,sender,body\nroom,bob,Hello\n")
    for command in ("status", "verify", "backup --to copy", "import chat.csv", "export --to rows"):
        scripts.command(*command.split(), "--data", "data").finish()
    assert "Traceback" not in running.finish()


def test_the_dev_command_serves_calls_and_reloads(scripts):
    (scripts.folder / "bank.py").write_text(BANK)
    dev = scripts.command("dev", "bank:app", "--http", "0").until("bank:app runs")
    assert "1 on darwin" in scripts.command("call", "Account", "ann", "deposit").finish()
    (scripts.folder / "bank.py").write_text(BANK.replace('"x"', '"xxx"'))
    url = re.search(r"http://[\d.:]+", dev.until("bank:app is reloaded").output)[0]
    token = scripts.command("tokens", "http").finish().strip()
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    request = urllib.request.Request(f"{url}/v1/actor/Account/ann/deposit", b"{}", headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=DEADLINE_S) as response:
        assert json.load(response) == "4 on darwin"
    dev.process.send_signal(signal.SIGINT)
    assert "Traceback" not in dev.finish()
