"""Runs a function in a subprocess, so that it has an interpreter to itself.

Loads, readers and the Redis recipe's sender run this way::

    with BenchSubprocess(send_all, target, workload) as worker:
        for update in worker.reports():
            ...
        report = worker.result

Objects travel over a private pipe, so no token appears on a command line. The subprocess is stopped when the `with` block ends.
It also exits if its parent dies.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import uvloop

from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError
from trilogue.bench import limits


class ProgressUpdate(NamedTuple):
    """A progress report. If the load tracks acks, every message submitted before the time `acked_upto_ns` has been acked."""

    phase: str
    done: int
    total: int
    acked_upto_ns: int


class SubprocessResult(NamedTuple):
    """A subprocess's final message: its function's return value or error."""

    value: Any
    error: TrilogueError | None


class Parent:
    """The subprocess's handle to its parent, for reporting progress and receiving requests."""

    def __init__(self, pipe: Connection) -> None:
        self.phase = ""
        self.done = 0
        self.total = 0
        self.acked_upto_ns = 0
        self._pipe, self._stop_requested = pipe, False

    def enter(self, phase: str, total: int = 0) -> None:
        """Start a phase of `total` steps (0 if unknown). The caller counts completed steps in `done`."""
        self.phase = phase
        self.done = 0
        self.total = total

    def send(self, report: object) -> None:
        """Send an object to the parent immediately. Exits this process if the parent has died."""
        try:
            self._pipe.send(report)
        except BrokenPipeError, ConnectionResetError:
            os._exit(1)

    async def receive(self) -> Any:
        """Wait for the next object that the parent sends. Exits this process if the parent has died."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._pipe.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._pipe.fileno())
            os.set_blocking(self._pipe.fileno(), True)  # uvloop made the pipe non-blocking
        return self._read()

    def _read(self) -> Any:
        try:
            return self._pipe.recv()
        except EOFError, ConnectionResetError:
            os._exit(1)

    @property
    def stop_requested(self) -> bool:
        """Whether the parent has requested a stop."""
        if not self._stop_requested and self._pipe.poll():
            self._stop_requested = bool(self._read())
        return self._stop_requested

    async def report_progress(self) -> None:
        """Report progress every `PROGRESS_INTERVAL_S`. Never returns."""
        while True:
            await asyncio.sleep(limits.PROGRESS_INTERVAL_S)
            if self.phase:
                self.send(ProgressUpdate(self.phase, self.done, self.total, self.acked_upto_ns))


class BenchSubprocess:
    """Runs ``await work(parent, *arguments, **options)`` in a subprocess. `work` must be a module-level function.

    `launcher` is a command prefix, such as `nsenter`, that execs the interpreter.
    """

    def __init__(
        self, work: Callable[..., Coroutine[Any, Any, Any]], *arguments: object, launcher: Sequence[str] = (), **options: object
    ) -> None:
        self.result: Any = None
        self.ended = False
        self._pipe, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [*launcher, sys.executable, "-c", f"from {__name__} import main; main({theirs.fileno()})"],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                process_group=0,  # Ctrl-C reaches only the parent, which then stops the subprocess
            )
        self.pid = self._process.pid
        with suppress(BrokenPipeError, ConnectionResetError):  # `reports` raises if the subprocess exited early
            self._pipe.send((work, arguments, options))

    def reports(self, wait_s: float | None = None) -> Iterator[Any]:
        """Yield the subprocess's reports until it finishes, and then set `result`. Stop early after `wait_s` without a report.

        Re-raises the function's `TrilogueError`. Any other failure raises `Unavailable`, and its traceback goes to stderr.
        """
        while not self.ended and self._pipe.poll(wait_s):
            try:
                report = self._pipe.recv()
            except EOFError, OSError:
                self.ended = True
                raise Unavailable(f"a benchmark subprocess exited early ({self._exit_reason()}): see above") from None
            if isinstance(report, SubprocessResult):
                self.ended, self.result = True, report.value
                if report.error is not None:
                    raise report.error
            else:
                yield report

    def request_stop(self) -> None:
        """Ask the subprocess to stop its work and return its result."""
        self.send(True)

    def send(self, request: object) -> None:
        """Send an object to the subprocess. If the subprocess has exited, the error is raised later by `reports`."""
        with suppress(BrokenPipeError, ConnectionResetError):
            self._pipe.send(request)

    def kill(self) -> list[Any]:
        """Send SIGKILL, wait for the subprocess to exit, and return its unread reports."""
        self._process.kill()
        self._process.wait()
        reports = []
        with suppress(EOFError, OSError):
            while not self.ended:
                reports.append(self._pipe.recv())
        self.ended = True
        return reports

    def __enter__(self) -> BenchSubprocess:
        return self

    def __exit__(self, *_: object) -> None:
        if self.ended:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(limits.EXIT_TIMEOUT_S)
        self.kill()
        self._pipe.close()

    def _exit_reason(self) -> str:
        try:
            code = self._process.wait(limits.EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return "it closed its pipe but is still running"
        return f"exit code {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"


def main(descriptor: int) -> None:
    """Entry point of the subprocess: receive the function, run it, and send back its result."""
    pipe = Connection(descriptor)
    parent = Parent(pipe)
    work, arguments, options = pipe.recv()

    async def run() -> Any:
        reporting = asyncio.create_task(parent.report_progress())
        try:
            return await work(parent, *arguments, **options)
        finally:
            reporting.cancel()

    try:
        result = SubprocessResult(uvloop.run(run()), None)
    except (UsageError, Unavailable) as error:
        result = SubprocessResult(None, error)
    except TrilogueError as error:
        result = SubprocessResult(None, Unavailable(f"{type(error).__name__}: {error}"))
    parent.send(result)
