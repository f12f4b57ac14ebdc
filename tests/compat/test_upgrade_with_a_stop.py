"""The latest release cannot run beside this code, or on what this code has written. It reports that, and nothing is lost."""

import contextlib
import json
import subprocess
import sys

import pytest

import next_version
import releases
from evaluating import EVALUATE_LINES, program, until
from local_system.bare import PATIENCE_S
from ray_home import quiet_home

pytestmark = pytest.mark.part("gate")

PROGRAM = f"""
import json, sys
from trilogue import SyncClient, launch

def error_of(work):
    try:
        work()
    except Exception as error:
        return f"{{type(error).__name__}}: {{error}}"

start = lambda: launch(data="data", in_process=True, allow_tmpfs=True, copies=1, stores=1)
bodies = lambda client: [one.body.decode() for one in client.history("room")]
if True:
{EVALUATE_LINES}
"""
NEW_CLIENT = "(client := SyncClient('ann', outbox='outbox', connect_timeout_s=300))"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.install(releases.LATEST, tmp_path_factory.mktemp("released"))


@pytest.fixture(autouse=True)
def own_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(quiet_home(tmp_path / "home")))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@contextlib.contextmanager
def system_of(code):
    with program(PROGRAM, code) as system:
        yield system("(system := start()).address")
        system("system.shutdown()")


def command(code, *words):
    arguments, environment = [sys.executable, "-m", "trilogue.cluster", *words], next_version.environment(code)
    return subprocess.run(arguments, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("older", ["client", "server"])
def test_an_outbox_waits_until_both_sides_are_upgraded(older, released, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        with system_of(released) as address:
            monkeypatch.setenv("TRILOGUE_ADDRESS", address)
            monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "data" / "token"))
            old = stack.enter_context(program(PROGRAM, released))
            assert old(f"{NEW_CLIENT}.open().send('room', b'before').seq") == 1
        assert old("client.post('room', b'waiting') and client.saved()") is None
        with system_of(None if older == "client" else released):
            if older == "client":
                until(old, "'too old' in client.state.trouble")
                assert old("client.waiting") == 1
                error = old("error_of(SyncClient().open)")
                stack.close()
            else:
                stack.close()
                with program(PROGRAM, None) as new:
                    error = new(f"error_of(lambda: {NEW_CLIENT}.open())")
    assert error.startswith("VersionMismatch: "), error
    assert f"(it speaks version 16, and 17 is needed): upgrade it there (the {older} is the older side)" in error
    with system_of(None), program(PROGRAM, None) as new:
        assert new(f"{NEW_CLIENT}.open().flush(), bodies(client)") == [None, ["before", "waiting"]]


def test_the_release_refuses_a_directory_a_backup_and_an_export_that_this_code_has_continued(released, tmp_path):
    for code in released, None:
        with system_of(code):
            for words in ("send", "room", "hello"), ("backup", "--to", "backup"), ("export", "--to", "export"):
                done = command(code, *words, "--data", "data")
                assert done.returncode == 0, done.stderr
    with contextlib.chdir(tmp_path / "home"), system_of(released):
        for folder, words in (
            ("data", ("up", "--data", "../data")),
            ("data", ("verify", "--data", "../data")),
            ("backup", ("restore", "../backup", "--data", "restored")),
            ("export", ("import", "../export", "--data", "data")),
        ):
            before = files_in(tmp_path / folder)
            done = command(released, *words)
            [line] = done.stderr.splitlines()
            assert (done.returncode, "format" in line, "upgrade" in line) == (1, True, True), line
            assert files_in(tmp_path / folder) == before

    assert command(None, "restore", "backup", "--data", "restored").returncode == 0
    assert json.loads((tmp_path / "restored" / "cluster.json").read_text())["format"] > 8
