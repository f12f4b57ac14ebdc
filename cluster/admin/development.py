"""`trilogue dev`: a system in this process, a gateway, and a worker that is replaced whenever its code changes. Rules:

1. The worker is a child process, which runs this module. Each version of the code is therefore imported afresh.
2. The old worker stops only after the new one has started. Code that cannot start changes nothing.
3. A worker ends with this process, even if this process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.printable import printable_block
from trilogue.actors.protocol.errors import LaunchError, TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.loop_thread import LoopThread
from trilogue.client.connection import discovery
from trilogue.client.connection.discovery import OwnSystem
from trilogue.cluster.admin.handler_groups import check_module, load_group
from trilogue.cluster.app import Workers, start_workers
from trilogue.cluster.files import writable_user_run_file, write_whole
from trilogue.cluster.locate import LocatedSystem, locate
from trilogue.cluster.on_ray.launcher import launch
from trilogue.cluster.terminal import write_lines

if TYPE_CHECKING:
    from trilogue.cluster.gateway.standalone import GatewayOptions

LOOK_MS: Final = 100
READY: Final = b"!"


def develop(target: str, data: Path | None, gateway: GatewayOptions | None, say: Callable[[str], object]) -> None:
    """Run until interrupted. Raises the errors of `launch`, and `UsageError` if the module does not exist."""
    check_module(target)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(launch(data=data, in_process=True))
        if (users := writable_user_run_file()) is not None:
            stack.enter_context(_as_default(users))
            cluster.run_file.write(users)
        say(f"trilogue runs in this process (pid {os.getpid()}) at {cluster.address}, with its data in {cluster.data}")
        if gateway is not None:
            url = stack.enter_context(_serving(LocatedSystem.of(cluster.run_file), gateway))
            say(f"HTTP and the chat page are at {url}")
            say(f"the console is at {url}/console/")
        _reload_on_changes(target, cluster.data, say)


@contextlib.contextmanager
def _as_default(users: Path) -> Iterator[None]:
    """Put the user's run file back after the block, so that commands find the system of the last `up` again."""
    before = users.read_bytes() if users.exists() else None
    try:
        yield
    finally:
        if before is not None:
            write_whole(users, before, mode=0o600)


@contextlib.contextmanager
def _serving(system: LocatedSystem, options: GatewayOptions) -> Iterator[str]:
    """Run a gateway during the block, and yield its URL. Raises `LaunchError`."""
    from trilogue.cluster.gateway.standalone import serve

    url: Future[str] = Future()
    with contextlib.closing(LoopThread("trilogue-gateway", asyncio.new_event_loop(), lambda: None)) as thread:
        serving: Future[Any] = thread.submit(serve(system, options, url.set_result))
        wait([url, serving], return_when=FIRST_COMPLETED)
        if not url.done():
            try:
                serving.result()
            except LaunchError as error:
                raise LaunchError(f"{error} (`--http PORT`, or `--http off` for no gateway)") from None
        yield url.result()


def _reload_on_changes(target: str, data: Path, say: Callable[[str], object]) -> None:
    import watchfiles

    changes = watchfiles.watch(
        os.getcwd(),
        watch_filter=watchfiles.PythonFilter(),
        rust_timeout=LOOK_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    )
    running: _Worker | None = None
    starting: _Worker | None = None
    try:
        # The first worker starts once the files are being watched, so that no change is missed.
        for turn, changed in enumerate(changes):
            if changed or not turn:
                if starting is not None:
                    starting.stop()
                starting = _Worker(target, data)
            elif starting is not None and starting.is_ready():
                former, running, starting = running, starting, None
                if former is not None:
                    former.stop()
                say(
                    f"{target} is reloaded"
                    if former
                    else f"{target} runs, and is reloaded when a file changes; Ctrl-C stops it"
                )
            elif starting is not None and starting.has_exited():
                starting.stop()
                starting = None
                say(f"{target} does not start{', so its previous code keeps running' if running else ''}: fix it, and save")
            elif running is not None and running.has_exited():
                running.stop()
                running = None
                say(f"the worker of {target} has exited: save a file to start it again")
    finally:
        for worker in filter(None, (starting, running)):
            worker.stop()


class _Worker:
    """A child process that runs the app. It reports through a socket that it is ready, and stops when that socket closes."""

    def __init__(self, target: str, data: Path) -> None:
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs:
            # Cached bytecode would hide an edit that keeps the file's size, within the same second.
            command = [sys.executable, "-B", "-u", "-m", __name__, str(data), target, str(theirs.fileno())]
            # The child inherits this mask, so Ctrl-C cannot interrupt its imports with a traceback.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            return self._socket.recv(1) == READY
        return False

    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def stop(self) -> None:
        """Let the running calls finish, and wait for the process."""
        self._socket.close()
        try:
            self._process.wait()
        except KeyboardInterrupt:
            self._process.kill()
            raise


def _work(data: str, target: str, descriptor: str) -> None:
    parent = socket.socket(fileno=int(descriptor))
    running: list[Workers] = []

    def follow_parent() -> None:
        with contextlib.suppress(OSError):
            parent.recv(1)
        if not running:
            os._exit(0)  # The import, or the set-up of a resource, may never end.
        limit = threading.Timer(2 * DEFAULT_LIMITS.worker_end_ms / 1000, os._exit, [1])  # A call may block the worker.
        limit.daemon = True
        limit.start()
        running[0].stop()

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent gets Ctrl-C too, and stops this worker before the system.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    threading.Thread(target=follow_parent, daemon=True).start()
    logging.getLogger("trilogue.client.handlers").addHandler(logging.StreamHandler())
    system = locate(None, Path(data))
    discovery.own_systems.append(OwnSystem(system.addresses, system.token, system.token_file, system.tls))
    try:
        running.append(start_workers(load_group(target), system, 0, {}))
    except Exception as error:
        is_plain = isinstance(error, TrilogueError) and error.__cause__ is None
        write_lines(*printable_block(str(error) if is_plain else traceback.format_exc().rstrip()).split("\n"), stderr=True)
        sys.exit(1)
    with contextlib.suppress(OSError):
        parent.send(READY)
    running[0].wait()


if __name__ == "__main__":
    _work(*sys.argv[1:])
