"""An unsupported platform is refused with a one-line error, and Ray's token mode is read from Ray itself."""

import os
import sqlite3
import subprocess
import sys

import pytest

from trilogue.actors.protocol.errors import DirectoryUnusable, LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.store.acceptor import Acceptor
from trilogue.cli.main import run
from trilogue.cluster import launch
from trilogue.cluster.on_ray import head as ray_head


@pytest.fixture(params=["macOS", "freebsd14", "SQLite 3.37"])
def cause(request, monkeypatch):
    if request.param != "SQLite 3.37":
        monkeypatch.setattr(sys, "platform", request.param.replace("macOS", "darwin"))
    else:
        monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 36, 0))
    monkeypatch.setattr(ray_head, "ensure_ray_token", None)  # No Ray starts if the check is missing.
    monkeypatch.setattr(ray_head, "short_temp_dir", None)
    return request.param


def test_starting_a_system_on_an_unsupported_platform_fails_without_creating_files(cause, tmp_path, capsys):
    assert run(["up", "--data", str(tmp_path / "data")]) == 1
    [line] = capsys.readouterr().err.splitlines()
    assert cause in line
    with pytest.raises(LaunchError, match=cause):
        launch(data=tmp_path / "data")
    assert not (tmp_path / "data").exists()


def test_doctor_command_names_the_unsupported_platform(cause, tmp_path, capsys):
    assert run(["doctor", "--json", "--data", str(tmp_path)]) == 1
    assert cause in capsys.readouterr().out


@pytest.mark.parametrize("cause", ["freebsd14", "SQLite 3.37"], indirect=True)
def test_opening_a_store_on_an_unsupported_platform_gives_an_error_that_names_the_platform(cause, tmp_path):
    with pytest.raises(DirectoryUnusable, match=cause):
        Acceptor.open(tmp_path, cluster="c", fresh_acceptor="0" * 32, limits=DEFAULT_LIMITS)


@pytest.mark.part("core")
def test_whether_ray_requires_a_token_is_read_from_ray_and_not_from_the_environment():
    program = """
import os, ray
from trilogue.cluster.ray_support.ray_auth import enable_token, ray_has_token
os.environ["RAY_AUTH_MODE"] = "token"
print(ray_has_token(), enable_token(), ray_has_token())
"""
    output = subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"RAY_AUTH_MODE": "disabled"}, text=True)
    assert output.split() == ["False", "True", "True"]


def test_ray_started_by_trilogue_does_not_kill_actors_under_memory_pressure(tmp_path):
    environment = ray_head.head_environment(tmp_path / "token")
    assert (environment["RAY_memory_monitor_refresh_ms"], environment["RAY_worker_oom_score_adjustment"]) == ("0", "0")
