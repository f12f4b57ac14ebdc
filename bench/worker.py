"""A function in a process of its own, so that nothing else runs on its interpreter.

Loads, readers and the recipe's sender run this way::

    with Worker(send_all, target, workload) as worker:
        for word in worker.words():
            ...
        report = worker.result

Both sides exchange objects over a pipe that no other process can read; no token stands in any arguments. The process ends when
the block is left, and when the process that began it is gone.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Any, NamedTuple

import uvloop

from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError
from trilogue.bench import limits


class Word(NamedTuple):
    """Where a work is. All messages that were handed over up to `acked_upto_ns` are acked, as far as the work looks at that."""

    phase: str
    done: int
    total: int
    acked_upto_ns: int


class Result(NamedTuple):
    """The last that a process says: what its function returned, or the error that ended it."""

    value: Any
    error: TrilogueError | None


class Parent:
    """The process that began this one: it is told how far the work is, and may end it."""

    def __init__(self, pipe: Connection) -> None:
        self.phase, self.done, self.total, self.acked_upto_ns = "", 0, 0, 0
        self._pipe, self._is_enough = pipe, False

    def enter(self, phase: str, total: int = 0) -> None:
        """A new phase of `total` steps begins; 0: nobody knows how many. Count them in `done`."""
        self.phase, self.done, self.total = phase, 0, total

    def say(self, word: object) -> None:
        """Tell the parent now. If the parent is gone, this process ends."""
        try:
            self._pipe.send(word)
        except (BrokenPipeError, ConnectionResetError):
            os._exit(1)

    async def receive(self) -> Any:
        """Wait for the object of the next `Worker.send`. If the parent is gone, this process ends."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._pipe.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._pipe.fileno())
            os.set_blocking(self._pipe.fileno(), True)  # uvloop made it non-blocking
        try:
            return self._pipe.recv()
        except (EOFError, ConnectionResetError):
            os._exit(1)

    @property
    def is_enough(self) -> bool:
        """Whether the work should end."""
        if not self._is_enough and self._pipe.poll():
            try:
                self._is_enough = bool(self._pipe.recv())
            except (EOFError, ConnectionResetError):
                os._exit(1)
        return self._is_enough

    async def tell(self) -> None:
        """Say where the work is, for ever."""
        while True:
            await asyncio.sleep(limits.TELL_S)
            if self.phase:
                self.say(Word(self.phase, self.done, self.total, self.acked_upto_ns))


class Worker:
    """``await work(parent, *arguments, **options)`` in a process of its own; `work` is a function of a module."""

    def __init__(self, work: Callable[..., Coroutine[Any, Any, Any]], *arguments: object, **options: object) -> None:
        self.result: Any = None
        self.ended = False
        self._pipe, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", f"from {__name__} import main; main({theirs.fileno()})"],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                process_group=0,  # Ctrl-C is for the process that began it, which ends it
            )
        with suppress(BrokenPipeError, ConnectionResetError):  # `words` says how it ended
            self._pipe.send((work, arguments, options))

    def words(self, wait_s: float | None = None) -> Iterator[Any]:
        """What it says, until it ends; with `wait_s`, until it says nothing for so long.

        Then `result` is what the function returned. Raises the error that ended it, and `Unavailable` if the process ended
        without one: of a `TrilogueError`, anything else stands on standard error.
        """
        while not self.ended and self._pipe.poll(wait_s):
            try:
                word = self._pipe.recv()
            except (EOFError, OSError):
                self.ended = True
                raise Unavailable(f"a process of the benchmark ended early ({self._how_it_ended()}): see above") from None
            if isinstance(word, Result):
                self.ended, self.result = True, word.value
                if word.error is not None:
                    raise word.error
            else:
                yield word

    def enough(self) -> None:
        """Tell it to end its work, and to say what came of it."""
        self.send(True)

    def send(self, request: object) -> None:
        """Pass an object to the process. If it has ended, `words` reports that."""
        with suppress(BrokenPipeError, ConnectionResetError):
            self._pipe.send(request)

    def kill(self) -> list[Any]:
        """`kill -9`, and wait for the end. Returns what it had said that was not read yet."""
        self._process.kill()
        self._process.wait()
        words = []
        with suppress(EOFError, OSError):
            while not self.ended:
                words.append(self._pipe.recv())
        self.ended = True
        return words

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self.ended:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(limits.END_TIMEOUT_S)
        self.kill()
        self._pipe.close()

    def _how_it_ended(self) -> str:
        try:
            code = self._process.wait(limits.END_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return "it closed its pipe, and runs"
        return f"exit code {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"


def main(descriptor: int) -> None:
    """The other process, from its beginning to its end."""
    pipe = Connection(descriptor)
    parent = Parent(pipe)
    work, arguments, options = pipe.recv()

    async def carry_out() -> Any:
        telling = asyncio.create_task(parent.tell())
        try:
            return await work(parent, *arguments, **options)
        finally:
            telling.cancel()

    try:
        result = Result(uvloop.run(carry_out()), None)
    except (UsageError, Unavailable) as error:
        result = Result(None, error)
    except TrilogueError as error:
        result = Result(None, Unavailable(f"{type(error).__name__}: {error}"))
    parent.say(result)
