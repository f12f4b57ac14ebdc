"""The processes that a program starts reach that program's system, and never another one."""

import json
import os
import subprocess
import sys

import pytest

from trilogue import SyncClient, launch

pytestmark = [pytest.mark.part("gate"), pytest.mark.real_clock]
slow = pytest.mark.part("programs")

METHODS = ["fork", "forkserver", "spawn"]
PROGRAM = """
import contextlib, json, multiprocessing, subprocess, sys, warnings
from concurrent.futures import ProcessPoolExecutor
import trilogue

warnings.simplefilter("ignore", DeprecationWarning)  # About a fork with threads.


def store(name):
    with trilogue.SyncClient(sender="job") as client:
        return client.send(name, b"row").seq


def lose(session):
    trilogue.SyncClient(sender="job").open().post(session, b"another body", key="taken")


def outcome(call):
    try:
        return call()
    except trilogue.TrilogueError as error:
        return type(error).__name__


def system(kind, data):
    if kind.startswith("test"):
        from trilogue.testing import TestSystem

        return TestSystem(real=kind == "test on Ray")
    return trilogue.launch(in_process=kind == "in process", data=data, listen="127.0.0.1:0", allow_tmpfs=True)


def pools(kind, systems):
    with contextlib.ExitStack() as stack:
        pools = {one: stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context(one))) for one in sys.argv[3:]}
        for number in range(systems):  # The same workers serve each system.
            with system(kind, f"data-{number}"), trilogue.SyncClient() as client:
                seen = {name: outcome(pool.submit(store, name).result) for name, pool in pools.items()}
                seen["subprocess"] = subprocess.run([sys.executable, __file__, "store"], capture_output=True).returncode
                print(json.dumps([seen, client.heads(seen)]), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "store":
        store("subprocess")
    elif sys.argv[1] == "lose":
        with ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[2])) as pool:
            pool.submit(lose, "orders").result()
        assert "trilogue.client" not in sys.modules
    else:
        pools(sys.argv[1], int(sys.argv[2]))
"""


@pytest.fixture
def other(tmp_path, monkeypatch):
    """A client of an unrelated system, which is the user's default one. `variables` name it too."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "unused"))  # The programs are not to count as this process's own.
    with launch(in_process=True, data=tmp_path / "other", listen="127.0.0.1:0", allow_tmpfs=True) as cluster:
        (default := tmp_path / "state" / "trilogue").mkdir(parents=True)
        (default / "run.json").write_bytes((cluster.data / "run.json").read_bytes())
        (tmp_path / "program.py").write_text(PROGRAM)
        with SyncClient("ann") as client:
            client.variables = {"TRILOGUE_ADDRESS": cluster.address, "TRILOGUE_TOKEN_FILE": str(cluster.data / "token")}
            yield client


def run(folder, *words, **variables):
    environment = {**os.environ, "XDG_STATE_HOME": str(folder / "state"), **variables}
    command = [sys.executable, "program.py", *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=240)


def seen_by(ended):
    assert ended.returncode == 0, ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines() if line.startswith("[{")]


STORED = [{**dict.fromkeys(METHODS, 1), "subprocess": 0}, dict.fromkeys([*METHODS, "subprocess"], 1)]


@pytest.mark.parametrize(("kind", "systems"), [("in process", 2), pytest.param("on Ray", 1, marks=slow)])
def test_pools_and_subprocesses_reach_the_system_that_their_program_has_launched(kind, systems, other, tmp_path):
    assert seen_by(run(tmp_path, kind, str(systems), *METHODS)) == [STORED] * systems
    assert other.sessions() == []
    assert [*(tmp_path / "state" / "trilogue" / "programs").iterdir()] == []


def test_the_descendants_of_a_test_refuse_any_other_system(other, tmp_path):
    [(outcomes, heads)] = seen_by(run(tmp_path, "test", "1", *METHODS, **other.variables))
    assert outcomes == {**dict.fromkeys(METHODS, "UsageError"), "subprocess": 1}
    assert not any(heads.values())
    assert other.sessions() == []


@slow
def test_the_descendants_of_a_test_reach_its_real_system(other, tmp_path):
    assert seen_by(run(tmp_path, "test on Ray", "1", *METHODS, **other.variables)) == [STORED]
    assert other.sessions() == []


def test_a_command_that_a_test_runs_refuses_any_other_system(other):
    from trilogue.testing import TestSystem

    with TestSystem():
        command = [sys.executable, "-m", "trilogue.cli", "send", "orders", "text"]
        ended = subprocess.run(command, env=os.environ | other.variables, capture_output=True, text=True, timeout=60)
    assert ended.returncode != 0
    assert "TestSystem" in ended.stderr
    assert other.sessions() == []


@pytest.mark.parametrize("method", ["forkserver", pytest.param("fork", marks=slow), pytest.param("spawn", marks=slow)])
def test_a_program_that_only_imports_trilogue_fails_if_its_pool_loses_posts(method, other, tmp_path):
    other.send("orders", b"a body", key="taken")
    ended = run(tmp_path, "lose", method)
    assert (ended.returncode, ended.stderr.splitlines()[-1]) == (
        1,
        "trilogue: a worker of this program's process pool has lost posts: see its error above",
    )
