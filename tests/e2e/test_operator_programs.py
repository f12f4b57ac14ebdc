"""The programs on the pages about the console and about monitoring."""

import json
import os
import subprocess
import sys

import pytest

from local_system.bare import TOKEN, serving
from local_system.gateway import SECRET, LocalGateway
from local_system.system import COMMAND_TIMEOUT_S
from manual import block_with


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("operator")) as system:
        yield system


def run(program, folder, **variables):
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, cwd=folder, env=os.environ | variables, text=True, timeout=COMMAND_TIMEOUT_S)


def test_the_operators_token_lets_the_console_show_everything(system, tmp_path):
    (tmp_path / "jwt.key").write_text(f"{SECRET}\n")
    token = run(block_with('"sub": "operator"'), tmp_path).strip()

    with LocalGateway(system, has_key=True) as gateway, gateway.http(token) as http:
        viewer = http.get(f"{gateway.url}/console/api/me").json()
    assert viewer == {"name": "operator", "watch": True, "reads_all_sessions": True, "reads_everything": True}


def test_the_tracing_program_prints_the_span_of_its_send(system, tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    access = {"TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": str(tmp_path / "token")}

    span = json.loads(run(block_with("this send is traced"), tmp_path, **access))
    assert (span["name"], span["attributes"]["messaging.destination.name"]) == ("send", "kitchen")
