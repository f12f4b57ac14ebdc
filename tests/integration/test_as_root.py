"""A command that runs as root leaves nothing in the way of a service's user."""

import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest

from backed_up import in_process
from backed_up.in_process import started
from trilogue.client import DirectoryUnusable
from trilogue.cluster.files import writable_user_run_file

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
trilogue = in_process.trilogue
USER = pwd.getpwnam("nobody").pw_uid


@pytest.fixture(autouse=True)
def _user_is_present():
    """In a container, only a user with a process counts as the owner of a new directory."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=USER, cwd="/"):
        yield


def give_away(folder):
    for path in (Path(folder), *Path(folder).rglob("*")):
        os.chown(path, USER, -1)


def owners(folder):
    return {path: path.stat().st_uid for path in Path(folder).rglob("*")}


def test_root_continues_its_own_files_and_is_refused_among_those_of_another_user(trilogue, monkeypatch, tmp_path):
    Path("home/empty").mkdir(parents=True)
    with started("data") as client:
        client.send("room", b"text")
        for command in ("backup", "export") * 2:
            trilogue(command, "--data", "data", "--to", f"home/{command}")
            os.chown(f"home/{command}", USER, -1)
        trilogue("restore", "home/backup", "--data", "home/data")
        give_away("home")
        before = owners("home")
        for line in (
            *(f"{verb} --data data --to home/{to}" for verb in ("backup", "export") for to in (verb, "empty", "new/deep")),
            *(f"restore home/backup --data {to}" for to in ("home/empty", "home/new", "new")),
            *(f"{verb} --data home/{to}" for verb in ("up", "dev shop:app") for to in ("data", "empty", "new")),
            f"backup --data data --to file://{tmp_path}/home/backup",
            "send room text --data data --outbox home/outbox",
            "certs home/tls",
            "metrics --grafana home/grafana",
        ):
            assert "sudo -u nobody" in trilogue(*line.split(), fails=True), line
        os.chown("data/run.json", USER, -1)
        assert "sudo -u nobody" in trilogue("down", "--data", "data", fails=True)
    with pytest.raises(DirectoryUnusable, match="sudo -u nobody"), started("home/data"):
        pass
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    assert writable_user_run_file() is None
    assert owners("home") == before
    Path("new").mkdir()
    assert "chown" in trilogue("restore", "home/backup", "--data", "new")["warnings"][0]


def test_single_files_go_to_their_user_unless_anyone_could_have_made_them(trilogue):
    trilogue("certs", "home")
    Path("home/token").write_text("a" * 64)
    give_away("home")
    new_token = "tokens", "new", "web", "--watch", "--data", "home", "--to", "home/web"
    trilogue("certs", "home")
    trilogue(*new_token)
    assert set(owners("home").values()) == {USER}
    Path("home").chmod(0o1777)
    trilogue(*new_token)
    assert Path("home/web").stat().st_uid == 0


@pytest.mark.parametrize("has_process", [False, True])
def test_root_in_a_container_may_begin_in_the_volume_of_a_user_who_runs_nothing_there(tmp_path, has_process):
    container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if subprocess.run([*container, "true"], capture_output=True).returncode:
        pytest.skip("needs namespaces")
    give_away(tmp_path)
    program = f"""
import subprocess, sys
from trilogue.cli import main
if {has_process}:
    user = subprocess.Popen(["cat"], stdin=subprocess.PIPE, user={USER}, cwd="/")
sys.exit(main.run(["certs", "tls"]))
"""
    done = subprocess.run([*container, sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode != 0, (tmp_path / "tls").exists()) == (has_process, not has_process), done.stderr
    assert ("sudo -u nobody" if has_process else "root writes to") in done.stderr
