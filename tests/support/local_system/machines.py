"""Run the system on a Ray cluster of simulated machines, each with its own address, disk and processes.

`machines.sh` creates the machines on this host, which requires root.
"""

import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S, directory_on_disk
from local_system.waiting import eventually
from ray_home import quiet_home

SCRIPT = Path(__file__).parents[1] / "machines.sh"
RAY_PORT = 6379
RAY_TRIES = 5
COPIES = 3
POLL_S = 2.0
REDIS_PORT = 6390
JOBS_PORT = 8265
OBJECT_STORE_BYTES = 78_643_200


def need_namespaces() -> None:
    """Skip the test if this system cannot create machines."""
    can_try = os.geteuid() == 0 and all(map(shutil.which, ("ip", "unshare", "nsenter", "pgrep")))
    probe = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "ip", "link", "add", "type", "veth"]
    if not can_try or subprocess.run(probe, capture_output=True).returncode != 0:
        pytest.skip("NOT TESTED: several machines. They require root, iproute2, and permission to create namespaces")


class Machines:
    """Machines 1 to `count`, powered on inside the `with` block.

    Machine 1 runs the Ray head. With `redis`, the head persists its state in a Redis server. With `jobs`, it accepts Ray jobs.
    """

    def __init__(self, count: int, redis: Path | None = None, *, jobs: bool = False) -> None:
        need_namespaces()
        self.count, self._redis, self._jobs = count, redis, jobs
        self._next_poll_s = 0.0
        self.root = directory_on_disk("m-")
        self.data = self.root / "disk" / "data"  # The same path on each machine, backed by a different disk.
        self.addresses = {k: f"10.99.0.{k}" for k in range(1, count + 1)}
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.upper().endswith("_PROXY")},
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",  # Collecting the integration tests sets this to 0.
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
        """Power on, optionally with a new address. The machine keeps its disk unless `is_new` is true."""
        if is_new:
            shutil.rmtree(self.root / "disks" / str(machine))
        self.addresses[machine] = address or self.addresses[machine]
        self._script("on", str(machine), self.addresses[machine])

    def code(self, machine: int) -> Path:
        """Return the directory in which to install another trilogue version for the machine's new processes
        (``next_version``)."""
        return self.root / "disks" / str(machine) / "code"

    def copy_addresses(self, machine: int, source: int = 1) -> None:
        """Give a machine outside the Ray cluster the system's addresses, copied from `source`."""
        there, here = (self.root / "disks" / str(one) / "data" for one in (source, machine))
        here.mkdir(exist_ok=True)
        for name in ("run.json", "token"):
            shutil.copy(there / name, here)

    def cut(self, machine: int) -> None:
        """Disconnect the machine from the network."""
        self._script("cut", str(machine))

    def heal(self, machine: int) -> None:
        """Reconnect the machine to the network."""
        self._script("heal", str(machine))

    def slow(self, machine: int, delay_ms: float, loss_percent: float) -> None:
        """Delay and lose the packets to and from the machine."""
        if not all(map(shutil.which, ("vde_switch", "wirefilter"))):
            pytest.skip("NOT TESTED: a slow network. It requires vde-switch and vde-wirefilter")
        self._script("slow", str(machine), str(delay_ms), str(loss_percent))

    def _script(self, *words: str) -> None:
        done = subprocess.run([SCRIPT, *words], env=self.environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
        assert done.returncode == 0, f"machines.sh {' '.join(words)}: {done.stdout}{done.stderr}"

    # ------------------------------------------------------------------ processes

    @property
    def ray_address(self) -> str:
        """The address of the Ray head."""
        return f"{self.addresses[1]}:{RAY_PORT}"

    def start_ray(self, machine: int, *options: str) -> None:
        """Start the machine's Ray node (the head on machine 1). `options` are extra arguments for `ray start`."""
        where = ["--head", f"--port={RAY_PORT}"] if machine == 1 else [f"--address={self.ray_address}"]
        if machine == 1:
            where += [f"--include-dashboard={self._jobs}", "--dashboard-host=0.0.0.0", f"--temp-dir={self.root}/disk/ray"]
            quiet_home(self.root / "disks" / "1" / "home")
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
            self.run(machine, "-m", "ray.scripts.scripts", "stop", "--force")  # A raylet gives its agents only 15 s to start.
        raise AssertionError(f"ray start on machine {machine}: {done.stdout}{done.stderr}")

    def start_node(self, machine: int, head: str = "", **variables: str) -> None:
        """Start `trilogue node` in the background, as its service would. Its token is in the home.

        `head` is the HOST:PORT of a second Ray, whose node has its own log. Ray has no other `variables`.
        """
        home = self.root / "disks" / str(machine) / "home"
        (home / ".ray").mkdir(exist_ok=True)
        (home / ".ray" / "auth_token").write_text(self.environment["RAY_AUTH_TOKEN"])
        quiet_home(home)
        small = ["--num-cpus=1", f"--object-store-memory={OBJECT_STORE_BYTES}", "--include-log-monitor=false"]
        if self.addresses[machine] == (head or self.ray_address).partition(":")[0]:
            small += ["--no-monitor", f"--temp-dir={self.root}/disk/ray"]
        node = [sys.executable, "-m", "trilogue.cluster", "node", "--head", head or self.addresses[1], "--data", str(self.data)]
        script = f"setsid {shlex.join([*node, '--', *small])} >>{self.root}/node-{machine}{head}.log 2>&1 </dev/null &"
        environment = {name: value for name, value in self.environment.items() if not name.startswith("RAY_")}
        subprocess.run([SCRIPT, "run", str(machine), "sh", "-c", script], env=environment | variables, check=True)

    def stop_node(self, machine: int) -> None:
        """Send SIGTERM to the first Ray's `trilogue node`, and wait until it has exited."""
        command = [SCRIPT, "run", str(machine), "pkill", "-f", f"[t]rilogue.cluster node --head {self.addresses[1]} "]
        subprocess.run(command, env=self.environment, check=True)
        command[3] = "pgrep"
        eventually(
            lambda: subprocess.run(command, env=self.environment, capture_output=True).returncode, UP_TIMEOUT_S, "it exits"
        )

    def node_log(self, machine: int, head: str = "") -> str:
        """Return the output of all runs of `trilogue node` on the machine."""
        path = self.root / f"node-{machine}{head}.log"
        return path.read_text() if path.exists() else ""

    def has_joined(self, machine: int, head: str = "") -> bool:
        """Return whether `trilogue node` has ever started Ray on the machine."""
        return "Ray runtime started" in self.node_log(machine, head)

    def pids(self, machine: int, name: str) -> list[int]:
        """Return the machine's live processes whose name matches this regular expression."""
        command = [SCRIPT, "run", str(machine), "pgrep", "--runstates", "R,S,D,T", "-x", name]
        return [*map(int, subprocess.run(command, env=self.environment, capture_output=True).stdout.split())]

    def has_ray(self, machine: int) -> bool:
        """Return whether the machine's Ray node is running."""
        command = [SCRIPT, "run", str(machine), "pgrep", "-x", "raylet"]
        return subprocess.run(command, env=self.environment, stdout=subprocess.DEVNULL).returncode == 0

    def submit(self, program: str) -> str:
        """Run a Python program as a Ray job and return its output."""
        where = f"http://{self.addresses[1]}:{JOBS_PORT}"
        done = self.run(
            1, "-m", "ray.scripts.scripts", "job", "submit", "--address", where, "--", sys.executable, "-c", program
        )
        assert done.returncode == 0, f"{done.stdout}{done.stderr}"
        return done.stdout

    def start_redis(self) -> None:
        """Start the Ray head's Redis server with its existing data."""
        assert self._redis is not None
        directory = self.root / "disks" / "1" / "redis"
        directory.mkdir(exist_ok=True)
        command = f"cd redis && {self._redis} --port {REDIS_PORT} --appendonly yes --bind 127.0.0.1 --daemonize yes"
        subprocess.run([SCRIPT, "run", "1", "sh", "-c", command], env=self.environment, check=True, stdout=subprocess.DEVNULL)

    def kill_gcs(self) -> str:
        """`kill -9` Ray's GCS server, and return the command that restarts it."""
        script = "p=$(pgrep -x gcs_server) && tr '\\0' '\\n' </proc/$p/cmdline && kill -9 $p"
        done = subprocess.run([SCRIPT, "run", "1", "sh", "-c", script], env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return shlex.join(done.stdout.splitlines())

    def start_gcs(self, command: str) -> None:
        """Restart the GCS server, as a process manager would."""
        script = f"setsid {command} >gcs.log 2>&1 </dev/null &"
        subprocess.run([SCRIPT, "run", "1", "sh", "-c", script], env=self.environment, check=True)

    def run(self, machine: int, *arguments: str, timeout_s: float = UP_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run Python on a machine with these arguments, without checking the exit code."""
        command = [SCRIPT, "run", str(machine), "env", *self._environment_of(machine), sys.executable, *arguments]
        return subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )

    def _environment_of(self, machine: int) -> list[str]:
        return [f"RAY_REDIS_ADDRESS=127.0.0.1:{REDIS_PORT}"] if machine == 1 and self._redis is not None else []

    def trilogue(self, machine: int, *arguments: str) -> str:
        """Run a `trilogue` command that must succeed, and return its output."""
        done = self.run(machine, "-m", "trilogue.cluster", *arguments, "--data", str(self.data))
        assert done.returncode == 0, f"trilogue {' '.join(arguments)} on machine {machine}: {done.stdout}{done.stderr}"
        return done.stdout

    def up(self, machine: int, *options: str) -> None:
        """Run `trilogue up` on a machine."""
        self.trilogue(machine, "up", "--ray-address", self.ray_address, "--timeout", str(UP_TIMEOUT_S), *options)

    def status(self, machine: int) -> dict[str, Any]:
        """Return the output of `trilogue status` on a machine, or an empty dict if the system does not respond."""
        # Each poll starts a process, so polling without a pause would use a whole core.
        time.sleep(max(0.0, self._next_poll_s - time.monotonic()))
        done = self.run(machine, "-m", "trilogue.cluster", "status", "--json", "--data", str(self.data))
        self._next_poll_s = time.monotonic() + POLL_S
        return dict(json.loads(done.stdout)) if done.stdout.startswith("{") else {}


def copies_are_apart(machines: Machines, watcher: int = 1) -> bool:
    """Return whether all actors are open and the system can survive the loss of any one machine.

    No machine may have two copies of a partition, two voters, or more SessionActors than there are spares.
    """
    status = machines.status(watcher)
    if not status or status["missing"]:
        return False
    if any(len(one["stores"]) + len(one["spares"]) < len(status["stores"]) for one in status["partitions"]):
        return False  # A restarted store is still replaying its log.
    sessions = Counter(one["address"].rpartition(":")[0] for one in status["actors"].values() if one["role"] == "session")
    if max(sessions.values()) > len(status["spare_sessions"]):
        return False
    at = {store["name"]: store["address"].rpartition(":")[0] for store in status.get("stores", ())}
    groups = [one["stores"] for one in status.get("partitions", ())] + [status.get("register", {}).get("stores", [])]
    return all(len({at.get(name, "") for name in group} - {""}) == COPIES for group in groups)


def until_apart(machines: Machines, watcher: int = 1) -> None:
    """Wait until `copies_are_apart`."""
    eventually(lambda: copies_are_apart(machines, watcher), COMMAND_TIMEOUT_S, lambda: str(machines.status(watcher))[:9000])


class Sender:
    """A program on a machine that sends continuously, and finally reads everything back (see ``steady_sender``).

    The program ``steady_caller`` calls durable actors instead. Its acks are the calls' results.
    """

    def __init__(self, machines: Machines, machine: int, program: str = "steady_sender") -> None:
        command = [SCRIPT, "run", str(machine), sys.executable, "-m", f"local_system.{program}", str(machines.data)]
        self._log = machines.root / f"{program}.log"
        self._process = subprocess.Popen(
            command, env=machines.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=self._log.open("ab"), text=True,
        )  # fmt: skip
        self.until_acked()

    def ask(self, word: str) -> dict[str, Any]:
        """Send a command to the program and return its response."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{word}\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        assert line, f"the sender has exited: {self._log.read_text()[-2000:]}"
        return dict(json.loads(line))

    def until_acked(self) -> float:
        """Wait until each session acks a new message. Return the longest ack latency since the last call, in seconds."""
        return max(self.waits()[0].values())

    def waits(self) -> tuple[dict[str, float], float]:
        """Like `until_acked`, but return the latency per session, and the program's own scheduling delay."""
        sent = self.ask("sent")["sent"]
        eventually(lambda: self.ask("acked")["acked"] > sent, COMMAND_TIMEOUT_S, "messages are acked again")
        longest = self.ask("longest")
        return dict(longest["longest_s"]), float(longest["late_s"])

    def check(self) -> dict[str, Any]:
        """Stop the program and return its report: "wrong" lists the anomalies, and "messages" or "calls" is the number sent."""
        result = self.ask("check")
        self._process.wait(COMMAND_TIMEOUT_S)
        return result
