"""`launch` in a plain program starts its own Ray, and leaves nothing behind however the program exits."""

import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from local_system.scripts import Scripts
from trilogue.actors.runtime.locks import holder_of

from .conftest import eventually

DEADLINE_S = 900.0

PROGRAM = """
import os
import sys
from trilogue.client import SyncClient
from trilogue.cluster import launch

with launch(partitions=1, copies=2, stores=int(sys.argv[2]), data=sys.argv[1], allow_tmpfs=True) as cluster:
    if os.fork() == 0:
        sys.exit()  # a child that ends does not end the system of its parent
    assert os.wait()[1] == 0
    with SyncClient(sender="program") as client:
        for text in sys.argv[3:]:
            client.send("notes", text.encode())
        print(",".join(message.body.decode() for message in client.history("notes")), flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """Return a service-like environment: no HOME for Ray's token, and none of this process's Ray settings."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "HOME"))}
    return {**kept, "XDG_STATE_HOME": str(tmp_path / "state"), "PYTHONOPTIMIZE": "1"}


def start(data: Path, environment: dict[str, str], stores: int, *texts: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM, str(data), str(stores), *texts],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def processes_of(data: Path) -> list[str]:
    """Return the live processes that hold the stores' locks."""
    return [holder for store in data.glob("store-*") if (holder := holder_of(store)) != "another process"]


@pytest.mark.long
def test_next_launch_has_all_messages_after_the_program_is_killed(tmp_path: Path, environment: dict[str, str]) -> None:
    """The program and its whole Ray die at once. The data is then launched again with an added spare store."""
    data = tmp_path / "data"
    first = start(data, environment, 2, "one", "two")
    assert first.stdout is not None
    assert first.stdout.readline().strip() == "one,two"
    assert len(processes_of(data)) == 2
    os.kill(first.pid, signal.SIGKILL)
    first.communicate(timeout=DEADLINE_S)

    second = start(data, environment, 3, "three")
    output, errors = second.communicate("", timeout=DEADLINE_S)
    assert second.returncode == 0, errors
    assert output.splitlines()[0] == "one,two,three"
    assert (data / "store-3" / "store.json").exists()
    eventually(lambda: not processes_of(data), "all processes of the program are gone")
    assert not (data / "run.json").exists()
    assert (data / "logs" / "ray").is_dir()
    assert "Traceback" not in errors


TASKS = """
import os, sys
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
import ray
from trilogue import SyncClient, launch
from trilogue.client import Unavailable

ray.init(address="local", include_dashboard=False, num_cpus=1, object_store_memory=80_000_000, _node_ip_address="127.0.0.1")

@ray.remote
def note():
    try:
        with SyncClient(sender="task") as client:
            return client.send("notes", b"from a task").seq
    except Unavailable as error:
        return str(error)

with launch(in_process=True, data="data", allow_tmpfs=True), SyncClient(sender="program") as client:
    assert (ray.get(note.remote()), client.history("notes")[0].sender) == (1, "task")
print(ray.get(note.remote()))
"""


def test_a_ray_task_finds_the_system_in_its_programs_process_or_says_why_not(tmp_path: Path) -> None:
    with closing(Scripts(tmp_path)) as scripts:
        assert "only if the program has started Ray" in scripts.start(TASKS).finish()
