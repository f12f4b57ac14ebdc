"""Processes of the current and the next version (``next_version``) work as one system. They are real processes, without Ray."""

import json
import pickle  # noqa: TID251  # Ray uses pickle
import re
import subprocess
import sys
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import next_version
import releases
from left_data import one_store
from local_system.bare import NEW, TOKEN, BareSystem
from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.protocol.errors import TrilogueError, VersionMismatch
from trilogue.cluster.files import Desired, Places
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather

from .conftest import eventually, read, run, send

pytestmark = pytest.mark.part("gate")

CLIENT = """
import json, sys
from trilogue.client import SyncClient
with SyncClient("carol", address=sys.argv[1], token=sys.argv[2], connect_timeout_s=300) as client:
    client.send("room", sys.argv[3].encode())
    print(json.dumps([message.body.decode() for message in client.history("room", limit=1000)]))
"""

SENDS_BACK = """
import pickle, sys
from dataclasses import replace
store, session, desired = pickle.load(sys.stdin.buffer)
assert [one.phase for one in (store, session, desired, desired.record)] == ["full"] * 4
desired = replace(desired, record=desired.record._replace(phase="new"))
pickle.dump([replace(one, phase="new") for one in (store, session, desired)], sys.stdout.buffer)
"""


@pytest.fixture
def later(tmp_path: Path) -> Path:
    """Install the next version and return its directory."""
    return next_version.install(tmp_path / "next")


def send_with(system: BareSystem, code: Path, body: str) -> list[bytes]:
    """Send `body` from a client of the version in `code`, and return the bodies that it then reads."""
    command = [sys.executable, "-c", CLIENT, ",".join(system.addresses), TOKEN, body]
    done = subprocess.run(command, env=next_version.environment(code), capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return [text.encode() for text in json.loads(done.stdout)]


@pytest.mark.parametrize(
    "first_is_later", [False, pytest.param(True, marks=pytest.mark.long)], ids=["the old one first", "the new one first"]
)
@pytest.mark.guarantee("G1", "G2", "G3")
def test_processes_of_two_versions_work_together_across_takeovers(tmp_path: Path, later: Path, first_is_later: bool) -> None:
    versions = [later, None] if first_is_later else [None, later]
    with BareSystem(tmp_path, stores=3, sessions=2) as system:
        system.start("store-1", "session-0", code=versions[0])
        system.start("store-2", "store-3", "session-1", code=versions[1])
        sent: list[bytes] = []
        for session, code in zip(system.sessions, versions, strict=True):
            system.take(session)
            system.until(session, state="open", copies=3, version=VERSION if code is None else next_version.NEXT)
            send(system, f"{session}, today".encode())
            sent += [f"{session}, today".encode(), f"{session}, later".encode()]
            assert send_with(system, later, f"{session}, later") == sent
            assert read(system) == sent
            system.kill(session)
    assert system.parse_errors() == [], "no process may send a message that its peer cannot parse"


@pytest.mark.parametrize("release", [releases.PREVIOUS, releases.V0_8])
def test_a_client_of_an_unsupported_release_is_told_to_upgrade(tmp_path: Path, release: str) -> None:
    program = (
        "import sys; from trilogue.client import SyncClient; SyncClient('a', address=sys.argv[1], token=sys.argv[2]).open()"
    )
    with one_store(tmp_path) as system:
        command = [sys.executable, "-c", program, ",".join(system.addresses), TOKEN]
        environment = next_version.environment(releases.install(release, tmp_path / "released"))
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)
    assert re.search(r"(VersionMismatch|NotAuthorized): .* is too old .* upgrade it", done.stderr), done.stderr


def test_both_versions_can_load_objects_passed_through_ray(later: Path) -> None:
    """The next version has added a field to these objects."""
    store = StoreConfig("store-1", "/data/store-1", "c", 7, 1, TOKEN, "127.0.0.1:0")
    session = SessionConfig("session-0", 1, "c", 7, ("store-1",), 1, 1, TOKEN, "127.0.0.1:0")
    desired = Desired(NEW._replace(places=Places({}, {})), "/data", TOKEN, "127.0.0.1", ())
    sent, command = pickle.dumps([store, session, desired]), [sys.executable, "-c", SENDS_BACK]
    done = subprocess.run(command, env=next_version.environment(later), input=sent, stdout=subprocess.PIPE, timeout=600)
    kept = desired.record._replace(later={"phase": "new"})  # The unknown field is kept for the later version.
    assert pickle.loads(done.stdout) == [store, session, replace(desired, record=kept)]  # noqa: S301


def test_peers_without_a_common_protocol_version_get_an_error_that_names_the_side_to_upgrade(tmp_path: Path) -> None:
    with BareSystem(tmp_path, stores=1) as system:
        system.start("store-1", code=next_version.install(tmp_path / "next", alone=True))
        eventually(
            lambda: "too old" in problem_of(gather(LocatedSystem(system.addresses, TOKEN, None))),
            "`trilogue status` reports it",
        )
        with pytest.raises(VersionMismatch, match=r"the trilogue on 127\.0\.0\.1 is too old.*upgrade it there"):
            run(system.client("alice").open())


def problem_of(work: Awaitable[Any]) -> str:
    """Return the message of the error that `work` raises."""
    with pytest.raises(TrilogueError) as error:
        run(work)
    return str(error.value)
