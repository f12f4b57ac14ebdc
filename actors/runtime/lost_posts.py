"""Fails a program whose posts are lost. The program may have imported nothing but `trilogue`, and may already be exiting.

A pool ignores the exit codes of its workers. So one that has lost posts leaves a file, which its parent finds in the end.
"""

import contextlib
import ctypes
import hashlib
import os
import sys
import tempfile
from typing import Final

FAILED: Final = 1
AFTER_OTHER_FINALIZERS: Final = -100


def say(text: str) -> None:
    """Write a line to standard error, if that still exists."""
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(f"trilogue: {text}\n")
        sys.stderr.flush()


def fail_after_python() -> None:
    """Have the C library set the exit code. Python cannot once it exits, and `os._exit` would skip other handlers."""
    library = ctypes.CDLL(None)
    library["__cxa_atexit"](library["_exit"], ctypes.c_void_p(FAILED), None)


def pool_mark(parent_pid: int | None) -> str:
    """Return the file by which a pool's worker reports a failure. Only one program's processes know the key in its name."""
    import multiprocessing

    digest = hashlib.sha256(multiprocessing.current_process().authkey).hexdigest()[:32]
    return os.path.join(tempfile.gettempdir(), f"trilogue-lost-posts-{parent_pid}-{digest}")


def fail_for_pools() -> None:
    """In an `atexit` handler, fail this process if a worker of its pools has lost posts, or does so when it is stopped."""
    import multiprocessing.util

    def look() -> None:
        with contextlib.suppress(OSError):
            os.unlink(pool_mark(os.getpid()))
            say("a worker of this program's process pool has lost posts: see its error above")
            fail_after_python()

    look()
    multiprocessing.util.Finalize(None, look, exitpriority=AFTER_OTHER_FINALIZERS)  # Its own handler may not have run yet.
