"""The `trilogue handlers` commands, run as an operator would run them."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually

SHOP = """
from trilogue.cluster import App
app = App("billing")

@app.on("order-*")
def add(event, ctx):
    ctx.state["sum"] = ctx.state.get("sum", 0) + int(event.body)
    ctx.send("sums", b"sum=%d" % ctx.state["sum"])
"""


@pytest.mark.long
def test_handlers_commands_manage_a_group_from_its_start_to_its_removal() -> None:
    def output_of(*words: str, code: int = 0) -> str:
        done = system.run(*words)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def run(*options: str) -> subprocess.Popen[str]:
        command = [Path(sys.executable).with_name("trilogue"), "handlers", "run", "shop:app", *options]
        running.append(subprocess.Popen(command, cwd=system.root, env=system.environment, stdout=subprocess.PIPE, text=True))
        assert running[-1].stdout.readline().startswith("billing handles order-*")
        return running[-1]

    def parked() -> Any:
        return json.loads(system.run("handlers", "status", "--json").stdout)["groups"][0]["parked"]

    running: list[subprocess.Popen[str]] = []
    with LocalSystem(1) as system:
        try:
            (system.root / "shop.py").write_text(SHOP)
            assert "write MODULE:APP" in output_of("handlers", "run", "nowhere:app", code=2)
            for text in ("3", "four", "5"):
                output_of("send", "order-1", text)
            here = run()
            eventually(parked, COMMAND_TIMEOUT_S, "order-1 is parked")
            status = output_of("handlers", "status", code=1)
            assert all(part in status for part in ("order-1 at message 2", "2 messages in 1 session", "int(event.body)"))
            assert "existing apps: billing" in output_of("handlers", "skip", "biling", "order-1", code=2)
            assert output_of("handlers", "skip", "billing", "--all") == "order-1 has skipped the event\n"
            eventually(lambda: "sum=8" in output_of("tail", "sums"), COMMAND_TIMEOUT_S, "order-1 has resumed")
            assert output_of("handlers", "stop", "billing") == "billing: 1 worker stopped\n"
            assert here.wait(COMMAND_TIMEOUT_S) == 0
            removed = json.loads(output_of("handlers", "remove", "billing", "--json"))
            assert removed["sessions"] == 1
            assert "again, with their steps" in removed["warnings"][0]
            assert "again, with their steps" in output_of("handlers", "remove", "billing", code=2)
            interrupted = run("--workers", "1")
            eventually(lambda: output_of("tail", "sums").count("sum=3") == 2, COMMAND_TIMEOUT_S, "the group has started over")
            interrupted.send_signal(signal.SIGINT)
            assert interrupted.wait(COMMAND_TIMEOUT_S) == 130
            assert "worker  none" in output_of("handlers", "status", code=1)
            last = run()
            system.verify()
            system.down()
            assert last.wait(COMMAND_TIMEOUT_S) == 0
        finally:
            for process in running:
                process.kill()
                process.communicate()
