"""Workers get their messages during an upgrade."""

import pytest

import releases
from evaluating import EVALUATE_LINES, program, until

PROGRAM = f"""
import json, os, sys
from trilogue import App, SyncClient, launch
app, handled = App("shop"), []

@app.on("order/*")
def note(message, ctx):
    handled.append(message.session)

def send(*sessions):
    with SyncClient("alice") as client:
        return [client.send(session, b"").seq for session in sessions]

if True:
{EVALUATE_LINES}
"""


@pytest.mark.parametrize("older", ["worker", "system"])
def test_a_worker_handles_its_sessions_among_others(older, tmp_path, monkeypatch):
    released = releases.install(releases.V0_8, tmp_path / "code")
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "data" / "token"))
    with program(PROGRAM, released if older == "system" else None) as system:
        address = system(f"(system := launch(data={str(tmp_path / 'data')!r}, in_process=True, allow_tmpfs=True)).address")
        monkeypatch.setenv("TRILOGUE_ADDRESS", address)
        with program(PROGRAM, released if older == "worker" else None) as worker:
            worker("(workers := app.start()) and None")
            for count in (1, 2, 3):
                assert worker(f"send('chat/{count}', 'order/{count}')") == [1, 1]
                until(worker, f"len(handled) == {count}")
            assert worker("handled") == ["order/1", "order/2", "order/3"]
            worker("workers.stop()")
        system("system.shutdown()")
