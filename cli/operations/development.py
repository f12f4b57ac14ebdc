"""`trilogue dev`: a system in this process, a gateway, and a worker that is replaced whenever its code changes.

The worker is a child process (``development_worker``), so each version of the code is imported afresh. The old worker stops
only after the new one has started, so code that cannot start changes nothing. A start is abandoned only if a file that it has
read changes. Other changes wait for it, so they cannot prevent a reload.
"""

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.runtime.loop_thread import LoopThread
from trilogue.cli.operations import gateway_launcher, handler_groups, project_records
from trilogue.cli.operations.development_worker import SourceWatch, WorkerProcess
from trilogue.client.paths import absolute_data_path
from trilogue.cluster import file_owners, terminal
from trilogue.cluster.on_ray.launcher import launch
from trilogue.cluster.running.locate import LocatedSystem

if TYPE_CHECKING:
    from trilogue.gateway.serving.standalone import GatewayOptions

LOOK_S: Final = 0.1
GATEWAY_END_S: Final = 15.0
SPARE_PORTS: Final = 20
type Say = Callable[[str], object]


def develop(target: str, data: Path | None, gateway: GatewayOptions | None, say: Say, *, is_port_fixed: bool = True) -> None:
    """Run until interrupted. Raises the errors of `launch`, and `UsageError` if the module does not exist."""
    if data is not None:
        file_owners.refuse_root(absolute_data_path(data))
    handler_groups.check_module(target)
    project = Path.cwd()
    with contextlib.ExitStack() as stack:
        with project_records.claiming_data(project, say) if data is None else contextlib.nullcontext(data) as chosen:
            cluster = stack.enter_context(launch(data=chosen, in_process=True))
            is_recorded = stack.enter_context(project_records.recorded(project, cluster.data))
            say(f"trilogue runs in this process (pid {os.getpid()}) at {cluster.address}, with its data in {cluster.data}")
        if os.environ.get("TRILOGUE_ADDRESS") or not is_recorded:
            why = "TRILOGUE_ADDRESS is set" if is_recorded else "the home directory is not writable"
            say(f"{why}, so commands need `--data {terminal.shell_word(cluster.data)}` to reach this system")
        if gateway is not None:
            url = _serve(LocatedSystem.of(cluster.run_file), gateway, 0 if is_port_fixed else SPARE_PORTS, stack, say)
            say(f"HTTP and the chat page are at {url}")
            say(f"the console is at {url}/console/")
            for line in gateway_launcher.sign_in_lines(url, gateway, cluster.token):
                say(line)
        _Reloader(target, project, cluster.data, say).run()


def _serve(system: LocatedSystem, options: GatewayOptions, spare_ports: int, stack: contextlib.ExitStack, say: Say) -> str:
    """Run a gateway on the first free port until `stack` closes, and return its URL. Raises `LaunchError`."""
    errors = []
    for port in range(options.port, options.port + spare_ports + 1):
        try:
            url = stack.enter_context(_serving(system, options._replace(port=port)))
        except LaunchError as error:
            errors.append(error)
        else:
            if errors:
                say(f"another program has port {options.port}, so this system uses port {port}")
            return url
    raise LaunchError(f"{errors[0]} (`--http PORT`, or `--http off` for no gateway)")


@contextlib.contextmanager
def _serving(system: LocatedSystem, options: GatewayOptions) -> Iterator[str]:
    from trilogue.gateway.serving.standalone import serve

    url: Future[str] = Future()
    has_ended = threading.Event()

    async def run() -> None:
        try:
            await serve(system, options, url.set_result)
        finally:
            has_ended.set()

    with contextlib.closing(LoopThread("trilogue-gateway", asyncio.new_event_loop(), lambda: None)) as thread:
        serving: Future[Any] = thread.submit(run())
        wait([url, serving], return_when=FIRST_COMPLETED)
        if not url.done():
            serving.result()
        try:
            yield url.result()
        finally:  # The server must end its requests itself. Closing the loop would cancel them, with a traceback for each.
            serving.cancel()
            has_ended.wait(GATEWAY_END_S)


class _Reloader:
    def __init__(self, target: str, project: Path, data: Path, say: Say) -> None:
        self._target = target
        self._say = say
        self._new_worker = partial(WorkerProcess, target, project, data)
        self._watch = SourceWatch(str(project))
        self._changed: set[str] = set()  # The files whose current version the newest worker has not read.
        self._running: WorkerProcess | None = None
        self._starting: WorkerProcess | None = None

    def run(self) -> None:
        try:
            self._starting = self._new_worker()
            while True:
                time.sleep(LOOK_S)
                self._look_at_workers()
                self._look_at_files()
        finally:
            for worker in filter(None, (self._starting, self._running)):
                worker.stop(self._say)

    def _look_at_files(self) -> None:
        self._changed |= self._watch.changes()
        if self._starting is not None and not self._changed.isdisjoint(self._starting.imported):
            self._starting.stop(self._say)
            self._starting = None
        if self._starting is None and self._changed:
            self._changed.clear()
            self._starting = self._new_worker()

    def _look_at_workers(self) -> None:
        target, running, starting = self._target, self._running, self._starting
        has_failed = starting is not None and starting.has_exited()  # Checked first, so that all its reports are read.
        for worker in filter(None, (running, starting)):
            for path, stamp in worker.new_imports().items():
                self._watch.note_import(path, stamp)
                if worker is starting:
                    self._changed.discard(path)
        if starting is not None and has_failed:
            starting.stop(self._say)
            self._starting = None
            self._say(f"{target} does not start{', so its previous code keeps running' if running else ''}: fix it, and save")
        elif starting is not None and starting.is_ready:
            if running is not None:
                running.stop(self._say)
            self._running, self._starting = starting, None
            first = f"{target} runs, and is reloaded when a file changes; Ctrl-C stops it"
            self._say(f"{target} is reloaded" if running else first)
        elif running is not None and running.has_exited():
            running.stop(self._say)
            self._running = None
            self._say(f"the worker of {target} has exited: save a file to start it again")
