"""Run a command, and leave none of its processes behind: `guard.py GRACE_SECONDS COMMAND...`.

The command is stopped when this program's input ends, which also happens if its parent is killed. The command first gets a
Ctrl-C and the grace period, because only a test's own clean-up removes its mounts and network namespaces.
"""

import contextlib
import ctypes
import math
import os
import select
import signal
import subprocess
import sys
import time

import psutil

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.05


def wait_for(command: int, grace_s: float) -> int:
    """Return the command's exit code, or 1 if it outlasts the grace period. Adopted processes are reaped meanwhile."""
    deadline = math.inf
    while time.monotonic() < deadline:
        ended, status = os.waitpid(-1, os.WNOHANG)
        if ended == command:
            return os.waitstatus_to_exitcode(status)
        watched = [sys.stdin] if deadline == math.inf else []
        if not ended and select.select(watched, [], [], POLL_S)[0]:
            os.kill(command, signal.SIGINT)
            deadline = time.monotonic() + grace_s
    return 1


def kill_descendants() -> None:
    while descendants := psutil.Process().children(recursive=True):
        for process in descendants:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        os.wait()


def main() -> int:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Ray's processes detach from their parents.
    signal.signal(signal.SIGINT, signal.default_int_handler)  # An ignored signal would stay ignored in the command.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        command = subprocess.Popen(sys.argv[2:], stdin=subprocess.DEVNULL)
        return wait_for(command.pid, float(sys.argv[1]))
    finally:
        kill_descendants()


if __name__ == "__main__":
    sys.exit(main())
