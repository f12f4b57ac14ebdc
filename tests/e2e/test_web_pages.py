"""The programs of the pages on authentication and on the gateway do what those pages say."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from local_system.bare import serving
from local_system.gateway import SECRET, LocalGateway
from local_system.system import COMMAND_TIMEOUT_S
from manual import block_with
from node_tests import NODE
from redis_server import missing

pytestmark = pytest.mark.part("web")

OFFICIAL_CLIENT = Path(sys.prefix, "durable_streams")


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("pages")) as system:
        yield system


def test_the_issued_token_writes_only_to_its_rooms_and_through_the_check(system, tmp_path, monkeypatch):
    (tmp_path / "jwt.key").write_text(SECRET + "\n")
    (tmp_path / "rules.py").write_text(block_with("def check(draft: Draft)"))
    monkeypatch.chdir(tmp_path)
    issuer = [sys.executable, "-c", block_with("print(jwt.encode(", "kitchen")]
    token = subprocess.check_output(issuer, text=True, timeout=COMMAND_TIMEOUT_S).strip()
    with LocalGateway(system, "--before-write", "rules:check", has_key=True) as gateway, gateway.http(token) as alice:
        alice.headers["content-type"] = "application/json"
        assert [alice.put(f"stream/{name}").status_code for name in ("kitchen/tea", "kitchens")] == [201, 403]
        assert [alice.post("stream/kitchen/tea", json=text).status_code for text in ("darn it", "a" * 4000)] == [204, 422]
        assert alice.get("stream/kitchen/tea?offset=-1").json() == ["**** it"]


def test_the_official_client_reads_what_it_has_written(system):
    if not (OFFICIAL_CLIENT / "node_modules/@durable-streams/client").exists():
        missing("conformance-suite")
    with LocalGateway(system) as gateway:
        program = block_with("new IdempotentProducer(", language="js").replace("http://127.0.0.1:4437", gateway.url)
        command, environment = [NODE, "--input-type=module", "-e", program], os.environ | {"TOKEN": gateway.token()}
        with subprocess.Popen(command, cwd=OFFICIAL_CLIENT, env=environment, stdout=subprocess.PIPE, text=True) as node:
            try:
                assert node.stdout.readline() == "{ text: 'me, please' }\n"
            finally:
                node.kill()
