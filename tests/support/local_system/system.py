"""An isolated on-disk system, started by running `trilogue up` in a subprocess.

Signals are sent only to processes in this system's own POSIX sessions. Teardown resumes paused processes, and removes all
processes and directories.
"""

import asyncio
import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import TracebackType
from typing import Any

import psutil

from history_checker import StoreContents, read_store
from local_system.waiting import eventually
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.ids import partition_of
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather, healthy

UP_TIMEOUT_S = 900.0
COMMAND_TIMEOUT_S = 600.0
MEMORY_FILESYSTEMS = ("tmpfs", "ramfs")


def directory_on_disk(prefix: str) -> Path:
    """Create a directory on a real disk, where `fdatasync` has an effect. The default temporary directory may be tmpfs."""
    named = os.environ.get("TRILOGUE_FAULT_DIR")
    for base in [named] if named else [tempfile.gettempdir(), "/var/tmp", str(Path.home())]:
        kind = subprocess.run(["stat", "--file-system", "--format=%T", base], capture_output=True, text=True).stdout.strip()
        if os.access(base, os.W_OK) and kind not in MEMORY_FILESYSTEMS:
            return Path(tempfile.mkdtemp(prefix=prefix, dir=base))
    raise AssertionError("no directory on a disk was found: set TRILOGUE_FAULT_DIR")


