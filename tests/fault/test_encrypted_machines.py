"""A new system and the Ray of `trilogue node` encrypt their traffic. A remote client needs only an address and a token."""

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
from trilogue import App, exposed

app = App("vault")

@app.actor
@dataclass
class Vault:
    content: str = ""

    @exposed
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


# ---------------------------------------------------------------------- Ray's traffic

LAUNCHING = """
import pathlib, sys
import ray
from trilogue import SyncClient, launch
from vault import Vault, app

with launch(data=sys.argv[1], ray_address="auto"), app.start(workers=3), SyncClient() as client:
    assert {client.actor(Vault, str(id)).put("a") for id in range(9)} == {"a-result"}
"""
USING_RAY = """
import pathlib, ray
pathlib.Path("project").mkdir(exist_ok=True)
pathlib.Path("project/file").write_text("secret-file")
ray.init("auto", runtime_env={"working_dir": "project", "env_vars": {"PASSWORD": "secret-variable"}}, log_to_driver=False)
read = ray.remote(lambda large: (open("file").read(), len(large))).options(num_cpus=0, resources={"node:10.99.0.3": 0.01})
assert ray.get(read.remote(ray.put(b"secret-object" * 100_000))) == ("secret-file", 1_300_000)
"""


def secrets_on_the_network(**variables):
    """Start three nodes with these variables of Ray, and use them. Return {secret: whether a packet has it}."""
    with Machines(3) as machines:
        for machine in NODES:
            machines.code(machine).mkdir(exist_ok=True)
            (machines.code(machine) / "vault.py").write_text(APP)
        with captured(machines) as packets:
            for machine in NODES:
                machines.start_node(machine, **variables)
            eventually(lambda: all(map(machines.has_joined, NODES)), UP_TIMEOUT_S, lambda: [*map(machines.node_log, NODES)])
            ray_token = machines.environment.pop("RAY_AUTH_TOKEN")
            del machines.environment["RAY_AUTH_MODE"]
            machines.environment |= variables
            machines.trilogue(2, "up", "--partitions", "1", "--timeout", str(UP_TIMEOUT_S))
            shell = "" if variables else ". ~/.ray/tls-$(hostname)/env && "
            for machine, prefix, program in (3, "", LAUNCHING), (1, shell, USING_RAY):
                command = [SCRIPT, "run", str(machine), "sh", "-c", f'{prefix}"$@"', "sh", sys.executable, "-c", program]
                done = subprocess.run([*command, machines.data], env=machines.environment, capture_output=True, text=True)
                assert done.returncode == 0, done.stderr
            token = (machines.root / "disks/2/data/token").read_text().strip()
            machines.trilogue(3, "down")
    secrets = {"Ray's token": ray_token, "the system's token": token}
    secrets |= {name: f"secret-{name}" for name in ("file", "variable", "object")}
    print(f"{len(packets):,} bytes were captured")
    return {name: secret.encode() in packets for name, secret in secrets.items()}


def test_no_token_crosses_the_network_between_nodes():
    assert [name for name, is_seen in secrets_on_the_network().items() if is_seen] == []


def test_without_rays_tls_the_same_search_finds_the_tokens():
    assert [name for name, is_seen in secrets_on_the_network(RAY_USE_TLS="0").items() if not is_seen] == []


def test_a_node_or_a_command_that_cannot_use_the_heads_tls_is_told_why():
    with Machines(3) as machines:
        machines.start_node(1)
        machines.start_node(3, "10.99.0.3:6379", RAY_USE_TLS="0")
        eventually(lambda: machines.has_joined(1) and machines.has_joined(3, "10.99.0.3:6379"), UP_TIMEOUT_S, "both start")
        refused = machines.run(3, "-m", "trilogue.cluster", "up", "--data", str(machines.data))
        assert (refused.returncode, "does not encrypt its traffic" in refused.stderr) == (1, True), refused.stderr
        machines.start_node(2, "10.99.0.3:6379")
        eventually(lambda: "does not encrypt its traffic" in machines.node_log(2, "10.99.0.3:6379"), UP_TIMEOUT_S, "it waits")
        machines.environment["RAY_AUTH_TOKEN"] = "another"
        machines.start_node(2)
        eventually(lambda: "refuses this machine's token" in machines.node_log(2), UP_TIMEOUT_S, "it gives up")
