"""The worker of `trilogue dev`: a child process, which runs this module, the parent's handle for it, and the watch of its
files.

Through a socket, the child sends one line of JSON for each file that it imports, and then `READY`. A byte from the parent lets
the running calls finish. If the socket closes, the parent and its system are gone, so the child exits at once.

`SourceWatch` compares watchdog's snapshots instead of asking the kernel for events. Those are limited in number, and are
missing for moved folders, for the targets of symbolic links, and on network and container mounts.
"""

import contextlib
import json
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

from watchdog.utils.dirsnapshot import DirectorySnapshot, EmptyDirectorySnapshot

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cli.operations.handler_groups import load_group
from trilogue.cli.operations.user_code import importing_from_source, print_handler_logs, print_traceback
from trilogue.client.connection import discovery
from trilogue.cluster.app import Workers, start_workers
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import write_lines

ENTRIES_MAX: Final = 100_000
"""A snapshot ends after this many directory entries. Imported files are watched anyway."""
REST_FACTOR: Final = 20
"""After the snapshots, the next ones wait this many times as long as they took."""
SKIPPED_FOLDERS: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


def stamp_of(path: str) -> str:
    """Return a text that changes whenever the file does, or "" if it is missing. Follows symbolic links."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


class SourceWatch:
    """Compares each imported file with the version that a worker has read, and all others with the last snapshot."""

    def __init__(self, project: str, rest_factor: float = REST_FACTOR) -> None:
        self._rest_factor = rest_factor
        self._project = project
        self._snapshots = {project: self._snapshot(project)}
        self._imported: dict[str, str] = {}
        self._due_s = -math.inf

    def note_import(self, path: str, stamp: str) -> None:
        """Watch a file from the version that a worker has read, and look for new modules beside it."""
        if (folder := os.path.dirname(path)) not in self._snapshots:
            self._snapshots[folder] = self._snapshot(folder)
        self._imported[path] = stamp

    def changes(self) -> set[str]:
        """Return the files that have changed, appeared or disappeared. In a large project, a later call may report them."""
        changed = {path: now for path, stamp in self._imported.items() if (now := stamp_of(path)) != stamp}
        self._imported |= changed
        others = set[str]()
        if (began_s := time.monotonic()) >= self._due_s:
            for folder, before in self._snapshots.items():
                self._snapshots[folder] = self._snapshot(folder)
                found = self._snapshots[folder] - before
                moved = (path for pair in found.files_moved for path in pair)
                others.update(map(os.fsdecode, (*found.files_created, *found.files_deleted, *found.files_modified, *moved)))
            self._due_s = began_s + (1 + self._rest_factor) * (time.monotonic() - began_s)
        return changed.keys() | (others - self._imported.keys())

    def _snapshot(self, root: str) -> DirectorySnapshot:
        visited, room = set[str](), ENTRIES_MAX

        def sources_in(folder: Any) -> Iterator[os.DirEntry[str]]:
            nonlocal room
            if (real := os.path.realpath(folder)) in visited:
                return
            visited.add(real)
            with os.scandir(folder) as found:
                entries = sorted(islice(found, room), key=lambda entry: entry.name)
            room -= len(entries)
            if folder == root or not any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
                yield from filter(_is_source, entries)

        with suppress(OSError):
            return DirectorySnapshot(root, recursive=root == self._project, listdir=sources_in)
        return EmptyDirectorySnapshot()


def _is_source(entry: os.DirEntry[str]) -> bool:
    if entry.name.startswith(".") or entry.name in SKIPPED_FOLDERS:  # Editors hide their lock files.
        return False
    return entry.name.endswith((".py", ".pyx", ".so")) or os.path.isdir(entry)


READY: Final = "ready"
STOP_S_MAX: Final = 2 * DEFAULT_LIMITS.worker_end_ms / 1000
SILENT_STOP_S_MAX: Final = 2.0
EXIT_S_MAX: Final = 5.0
"""How long the user's threads and exit handlers may delay the exit of a worker that has ended."""
LOOK_S: Final = 0.02
OTHER_SYSTEM_VARIABLES: Final = ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "TRILOGUE_TLS_DIR")