class LocalSystem:
    """A running system. Its data, state and recorded history are under `root`, which is deleted at teardown."""

    def __init__(self, partitions: int, up_options: tuple[str, ...] = ()) -> None:
        self.partitions = partitions
        self.copies = 3
        self._up_options = up_options
        self.root = directory_on_disk("trilogue-fault-")
        self.data = self.root / "data"
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("TRILOGUE_", "RAY_"))},
            "XDG_STATE_HOME": str(self.root / "state"),
            "XDG_DATA_HOME": str(self.root / "share"),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")])),
        }
        self._stopped: set[int] = set()
        self._sessions: set[int] = set()

    def __enter__(self) -> LocalSystem:
        try:
            self.up()
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.end()

    # ------------------------------------------------------------------ the command line

    def run(self, *arguments: str, timeout_s: float = COMMAND_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a `trilogue` command on this system's data, without checking the exit code."""
        command = [sys.executable, "-m", "trilogue.cluster", *arguments, "--data", str(self.data)]
        return subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )

    def up(self, *options: str) -> None:
        """Run `trilogue up`, always on the same data directory."""
        done = self.try_up(*options)
        assert done.returncode == 0, f"trilogue up: {done.stdout}{done.stderr}"

    def try_up(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Like `up`, without checking the exit code. Any processes that it leaves running are tracked for teardown."""
        usual = "--partitions", str(self.partitions), "--timeout", str(COMMAND_TIMEOUT_S)
        done = self.run("up", *usual, *self._up_options, *options, timeout_s=UP_TIMEOUT_S)
        if self.is_up:
            self._sessions.add(self.run_file()["ray"]["session_id"])
        return done

    def verify(self) -> dict[str, Any]:
        """Run `trilogue verify` and return its report. Fail if it finds a problem."""
        done = self.run("verify", "--json")
        assert done.returncode == 0, f"trilogue verify: {done.stdout}{done.stderr}"
        return dict(json.loads(done.stdout))

    def down(self) -> None:
        """Run `trilogue down`, and assert that it leaves no process, run file or temporary directory."""
        temporary = Path(self.run_file()["ray"]["temp_dir"])
        done = self.run("down")
        assert done.returncode == 0, f"trilogue down: {done.stdout}{done.stderr}"
        left = [process.name() for process in self.processes()]
        assert not left, f"`trilogue down` left {left}"
        assert not self.is_up, "`trilogue down` left the run file"
        assert not temporary.exists(), f"`trilogue down` left {temporary}"

    # ------------------------------------------------------------------ inspection

    def run_file(self) -> dict[str, Any]:
        """The contents of the run file that `up` wrote."""
        return dict(json.loads((self.data / "run.json").read_bytes()))

    @property
    def is_up(self) -> bool:
        """Whether `up` has run since the last `down`."""
        return (self.data / "run.json").exists()

    @property
    def token(self) -> str:
        """The token that clients authenticate with."""
        return (self.data / "token").read_text().strip()

    @property
    def stores(self) -> list[Path]:
        """The stores' directories."""
        return sorted(self.data.glob("store-*"))

    def contents_of(self, store: Path) -> StoreContents:
        """Read the contents of the store in this directory."""
        return read_store(store)

    def status(self) -> dict[str, Any]:
        """Return the actors' current status, or an empty dict if none responds."""
        try:
            return asyncio.run(gather(locate(None, self.data)))
        except TrilogueError:
            return {}

    def pid_of(self, actor: str) -> int:
        """Return the process id that the actor reports."""
        return eventually(lambda: self._pid(actor), COMMAND_TIMEOUT_S, f"{actor} answers")

    def until_replaced(self, actor: str, former_pid: int, deadline_s: float) -> None:
        """Wait until the actor responds from a new process."""
        eventually(lambda: self._pid(actor) not in (0, former_pid), deadline_s, f"{actor} has a new process")

    def _pid(self, actor: str) -> int:
        return int(self.status().get("actors", {}).get(actor, {}).get("pid", 0))

    def is_well(self) -> bool:
        """Return whether every actor responds and every partition is open."""
        status = self.status()
        return bool(status) and healthy(status)

    def lacks(self) -> str:
        """Describe why each partition is not fully replicated. Return an empty string if all are."""
        for partition in range(self.partitions):
            owner = self.owner_of(partition)
            if owner is None:
                return f"partition {partition} is not served"
            if len(owner["members"]) < self.copies:
                return f"partition {partition} is on {owner['members']} only"
            if len(owner["ranges"]) > 1:
                return f"partition {partition} has not been backfilled: its ranges are {owner['ranges']}"
        return ""

    def owner_of(self, partition: int) -> dict[str, Any] | None:
        """Return the status of the partition's current owner, or None if it has none."""
        actors = self.status().get("actors", {}).values()
        serving = [one for one in actors if one.get("partition") == partition and one.get("state") == "open"]
        return max(serving, key=lambda one: int(one["epoch"]), default=None)

    def acceptors(self) -> dict[str, str]:
        """Return the register acceptor id of each responding store, by store name."""
        actors = self.status().get("actors", {})
        registers = {name: one["register"] for name, one in actors.items() if one.get("role") == "store"}
        return {name: one["acceptor"] for name, one in registers.items() if isinstance(one, dict)}

    def committed(self) -> list[int]:
        """Return each partition's last committed frame, as reported by its owner."""
        return [int(one["committed"] or 0) for one in self.status().get("partitions", [])]

    def sessions_of(self, partition: int, count: int) -> list[str]:
        """Return `count` session names that map to this partition."""
        names = (f"room-{k}" for k in range(1_000_000))
        return [*islice((name for name in names if partition_of(name, self.partitions) == partition), count)]

    def processes(self) -> list[psutil.Process]:
        """Return all processes in the POSIX sessions that `up` started for this system."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if os.getsid(process.pid) in self._sessions and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
        return found

    # ------------------------------------------------------------------ faults

    def signal(self, pid: int, number: signal.Signals) -> None:
        """Send a signal to a process of this system."""
        assert os.getsid(pid) in self._sessions, f"process {pid} does not belong to this system"
        os.kill(pid, number)
        (self._stopped.add if number == signal.SIGSTOP else self._stopped.discard)(pid)

    @contextlib.contextmanager
    def steady_owner(self, partition: int) -> Iterator[dict[str, Any]]:
        """Yield the status of the partition's owner, whose process and address then stay valid during the block.

        On a busy machine, a writer can miss its heartbeats at any time. It is then replaced, and its process exits. Only the
        Supervisor orders takeovers, so it is paused during the block.
        """
        supervisor = self.pid_of("supervisor")

        def pause_if_settled() -> dict[str, Any] | None:
            self.signal(supervisor, signal.SIGSTOP)
            sessions = [one for one in self.status().get("actors", {}).values() if one["role"] == "session"]
            claimants = [one for one in sessions if one["partition"] == partition]
            if len(claimants) == 1 and claimants[0]["state"] == "open":
                return claimants[0]
            self.signal(supervisor, signal.SIGCONT)  # A takeover is under way, or needed.
            return None

        try:
            yield eventually(pause_if_settled, COMMAND_TIMEOUT_S, f"one SessionActor claims partition {partition}")
        finally:
            self.signal(supervisor, signal.SIGCONT)

    def kill_everything(self) -> int:
        """`kill -9` all actors and Ray processes, and return how many were killed."""
        count = 0
        while found := self.processes():
            count += len(found)
            for process in found:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(found, COMMAND_TIMEOUT_S)
        return count

    def delete_directory(self, store: str) -> None:
        """Remove a store's directory atomically."""
        gone = self.root / f"deleted-{secrets.token_hex(4)}"
        (self.data / store).rename(gone)
        shutil.rmtree(gone)

    def end(self) -> None:
        """Kill all processes and delete all files, whatever state the system is in."""
        for pid in list(self._stopped):
            with contextlib.suppress(OSError, AssertionError):
                self.signal(pid, signal.SIGCONT)
        self.kill_everything()  # An orderly stop takes seconds. `down` then only removes what lies outside `root`.
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.run("down")
        for store in self.stores:
            if store.is_mount():
                subprocess.run(["umount", str(store)], check=True, timeout=COMMAND_TIMEOUT_S)
        if not os.environ.get("TRILOGUE_FAULT_KEEP"):
            shutil.rmtree(self.root, ignore_errors=True)
