"""A Ray cluster of several machines, each with an address, a disk and processes of its own, and the system on it.

`machines.sh` makes them, on this one machine, which takes root.
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S, directory_on_disk
from local_system.waiting import eventually

SCRIPT = Path(__file__).parents[1] / "machines.sh"
RAY_PORT = 6379
RAY_TRIES = 5
LOOK_S = 5.0
REDIS_PORT = 6390
JOBS_PORT = 8265
OBJECT_STORE_BYTES = 78_643_200


def need_root() -> None:
    """Skip the test with a loud word where machines cannot be made; in CI it fails."""
    if os.geteuid() == 0:
        return
    word = "NOT TESTED: several machines need root here"
    if os.environ.get("CI"):
        pytest.fail(word, pytrace=False)
    pytest.skip(word)


class Machines:
    """Machines 1 to `count`, switched on, and off when the block is left. Machine 1 has Ray's head; with `redis`, a server on
    which that keeps what it knows; with `jobs`, what takes Ray jobs."""

    def __init__(self, count: int, redis: Path | None = None, *, jobs: bool = False) -> None:
        need_root()
        self.count, self._redis, self._jobs = count, redis, jobs
        self.root = directory_on_disk("m-")
        self.data = self.root / "disk" / "data"  # the same path on each machine, and another disk
        self.addresses = {k: f"10.99.0.{k}" for k in range(1, count + 1)}
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.upper().endswith("_PROXY")},
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",  # `integration` sets it to 0 as soon as it is collected
            "MACHINES": str(self.root),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_worker_niceness": "0",
            "XDG_STATE_HOME": str(self.root / "disk" / "state"),
            "PYTHONPATH": f"{self.root}/disk/code:{SCRIPT.parent}",
        }

    def __enter__(self) -> Machines:
        self._script("up", str(self.count))
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._script("down")

    # ------------------------------------------------------------------ power

    def off(self, machine: int) -> None:
        """Power off."""
        self._script("off", str(machine))

    def on(self, machine: int, address: str = "", *, is_new: bool = False) -> None:
        """Power on, perhaps under another address; with the same disk, unless it `is_new`."""
        if is_new:
            shutil.rmtree(self.root / "disks" / str(machine))
        self.addresses[machine] = address or self.addresses[machine]
        self._script("on", str(machine), self.addresses[machine])

    def code(self, machine: int) -> Path:
        """Where a version of trilogue may be installed that its processes run from then on (``next_version``)."""
        return self.root / "disks" / str(machine) / "code"

    def let_know(self, machine: int, source: int = 1) -> None:
        """Let a machine that is not in the Ray cluster know where the system is."""
        there, here = (self.root / "disks" / str(one) / "data" for one in (source, machine))
        here.mkdir(exist_ok=True)
        for name in ("run.json", "token"):
            shutil.copy(there / name, here)

    def cut(self, machine: int) -> None:
        """Pull its cable."""
        self._script("cut", str(machine))

    def heal(self, machine: int) -> None:
        """Put it back."""
        self._script("heal", str(machine))

    def _script(self, *words: str) -> None:
        done = subprocess.run([SCRIPT, *words], env=self.environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
        assert done.returncode == 0, f"machines.sh {' '.join(words)}: {done.stdout}{done.stderr}"

    # ------------------------------------------------------------------ what runs on them

    @property
    def ray_address(self) -> str:
        """Where Ray's head is."""
        return f"{self.addresses[1]}:{RAY_PORT}"

    def start_ray(self, machine: int, *options: str) -> None:
        """Its Ray node: the head on machine 1. `options` are more ones of `ray start`."""
        where = ["--head", f"--port={RAY_PORT}"] if machine == 1 else [f"--address={self.ray_address}"]
        if machine == 1:
            where += [f"--include-dashboard={self._jobs}", "--dashboard-host=0.0.0.0", f"--temp-dir={self.root}/disk/ray"]
        start = [
            "-m", "ray.scripts.scripts", "start", *where, f"--node-ip-address={self.addresses[machine]}", "--num-cpus=1",
            f"--object-store-memory={OBJECT_STORE_BYTES}", "--disable-usage-stats", "--include-log-monitor=false", *options,
        ]  # fmt: skip
        for _ in range(RAY_TRIES):
            if machine == 1 and self._redis is not None:
                self.start_redis()
            done = self.run(machine, *start)
            if done.returncode == 0:
                return
            self.run(machine, "-m", "ray.scripts.scripts", "stop", "--force")  # it gives itself 30 s, whatever the machine does
        raise AssertionError(f"ray start on machine {machine}: {done.stdout}{done.stderr}")

    def has_ray(self, machine: int) -> bool:
        """Whether its Ray node runs."""
        command = [SCRIPT, "run", str(machine), "pgrep", "-x", "raylet"]
        return subprocess.run(command, env=self.environment, stdout=subprocess.DEVNULL).returncode == 0

    def submit(self, program: str) -> str:
        """What a Python program prints that is run as a Ray job."""
        where = f"http://{self.addresses[1]}:{JOBS_PORT}"
        done = self.run(
            1, "-m", "ray.scripts.scripts", "job", "submit", "--address", where, "--", sys.executable, "-c", program
        )
        assert done.returncode == 0, f"{done.stdout}{done.stderr}"
        return done.stdout

    def start_redis(self) -> None:
        """The server of Ray's head, with what it had."""
        assert self._redis is not None
        directory = self.root / "disks" / "1" / "redis"
        directory.mkdir(exist_ok=True)
        command = f"cd redis && {self._redis} --port {REDIS_PORT} --appendonly yes --bind 127.0.0.1 --daemonize yes"
        subprocess.run([SCRIPT, "run", "1", "sh", "-c", command], env=self.environment, check=True, stdout=subprocess.DEVNULL)

    def kill_gcs(self) -> str:
        """`kill -9` of the process that knows Ray's cluster; the command that starts it again."""
        script = "p=$(pgrep -x gcs_server) && tr '\\0' '\\n' </proc/$p/cmdline && kill -9 $p"
        done = subprocess.run([SCRIPT, "run", "1", "sh", "-c", script], env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return shlex.join(done.stdout.splitlines())

    def start_gcs(self, command: str) -> None:
        """Start it again, as whoever keeps Ray's head alive does."""
        script = f"setsid {command} >gcs.log 2>&1 </dev/null &"
        subprocess.run([SCRIPT, "run", "1", "sh", "-c", script], env=self.environment, check=True)

    def run(self, machine: int, *arguments: str, timeout_s: float = UP_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Python on a machine with these arguments, whatever its exit code is."""
        command = [SCRIPT, "run", str(machine), "env", *self._environment_of(machine), sys.executable, *arguments]
        return subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )

    def _environment_of(self, machine: int) -> list[str]:
        return [f"RAY_REDIS_ADDRESS=127.0.0.1:{REDIS_PORT}"] if machine == 1 and self._redis is not None else []

    def trilogue(self, machine: int, *arguments: str) -> str:
        """What a command prints that succeeds."""
        done = self.run(machine, "-m", "trilogue.cluster", *arguments, "--data", str(self.data))
        assert done.returncode == 0, f"trilogue {' '.join(arguments)} on machine {machine}: {done.stdout}{done.stderr}"
        return done.stdout

    def up(self, machine: int, *options: str) -> None:
        """`trilogue up` from a machine."""
        self.trilogue(machine, "up", "--ray-address", self.ray_address, "--timeout", str(UP_TIMEOUT_S), *options)

    def status(self, machine: int) -> dict[str, Any]:
        """What `trilogue status` says on a machine; empty while nothing answers."""
        time.sleep(LOOK_S)  # tests ask again and again, and each time a program starts: that would take a whole core
        done = self.run(machine, "-m", "trilogue.cluster", "status", "--json", "--data", str(self.data))
        return dict(json.loads(done.stdout)) if done.stdout.startswith("{") else {}


class Sender:
    """A program on a machine that sends without an end, and in the end reads everything again (``steady``)."""

    def __init__(self, machines: Machines, machine: int) -> None:
        command = [SCRIPT, "run", str(machine), sys.executable, "-m", "local_system.steady", str(machines.data)]
        self._log = machines.root / "steady.log"
        self._process = subprocess.Popen(
            command, env=machines.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=self._log.open("ab"), text=True,
        )  # fmt: skip
        self.until_acked()

    def ask(self, word: str) -> dict[str, Any]:
        """Its answer to a word."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{word}\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        assert line, f"the sender has ended: {self._log.read_text()[-2000:]}"
        return dict(json.loads(line))

    def until_acked(self) -> float:
        """Wait until each session has an ack of a message that is sent from now on; the longest wait for one since the last
        call, in seconds."""
        return max(self.waits()[0].values())

    def waits(self) -> tuple[dict[str, float], float]:
        """The same for each session, and by how much this program itself was late: so busy was its machine."""
        sent = self.ask("sent")["sent"]
        eventually(lambda: self.ask("acked")["acked"] > sent, COMMAND_TIMEOUT_S, "messages are acked again")
        longest = self.ask("longest")
        return dict(longest["longest_s"]), float(longest["late_s"])

    def judge(self) -> dict[str, Any]:
        """End it: {"messages": how many it sent, "wrong": what is wrong with them}."""
        judged = self.ask("judge")
        self._process.wait(COMMAND_TIMEOUT_S)
        return judged
