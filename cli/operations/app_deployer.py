"""Deploys an app from a child process, which runs this module in the app's directory. So `up` never imports a user's code.

Shortly before the time is over, the child is interrupted. It then removes its unfinished workers, and says what it waited for.
"""

import contextlib
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import LaunchError, TrilogueError
from trilogue.cli.operations.handler_groups import load_group
from trilogue.cli.operations.user_code import place_of
from trilogue.cluster.app import start_workers
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import locate

CLEAN_UP_S_MAX: Final = 10.0
CLEAN_UP_SHARE: Final = 0.2
OUTPUT_BYTES_MAX: Final = 16_384
"""How much of the end of the child's output is searched for its error."""


def deploy_in_child(data: str, target: str, directory: str, workers: int, timeout_s: float) -> str:
    """Start the workers of `MODULE:APP` within `timeout_s`, and return the name of their group. Raises `LaunchError`."""
    # Files instead of pipes, which a process that the app starts could keep open.
    with tempfile.TemporaryFile() as errors, tempfile.NamedTemporaryFile() as name:
        command = [sys.executable, "-m", __name__, data, target, str(workers), name.name]
        try:
            child = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors)
        except OSError as error:
            raise LaunchError(f"{directory}: {error.strerror}") from None
        is_late = _wait(child, timeout_s)
        if group := name.read().decode():
            return group
        errors.seek(max(0, errors.seek(0, 2) - OUTPUT_BYTES_MAX))
        last_line = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
    if not is_late:
        raise LaunchError(last_line or f"exit code {child.returncode}")
    why = last_line if child.returncode > 0 and last_line else "its code does not respond to an interrupt"
    raise LaunchError(f"--timeout is {timeout_s:g} s, and {why}")


def _wait(child: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """Wait for the child's end, and enforce it within `timeout_s`. Return whether it had to be interrupted."""
    clean_up_s = min(CLEAN_UP_S_MAX, CLEAN_UP_SHARE * timeout_s)
    try:
        child.wait(timeout_s - clean_up_s)
        return False
    except subprocess.TimeoutExpired:
        return True
    finally:
        child.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(clean_up_s)
        child.kill()
        child.wait()


def _interrupt_once(*_: object) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, the parent's signal must not interrupt the clean-up.
    raise KeyboardInterrupt


def _deploy(data: str, target: str, workers: str, name_file: str) -> None:
    signal.signal(signal.SIGINT, _interrupt_once)
    waiting = "Ray has not responded"
    try:
        system = locate(None, Path(data))
        join_system(system)  # Connect before the user's module can start another Ray.
        waiting = ""
        group = load_group(target)
        waiting = "its workers are still waiting for a node, importing their code or setting up their resources"
        start_workers(group, system, int(workers), {})
        Path(name_file).write_bytes(group.name.encode())
    except TrilogueError as error:
        sys.exit(" ".join(str(error).split()))
    except KeyboardInterrupt as interrupt:
        sys.exit(waiting or f"its import is still at {place_of(interrupt)}")


if __name__ == "__main__":
    _deploy(*sys.argv[1:])
