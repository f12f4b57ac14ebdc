"""A client of release 0.2.0 cannot follow a division. It gets a clear error, and its outbox loses nothing."""

from __future__ import annotations

import subprocess
import sys

import pytest

import next_version
import releases
from local_system.system import LocalSystem
from trilogue.client import SyncClient

OLD_PROGRAM = """
import os, sys
from trilogue.client import SyncClient, TrilogueError

def report(work):
    try:
        print(work(), flush=True)
    except TrilogueError as error:
        print(type(error).__name__, error, flush=True)

client = SyncClient("ann", outbox=sys.argv[1])
client.open()
report(lambda: [client.send(f"s{k}", b"before").seq for k in range(8)])
input()
for k in range(8):
    client.post(f"s{k}", b"after")
report(lambda: client.history("s0"))
report(lambda: SyncClient("bob").open())
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.guarantee("G20")
def test_an_old_client_is_told_to_upgrade_and_its_outbox_is_sent_afterwards(tmp_path):
    released, outbox = releases.install(releases.V0_2, tmp_path / "released"), tmp_path / "outbox.db"
    with LocalSystem(1) as system:
        command = [sys.executable, "-c", OLD_PROGRAM, str(outbox)]
        environment = {**next_version.environment(released), "XDG_STATE_HOME": system.environment["XDG_STATE_HOME"]}
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
            assert old.stdout.readline() == f"{[1] * 8}\n"
            system.up("--partitions", "2")
            running, fresh, *_ = old.communicate("\n")[0].splitlines()
        assert "upgrade" in running
        assert "upgrade" in fresh
        with SyncClient("ann", outbox=outbox, address=",".join(system.run_file()["addresses"]), token=system.token) as client:
            client.flush()
            assert [[one.body for one in client.history(f"s{k}")] for k in range(8)] == [[b"before", b"after"]] * 8
