"""Tunes an actor's process, and terminates it when a callback or a background task fails.

The process must exit so that Ray restarts it. After a mere exception, Ray would let the failed actor continue to serve.
"""

import asyncio
import contextlib
import ctypes
import functools
import gc
import logging
import os
import platform
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from typing import NoReturn

from trilogue.actors.printable import printable_block
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.runtime.tasks import Tasks

logger = logging.getLogger(__name__)

EXIT_CODE = 70
THREAD_SWITCH_S = 0.0005
NEW_OBJECTS_MAX = 50_000  # allocations between garbage collections
BUSY_NEW_OBJECTS_MAX = 500_000  # allocations between garbage collections while the process is busy
BUSY_CORES = 0.1  # CPU use, in cores, above which a process is busy
BUSY_WINDOW_S = 5.0  # interval over which CPU use is averaged
REUSED_BUFFER_BYTES_MAX = 8 * 1024 * 1024
FREE_HEAP_BYTES_MAX = 16 * 1024 * 1024  # Free memory at the top of a heap is returned to the kernel above this size.
_DEFAULT_THRESHOLD = 2_000  # that of Python's youngest generation
# These parameters are defined in glibc's malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


class Usage:
    """This process's use of the processor in the last `BUSY_WINDOW_S`, as `defer_collections` measures it."""

    cores = 0.0


class _Embedding(threading.local):
    end: Callable[[str], NoReturn] | None = None


_embedding = _Embedding()


def embed(end: Callable[[str], NoReturn]) -> None:
    """Declare that the calling thread's actors run inside another program.

    Such actors leave the process's settings alone, such as garbage collection. On a fatal error, they call `end` with the
    reason instead of exiting.
    """
    _embedding.end = end


def end_process(reason: str) -> NoReturn:
    if _embedding.end is not None:
        _embedding.end(reason)
    logger.error("process %d exits: %s", os.getpid(), reason)
    os._exit(EXIT_CODE)


def guarded[*Arguments](function: Callable[[*Arguments], None]) -> Callable[[*Arguments], None]:
    """Wrap `function` so that any exception terminates the process, except `ProtocolError`, which is the peer's fault."""

    @functools.wraps(function)
    def run(*args: *Arguments) -> None:
        try:
            function(*args)
        except ProtocolError:
            raise
        except Exception as error:
            _print_traceback(error)
            end_process(f"{type(error).__name__}: {error}")

    return run


def _print_traceback(error: BaseException) -> None:
    print(printable_block("".join(traceback.format_exception(error)).rstrip()), file=sys.stderr)  # noqa: T201


def _died(name: str, error: BaseException) -> None:
    _print_traceback(error)
    end_process(f"the task {name} died: {type(error).__name__}: {error}")


spawn = Tasks(_died).spawn
"""Run a coroutine as a background task. The process exits if the coroutine raises."""


def aligned_delay_s(period_s: float) -> float:
    """Return the delay until the monotonic clock reaches a multiple of `period_s`. The delay is 1/8 to 9/8 of the period.

    Processes on one machine with the same period then wake together, and their messages arrive together. As a result, an idle
    system wakes the CPUs a few times per second instead of a hundred times.
    """
    rest_s = period_s - time.monotonic() % period_s
    return rest_s if rest_s > period_s / 8 else rest_s + period_s


def settle_process() -> None:
    """Tune this process after its actor has started.

    Exclude all existing objects from garbage collection. Make collections rare, because messages create no reference cycles.
    Shorten Python's thread switch interval, so that a reading thread does not delay appends.
    """
    if _embedding.end is not None:
        return
    gc.collect()
    gc.freeze()
    gc.set_threshold(NEW_OBJECTS_MAX, 20, 100)
    sys.setswitchinterval(THREAD_SWITCH_S)
    _reuse_freed_memory()


@contextlib.contextmanager
def rare_collections() -> Iterator[None]:
    """Collect young objects as rarely as an actor does during the block, unless the program has set a threshold of its own.

    Calls leave reference cycles, so the older generations must not wait for ten of these long intervals each.
    """
    before = gc.get_threshold()
    if is_default := before[0] == _DEFAULT_THRESHOLD:
        gc.set_threshold(NEW_OBJECTS_MAX, 1, 1)
    try:
        yield
    finally:
        if is_default:
            gc.set_threshold(*before)


def _reuse_freed_memory() -> None:
    """Make glibc keep freed frame buffers for reuse. By default it unmaps them, and each new frame takes fresh page faults."""
    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, REUSED_BUFFER_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, FREE_HEAP_BYTES_MAX)


async def defer_collections() -> None:
    """Defer garbage collection while this process is busy. Never returns.

    Under a flood of new sessions a SessionActor has 260,000 live objects. On a saturated machine a collection can then take 1.1
    s, which is long enough for a spare to take over the partition. A longer heartbeat timeout would slow every real failover.
    """
    while True:
        used_s, began_s = time.process_time(), time.monotonic()
        await asyncio.sleep(aligned_delay_s(BUSY_WINDOW_S))
        Usage.cores = (time.process_time() - used_s) / (time.monotonic() - began_s)
        gc.set_threshold(BUSY_NEW_OBJECTS_MAX if Usage.cores > BUSY_CORES else NEW_OBJECTS_MAX)
