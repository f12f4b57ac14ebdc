"""Runs the computations whose time depends on a request's content, so that they delay no other member. Rules:

1. The caller estimates the time. A trivial computation runs at once. The others run one at a time for each member, and their
   processor time is charged to it. So no member can occupy the event loop, or more than one process.
2. A long computation runs in a child process. A thread would not do, because parsers and regular expressions hold the GIL.
3. A child process ends if a computation takes far longer than its estimate, and the request is refused.
4. The child processes start when they are first needed, and exit when the gateway does.
"""

import asyncio
import contextlib
import gc
import os
import pickle  # noqa: TID251 (only for the pipe to a child process, which both ends fill with their own objects)
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from time import process_time, thread_time
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ClientClosed, Unavailable
from trilogue.actors.runtime.tasks import shielded
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import BadRequest

TRIVIAL_S: Final = 0.001
INLINE_S_MAX: Final = 0.025
"""The longest estimate of a computation that runs on the event loop."""
PROCESSES_MAX: Final = 2
DEADLINE_S_MIN: Final = 1.0
DEADLINE_S_MAX: Final = 10.0
_DEADLINE_ESTIMATES: Final = 20


class _Outcome(NamedTuple):
    value: Any
    error: Exception | None
    work_s: float


class HeavyWork:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(PROCESSES_MAX, "trilogue-gateway")
        self._children: dict[int, subprocess.Popen[bytes]] = {}  # by the thread that waits for it
        self._shared: dict[Hashable, asyncio.Future[_Outcome]] = {}
        self._is_closed = False

    async def run[T](
        self, call: AdmittedRequest, estimate_s: float, function: Callable[..., T], *arguments: Any, key: Hashable = None
    ) -> T:
        """Return `function(*arguments)`, or raise its error. Above `INLINE_S_MAX`, all of these are pickled.

        Simultaneous long computations with the same `key` run only once. Raises `BadRequest` or `Unavailable`.
        """
        if estimate_s <= TRIVIAL_S:
            return function(*arguments)
        turn = call.account.work
        if not turn.try_acquire(1, 1):
            await turn.acquire(1, 1)
        try:
            if wait_s := call.account.budget.wait_s(self._loop.time()):
                await asyncio.sleep(wait_s)
            running = self._run_inline(function, arguments) if estimate_s <= INLINE_S_MAX else self._shared.get(key)
            if running is None:
                running = self._run_in_child(estimate_s, function, arguments, key)
        except BaseException:
            turn.release(1)
            raise
        # The turn lasts as long as the computation, even if the request is cancelled, and at least one loop iteration.
        running.add_done_callback(lambda _: self._end_turn(call, running))
        value: T
        value, error, _ = await shielded(running)
        if error is not None:
            raise error
        return value

    async def close(self) -> None:
        """End the child processes. Their computations fail."""
        self._is_closed = True
        for child in [*self._children.values()]:
            child.kill()
        if self._children:
            await asyncio.to_thread(self._threads.shutdown)
        self._threads.shutdown(wait=False)
        for thread in [*self._children]:
            self._end_child(thread)

    def _end_turn(self, call: AdmittedRequest, done: asyncio.Future[_Outcome]) -> None:
        if not done.cancelled() and done.exception() is None:
            call.account.budget.spend(call.rights, self._loop.time(), work_s=done.result().work_s)
        call.account.work.release(1)

    def _run_inline(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> asyncio.Future[_Outcome]:
        done: asyncio.Future[_Outcome] = self._loop.create_future()
        done.set_result(_outcome(function, arguments, thread_time))
        return done

    def _run_in_child(
        self, estimate_s: float, function: Callable[..., Any], arguments: tuple[Any, ...], key: Hashable
    ) -> asyncio.Future[_Outcome]:
        if self._is_closed:
            raise ClientClosed("this gateway is shutting down")
        deadline_s = min(DEADLINE_S_MAX, DEADLINE_S_MIN + _DEADLINE_ESTIMATES * estimate_s)
        job = pickle.dumps((function, arguments, deadline_s))
        running = self._loop.run_in_executor(self._threads, self._ask_child, job, deadline_s)
        if key is not None:
            self._shared[key] = running
            running.add_done_callback(lambda _: self._shared.pop(key))
        return running

    def _ask_child(self, job: bytes, deadline_s: float) -> _Outcome:
        thread = threading.get_ident()
        try:
            if self._is_closed:
                raise EOFError
            if thread in self._children and self._children[thread].poll() is not None:
                self._end_child(thread)
            if (child := self._children.get(thread)) is None:
                child = self._children[thread] = _start_child()
            assert child.stdin is not None
            assert child.stdout is not None
            child.stdin.write(job)
            child.stdin.flush()
            return _Outcome(*pickle.load(child.stdout))  # noqa: S301 (the pipe is private)
        except (OSError, EOFError, pickle.UnpicklingError) as error:
            if thread in self._children and self._end_child(thread) == -signal.SIGPROF:
                detail = f"checking this request takes more than {deadline_s:.1f} s: send less or simpler data"
                return _Outcome(None, BadRequest(413, detail), deadline_s)
            return _Outcome(None, Unavailable(f"the gateway's child process has failed: {error!r}"), 0.0)

    def _end_child(self, thread: int) -> int:
        child = self._children.pop(thread)
        child.kill()
        with contextlib.suppress(OSError), child:  # This closes the pipes.
            pass
        return child.wait()


def _outcome(function: Callable[..., Any], arguments: tuple[Any, ...], clock: Callable[[], float]) -> _Outcome:
    began_s = clock()
    try:
        return _Outcome(function(*arguments), None, clock() - began_s)
    except Exception as error:
        return _Outcome(None, error, clock() - began_s)


def _start_child() -> subprocess.Popen[bytes]:
    """Avoid `multiprocessing`, which would run the main module of the program that embeds the gateway."""
    return subprocess.Popen(
        [sys.executable, "-P", "-c", f"from {__name__} import serve_jobs; serve_jobs()"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
        start_new_session=True,  # Ctrl-C must reach only the gateway, which first finishes its requests.
    )


def serve_jobs() -> None:
    """Be a child process: run the jobs from standard input, until it is closed."""
    outcomes, sys.stdout = sys.stdout.buffer, sys.stderr
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    gc.freeze()
    gc.disable()  # Collections would treble the time to parse many small arrays.
    with contextlib.suppress(EOFError, BrokenPipeError, pickle.UnpicklingError):  # The gateway has ended.
        while True:
            function, arguments, deadline_s = pickle.load(sys.stdin.buffer)  # noqa: S301 (the pipe is private)
            signal.setitimer(signal.ITIMER_PROF, deadline_s)
            answer = pickle.dumps((*_outcome(function, arguments, process_time),))
            signal.setitimer(signal.ITIMER_PROF, 0)
            outcomes.write(answer)
            outcomes.flush()
            gc.collect()
