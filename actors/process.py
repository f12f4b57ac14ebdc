"""Sets up an actor's process, and ends it when a callback or a background task fails.

Ray restarts a process that has ended. After a mere exception in a method it would let the actor go on serving.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable
from typing import NoReturn, TypeVarTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.tasks import Tasks

logger = logging.getLogger(__name__)

EXIT_CODE = 70
THREAD_SWITCH_S = 0.0005
NEW_OBJECTS_MAX = 50_000  # between two garbage collections
BUSY_NEW_OBJECTS_MAX = 500_000  # the same while they are put off
BUSY_CORES = 0.1  # a process is busy if it has used so much,
BUSY_LOOK_S = 5.0  # for so long
Arguments = TypeVarTuple("Arguments")


def end_process(reason: str) -> NoReturn:
    """Log the reason, and end this process at once, without any clean-up."""
    logger.error("process %d ends: %s", os.getpid(), reason)
    os._exit(EXIT_CODE)


def guarded(function: Callable[[*Arguments], None]) -> Callable[[*Arguments], None]:
    """Make `function` end the process if it raises anything but a `ProtocolError`, which is the peer's fault."""

    @functools.wraps(function)
    def run(*args: *Arguments) -> None:
        try:
            function(*args)
        except ProtocolError:
            raise
        except Exception as error:
            traceback.print_exc()
            end_process(f"{type(error).__name__}: {error}")

    return run


def _died(name: str, error: BaseException) -> None:
    traceback.print_exception(error)
    end_process(f"the task {name} died: {type(error).__name__}: {error}")


spawn = Tasks(_died).spawn
"""Run a coroutine in the background of an actor. If it raises, the process ends."""


def until_beat_s(period_s: float) -> float:
    """How long to sleep until the machine's clock shows a multiple of `period_s`: 1/8 to 9/8 of it.

    So all processes of the machine with the same period wake at the same moment, and their messages arrive together. A system
    at rest wakes its processors a few times a second, not a hundred times.
    """
    rest_s = period_s - time.monotonic() % period_s
    return rest_s if rest_s > period_s / 8 else rest_s + period_s


def settle_process() -> None:
    """Tune this process, once an actor has started. Garbage collections skip what was imported, and are rare (messages make no
    cycles). Threads switch quickly, so that appends do not wait for a read."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(NEW_OBJECTS_MAX, 20, 100)
    sys.setswitchinterval(THREAD_SWITCH_S)


async def put_off_collections() -> None:
    """Let garbage collections wait while this process is busy. Never returns.

    Under a flood of new sessions a SessionActor has 260,000 live objects. On a full machine a collection then took up to 1.1 s,
    and a spare took the partition.
    """
    while True:
        used_s = time.process_time()
        await asyncio.sleep(until_beat_s(BUSY_LOOK_S))
        is_busy = time.process_time() - used_s > BUSY_CORES * BUSY_LOOK_S
        gc.set_threshold(BUSY_NEW_OBJECTS_MAX if is_busy else NEW_OBJECTS_MAX)
