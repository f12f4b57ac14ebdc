"""Without Linux-only APIs the client still works, and commands that need Linux fail with a one-line error."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[2] / "support"


def run_as_on_macos(program, *arguments):
    environment = os.environ | {"PYTHONPATH": f"{SUPPORT / 'as_on_macos'}:{SUPPORT}"}
    return subprocess.run([sys.executable, "-c", program, *arguments], env=environment, capture_output=True, text=True)


@pytest.mark.part("programs")
def test_up_command_reports_in_one_line_that_it_needs_linux(tmp_path):
    done = run_as_on_macos("from trilogue.cli.main import main; main()", "up", "--data", tmp_path)
    [line] = done.stderr.splitlines()
    assert (done.returncode, "needs Linux, and this is macOS" in line) == (1, True)


@pytest.mark.part("programs")
def test_a_client_with_an_outbox_sends_and_reads(tmp_path):
    program = """
import sys
from fake_session_actor import TOKEN, threaded_actor
from trilogue.client import SyncClient
from trilogue.cluster import App
with threaded_actor() as actor, SyncClient("ann", address=actor.server.address, token=TOKEN, outbox=sys.argv[1]) as client:
    print(client.send("room", b"hello").seq, client.history("room")[0].body)
"""
    done = run_as_on_macos(program, tmp_path / "outbox")
    assert done.stdout == "1 b'hello'\n", done.stderr