class WorkerProcess:
    """A child process that runs the app. `imported` holds the files that it has reported."""

    def __init__(self, target: str, project: Path, data: Path) -> None:
        self.is_ready = False
        self.imported: set[str] = set()
        self._unread = b""
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs:
            command = [sys.executable, "-u", "-m", __name__, str(data), target, str(theirs.fileno())]
            environment = {name: value for name, value in os.environ.items() if name not in OTHER_SYSTEM_VARIABLES}
            folder = project if project.is_dir() else None  # The project's folder may have been replaced, or moved away.
            # The child inherits this mask, so Ctrl-C cannot interrupt its imports with a traceback.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                self._process = subprocess.Popen(command, cwd=folder, env=environment, pass_fds=[theirs.fileno()])
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def new_imports(self) -> dict[str, str]:
        """Read the child's reports. Return {path: stamp} for the files that it has imported since the last call."""
        with contextlib.suppress(OSError):
            while received := self._socket.recv(1 << 16):
                self._unread += received
        *lines, self._unread = self._unread.split(b"\n")
        reports = [*map(json.loads, lines)]
        self.is_ready |= READY in reports
        stamps = dict(report for report in reports if report != READY)
        self.imported.update(stamps)
        return stamps

    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def stop(self, say: Callable[[str], object]) -> None:
        """Let the running calls finish, and wait for the process. Kill it after `STOP_S_MAX`, or on Ctrl-C."""
        try:
            with contextlib.suppress(OSError):
                self._socket.send(b".")
            if not self._exits_within(SILENT_STOP_S_MAX) and self.is_ready:
                with _interruptible():
                    say(f"waiting up to {STOP_S_MAX:.0f} s for running calls; Ctrl-C stops now, and they run again later")
                    self._exits_within(STOP_S_MAX - SILENT_STOP_S_MAX)
        finally:
            self._process.kill()
            self._process.wait()
            self._socket.close()

    def _exits_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not self.has_exited() and time.monotonic() < deadline:
            self.new_imports()  # A full socket would block the child.
            time.sleep(LOOK_S)
        return self.has_exited()


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Accept Ctrl-C during the block. Commands otherwise ignore a second one for a while."""
    before = signal.getsignal(signal.SIGINT)
    if before is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _follow_parent(parent: socket.socket, running: list[Workers]) -> None:
    with contextlib.suppress(OSError):
        while parent.recv(1) and running:  # The import, or the set-up of a resource, may never end.
            threading.Thread(target=running[0].stop, daemon=True).start()
    os._exit(0)


def _work(data: str, target: str, descriptor: str) -> None:
    parent = socket.socket(fileno=int(descriptor))
    running: list[Workers] = []

    def report(what: object) -> None:
        with contextlib.suppress(OSError):
            parent.sendall(json.dumps(what).encode() + b"\n")

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent gets Ctrl-C too, and stops this worker before the system.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    threading.Thread(target=_follow_parent, args=(parent, running), daemon=True).start()
    print_handler_logs()
    sys.path.insert(0, os.getcwd())
    with importing_from_source(lambda path: report([os.path.abspath(path), stamp_of(path)])):
        try:
            system = locate(None, Path(data))
            discovery.add_own(discovery.OwnSystem(system.addresses, system.token, system.token_file, system.tls))
            running.append(start_workers(load_group(target), system, 0, {}))
        except Exception as error:
            if isinstance(error, TrilogueError) and error.__cause__ is None:
                write_lines(*str(error).split("\n"), stderr=True)
            else:
                print_traceback(error)
            sys.exit(1)
        report(READY)
        running[0].wait()


if __name__ == "__main__":
    try:
        _work(*sys.argv[1:])
    finally:
        _limit = threading.Timer(EXIT_S_MAX, os._exit, [1])
        _limit.daemon = True
        _limit.start()
