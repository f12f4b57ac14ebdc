"""A new system encrypts its traffic between machines, and a remote client needs only an address and a token."""

import contextlib
import subprocess
import sys

import pytest

from local_system.machines import SCRIPT, Machines, until_apart
from local_system.system import UP_TIMEOUT_S
from local_system.waiting import eventually

pytestmark = pytest.mark.part("clusters")

APP = """
from dataclasses import dataclass
from trilogue.cluster import App

app = App("vault")

@app.actor
@dataclass
class Vault:
    content: str = ""

    def put(self, text: str) -> str:
        self.content = text + "-state"
        return text + "-result"
"""
CLIENT = """
import pathlib, sys
from trilogue.client import SyncClient
from vault import Vault

with SyncClient("ann", address=sys.argv[1], token=pathlib.Path(sys.argv[2])) as client:
    client.send("room", b"secret-body")
    assert client.history("room", last=1)[0].body == b"secret-body"
    assert client.actor(Vault, "one").put("secret-argument") == "secret-argument-result"
"""
SECRETS = [b"secret-body", b"secret-argument", b"secret-argument-state", b"secret-argument-result", b"secret-command"]
NODES, OUTSIDER = (1, 2, 3), 4


@contextlib.contextmanager
def captured(machines):
    """Yield the packets of all nodes during the block, Ray's included. They are there once the block has ended."""
    packets, files = bytearray(), {machine: machines.root / f"capture-{machine}" for machine in NODES}
    with contextlib.ExitStack() as stack:
        for machine, file in files.items():
            command = [SCRIPT, "run", str(machine), sys.executable, "-m", "local_system.capture", file]
            capture = subprocess.Popen(command, env=machines.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert stack.enter_context(capture).stdout.readline() == b"capturing\n"
        yield packets
    for file in files.values():
        packets += file.read_bytes()


def join(machines, *numbers):
    for machine in numbers:
        machines.start_node(machine)
    eventually(lambda: all(map(machines.has_joined, numbers)), UP_TIMEOUT_S, "the nodes join")


def use(machines, token):
    """Send, read and call from a machine outside Ray, and run commands on two nodes."""
    address = machines.status(1)["actors"]["store-1"]["address"]
    done = machines.run(OUTSIDER, "-c", CLIENT, address, str(token))
    assert done.returncode == 0, done.stderr
    machines.trilogue(2, "send", "room", "secret-command")
    assert "secret-command" in machines.trilogue(3, "tail", "room")


def test_a_system_that_grows_to_three_machines_shows_no_body_unless_tls_is_off():
    with Machines(4) as machines:
        for machine in machines.addresses:
            machines.code(machine).mkdir(exist_ok=True)
            (machines.code(machine) / "vault.py").write_text(APP)
        token = machines.root / "ann.token"
        join(machines, 1)
        with captured(machines) as packets:
            machines.up(1, "--partitions", "1", "--app", "vault:app", "--workers", "1")
            machines.trilogue(1, "send", "room", "secret-body")  # The new machines get this by backfill.
            join(machines, 2, 3)
            until_apart(machines)
            machines.trilogue(1, "tokens", "new", "ann", "--read-prefix=", "--write-prefix=", "--to", str(token))
            use(machines, token)
        assert [secret for secret in SECRETS if secret in packets] == []
        assert {one["tls"] for one in machines.status(1)["actors"].values()} == {"on"}

        machines.trilogue(1, "down")
        machines.up(1, "--tls", "off")
        until_apart(machines)
        with captured(machines) as packets:
            use(machines, token)
        assert [secret for secret in SECRETS if secret in packets] == SECRETS
