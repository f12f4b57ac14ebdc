"""The order in which the client discovers a system, and the errors when it finds none."""

import asyncio
import json
import os
import subprocess
import sys
import threading
import types
from pathlib import Path
from typing import Any

import pytest

from trilogue.client import Client, NotAuthorized, Unavailable, UsageError
from trilogue.client.connection.discovery import DiscoveredSystem, find, run_file


@pytest.fixture(autouse=True)
def nothing_is_known(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Isolate the test from the environment, the run file and Ray."""
    for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "TRILOGUE_NAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("trilogue.client.connection.discovery._known", {})
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setitem(sys.modules, "ray", None)


def write_run_file(tmp_path: Path, addresses: list[str]) -> None:
    token_file = tmp_path / "run-token"
    token_file.write_text("token of the run file\n")
    run_file().parent.mkdir(parents=True)
    run_file().write_text(json.dumps({"cluster": "c", "addresses": addresses, "token_file": str(token_file)}))


def write_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "env-token").write_text("token of the environment")
    monkeypatch.setenv("TRILOGUE_ADDRESS", "env:1,env:2")
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "env-token"))


def pretend_ray(monkeypatch: pytest.MonkeyPatch, where: Any) -> None:
    class Where:
        async def remote(self) -> Any:
            return where

    def get_actor(name: str, namespace: str) -> Any:
        assert namespace == ("trilogue-shop" if "TRILOGUE_NAME" in os.environ else "trilogue")
        if where is None or name == "supervisor-2":
            raise ValueError("no such actor")
        return types.SimpleNamespace(where=Where())

    monkeypatch.setitem(sys.modules, "ray", types.SimpleNamespace(is_initialized=lambda: True, get_actor=get_actor))


def found(address: str | None = None, token: str | None = None) -> DiscoveredSystem:
    return asyncio.run(find(address, token))


def test_discovery_tries_the_arguments_then_the_environment_then_ray_then_the_run_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    write_run_file(tmp_path, ["run:1"])
    assert found() == DiscoveredSystem(["run:1"], "token of the run file", str(run_file()))
    pretend_ray(monkeypatch, {"addresses": ["ray:1"], "token": "token of the Supervisor"})
    assert found() == DiscoveredSystem(["ray:1"], "token of the Supervisor", "the Supervisor")
    write_environment(monkeypatch, tmp_path)
    assert found() == DiscoveredSystem(["env:1", "env:2"], "token of the environment", "TRILOGUE_ADDRESS")
    assert found("arg:1", "own token") == DiscoveredSystem(["arg:1"], "own token", "address=")
    assert found("arg:1") == DiscoveredSystem(["arg:1"], "token of the environment", "address=")


def test_the_trilogue_name_variable_selects_the_ray_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRILOGUE_NAME", "shop")
    pretend_ray(monkeypatch, {"addresses": ["ray:1"], "token": "t"})
    assert found().source == "the Supervisor"


def test_the_token_in_the_run_file_is_used_only_for_the_addresses_in_that_file(tmp_path: Path) -> None:
    write_run_file(tmp_path, ["run:1", "run:2"])
    assert found("run:2").token == "token of the run file"
    with pytest.raises(NotAuthorized, match=r"token=.*TRILOGUE_TOKEN_FILE"):
        found("elsewhere:1")


def test_finding_no_system_raises_with_advice() -> None:
    with pytest.raises(Unavailable, match=r"trilogue up.*HOST:PORT.*TRILOGUE_ADDRESS"):
        found()


@pytest.mark.parametrize("address", ["localhost", "host:", ":1", "host:port", "host:70000", "host:0", ",", "host:1,other"])
def test_a_malformed_address_is_refused(address: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        found(address, "token")


def test_the_error_for_an_unreadable_token_file_has_its_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", "/nowhere/token")
    with pytest.raises(NotAuthorized, match="/nowhere/token"):
        found("host:1")


@pytest.mark.parametrize("text", ["", "{", "[]", '{"addresses": []}', '{"addresses": [1], "token_file": "x"}'])
def test_a_malformed_run_file_is_ignored(text: str) -> None:
    run_file().parent.mkdir(parents=True)
    run_file().write_text(text)
    with pytest.raises(Unavailable):
        found()


@pytest.mark.parametrize("where", [None, {}, {"addresses": [], "token": "x"}, "nonsense"])
def test_discovery_falls_back_to_the_run_file_without_a_usable_supervisor(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, where: Any
) -> None:
    write_run_file(tmp_path, ["run:1"])
    pretend_ray(monkeypatch, where)
    assert found().addresses == ["run:1"]


def test_discovery_keeps_its_system_when_a_ray_lookup_fails(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    write_run_file(tmp_path, ["another:1"])
    pretend_ray(monkeypatch, {"addresses": ["ray:1"], "token": "t"})
    known = found()

    def get_actor(name: str, namespace: str) -> Any:
        raise ConnectionError("the GCS is gone")

    monkeypatch.setattr(sys.modules["ray"], "get_actor", get_actor)
    assert found() == known


def test_a_known_system_is_found_within_seconds_while_rays_head_hangs(monkeypatch):
    pretend_ray(monkeypatch, {"addresses": ["ray:1"], "token": "t"})
    known, head = found(), threading.Event()
    monkeypatch.setattr(sys.modules["ray"], "get_actor", lambda *_: head.wait())

    async def find_many():
        async with asyncio.timeout(3):
            return await asyncio.gather(*(find(None, None) for _ in range(40)), asyncio.to_thread(lambda: known))

    try:
        assert asyncio.run(find_many()) == [known] * 41
    finally:
        head.set()


def test_open_fails_without_a_known_system_even_with_an_outbox_file(tmp_path: Path) -> None:
    async def enter() -> None:
        await Client("ann", outbox=tmp_path / "a.db").__aenter__()

    with pytest.raises(Unavailable, match="trilogue up"):
        asyncio.run(enter())


@pytest.mark.part("core")
def test_importing_the_client_does_not_import_ray() -> None:
    program = "import sys, trilogue.client; sys.exit('ray' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
