"""Ray itself: `up` starts a head of its own, `launch` a private one, and both can join one that runs already.

1. Ray's address is always explicit, and a Ray that trilogue has not started is never ended: `ray stop` is never called.
2. A Ray that trilogue starts listens on loopback alone, wants a token, sends no usage statistics, and has its own TEMP_DIR.
3. The head that `up` starts runs in a POSIX session of its own, and so do the GCS, the raylet and the actors: the session's id
   finds all of them and nothing else. The run file has it before any of them runs.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import psutil

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.discovery import RAY_NAMESPACE
from trilogue.cluster.asking import wait_for
from trilogue.cluster.files import PROGRAM, RayRun, make_directory, write_whole
from trilogue.cluster.placement import free_port
from trilogue.cluster.ray_auth import check_ray_version, check_token, enable_token
from trilogue.cluster.ray_start import without_unused_processes
from trilogue.cluster.terminal import one_line

HEAD_PORTS: Final = range(6400, 8200)
"""Below 8265, which Ray keeps for its dashboard, also where there is none; outside 10002-19999, where its workers listen; and
outside the ephemeral ports."""
HEAD_CPUS: Final = 2
STARTING_WORKERS_MAX: Final = 8
OBJECT_STORE_BYTES: Final = 78_643_200  # the least that Ray accepts: messages never travel through it
TEMP_DIR_BYTES_MAX: Final = 43
"""Ray's longest socket is TEMP_DIR/session_2026-12-17_18-41-19_123456_1234567/sockets/plasma_store, in 107 bytes."""

# The shell starts the command when it reads a line; if this process ends before, it ends, too. So the run file comes first.
WHEN_TOLD: Final = ("/bin/sh", "-c", 'read -r _ && exec "$@" </dev/null', "sh")

QUIET: Final = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}
OURS: Final = {
    **QUIET,
    # Ray binds to loopback only when it takes the machine for one that cannot form clusters, and this switch says so (the
    # default on macOS). Without it every one of its ports is open to the network, guarded by the token alone.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Ray runs its workers at niceness 15. Any busy program would starve them, and each message waits for three stores.
    "RAY_worker_niceness": "0",
    # When any program fills the machine, Ray's memory monitor kills Ray's workers, however small they are. Ray also marks them
    # as the kernel's first victims. Without both, the kernel kills the process that uses the most memory.
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_worker_oom_score_adjustment": "0",
}
AUTO: Final = "auto"
NOT_FOR_RAY: Final = ("RAY_ADDRESS", "PYTHONOPTIMIZE")
"""Variables for a user's own programs, which a Ray of ours must not get: another Ray's address, a Python without checks."""

# ---------------------------------------------------------------------- starting


def head_environment(token_file: Path) -> dict[str, str]:
    """The environment variables that a process needs to start our head, or to connect to it."""
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token_file), **OURS}


@contextlib.contextmanager
def environment_of(values: dict[str, str]) -> Iterator[None]:
    """Set these environment variables, and unset `NOT_FOR_RAY`, within the block: processes started in it inherit that."""
    before = {key: os.environ.get(key) for key in (*values, *NOT_FOR_RAY)}
    os.environ.update(values)
    for key in NOT_FOR_RAY:
        os.environ.pop(key, None)
    try:
        yield
    finally:
        for key, value in before.items():
            if value is None:
                os.environ.pop(key, None)
            else:
                os.environ[key] = value


@contextlib.contextmanager
def own_signals() -> Iterator[None]:
    """Restore this process's handler of SIGTERM after the block. `ray.init` replaces it by one that ends the process at once,
    with a stack trace (seen with Ray 2.61). A program that had none keeps Ray's, which raises `SystemExit`.
    """
    before = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if threading.current_thread() is threading.main_thread():
            had_one = before not in (None, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, before if had_one else signal.getsignal(signal.SIGTERM))


def ensure_ray_token(data: Path) -> Path:
    """The file with the token of our Ray heads, in the data directory: ~/.ray is not touched."""
    path = data / "ray_token"
    if not path.exists():
        write_whole(path, secrets.token_hex(32).encode(), mode=0o600)
    return path


def short_temp_dir() -> Path:
    """A new directory with a short name. Raises as `_temp_dir_name`."""
    path = _temp_dir_name()
    path.mkdir(mode=0o700)
    return path


def _temp_dir_name() -> Path:
    """The name of a directory that is not there yet, short enough for Ray's sockets.

    Raises `LaunchError` when no directory for temporary files can be written, or its name is too long.
    """
    try:
        base = Path("/tmp" if os.access("/tmp", os.W_OK | os.X_OK) else tempfile.gettempdir()).absolute()
    except FileNotFoundError:
        raise LaunchError("no directory for temporary files can be written: set TMPDIR to one, with a short name") from None
    path = base / f"trilogue-{secrets.token_hex(4)}"
    if len(os.fsencode(path)) > TEMP_DIR_BYTES_MAX:
        raise LaunchError(
            f"{base} is too long a name for Ray's sockets: make /tmp writable, or set TMPDIR to a directory with a shorter name"
        )
    return path


def start_head(
    data: Path, begun: Callable[[RayRun], object], timeout_s: float, meanwhile: Callable[[RayRun], object] = lambda _: None
) -> RayRun:
    """Start a Ray head that outlives this process. Before it runs, `begun` gets its `RayRun`, to write it down: if this process
    is killed, the head can still be found. `meanwhile` is called while the head starts.

    Raises `LaunchError` with the last line of Ray's output if it fails.
    """
    check_ray_version()
    token_file, temp_dir = ensure_ray_token(data), _temp_dir_name()
    port = free_port(random.sample(HEAD_PORTS, 64))
    output = data / "logs" / "ray-start.log"
    make_directory(output.parent)
    command = [
        sys.executable, "-m", "trilogue.cluster.ray_start", "start", "--head", "--node-ip-address=127.0.0.1",
        f"--port={port}", f"--temp-dir={temp_dir}", f"--num-cpus={HEAD_CPUS}",
        f"--object-store-memory={OBJECT_STORE_BYTES}", "--include-dashboard=false", "--include-log-monitor=false",
        "--disable-usage-stats", "--log-style=record",
    ]  # fmt: skip
    # A head takes the token from its file.
    environment = {key: value for key, value in os.environ.items() if key not in (*NOT_FOR_RAY, "RAY_AUTH_TOKEN")}
    # By default Ray starts only HEAD_CPUS workers at a time, however many cores the machine has.
    at_a_time = max(HEAD_CPUS, min(len(os.sched_getaffinity(0)), STARTING_WORKERS_MAX))
    environment.setdefault("RAY_worker_maximum_startup_concurrency", str(at_a_time))
    with output.open("wb") as sink:
        process = subprocess.Popen(
            [*WHEN_TOLD, *command],
            env={**environment, **head_environment(token_file)},
            stdin=subprocess.PIPE,
            stdout=sink,
            stderr=sink,
            start_new_session=True,
            cwd="/",
        )
    ray_run = RayRun(f"127.0.0.1:{port}", str(temp_dir), process.pid, boot_mark(), str(token_file))
    try:
        begun(ray_run)
        temp_dir.mkdir(mode=0o700)
        deadline = time.monotonic() + timeout_s
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin:  # The exit code reports an early exit.
            process.stdin.write(b"start\n")
        meanwhile(ray_run)
        if process.wait(max(0.0, deadline - time.monotonic())) != 0:
            said = [line.strip() for line in output.read_text(errors="replace").splitlines() if line.strip()]
            raise LaunchError(f"Ray did not start: {said[-1] if said else 'it said nothing'}; see {output}")
    except BaseException as error:
        end_session(ray_run)
        process.kill()
        process.wait()
        shutil.rmtree(temp_dir, ignore_errors=True)
        if isinstance(error, subprocess.TimeoutExpired):
            raise LaunchError(
                f"Ray did not start within {timeout_s:.0f} s: see {output}, or give it more time with --timeout"
            ) from None
        raise
    return replace(ray_run, pids={f"{name_of(one)}-{one.pid}": one.pid for one in members(ray_run)})


def start_private() -> RayRun:
    """Start a Ray that ends with this process, and connect to it. Raises `LaunchError`."""
    check_ray_version()
    temp_dir = short_temp_dir()
    needs_token = enable_token()
    if not _home_takes_token():
        os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))
    options: dict[str, Any] = {"_node_ip_address": "127.0.0.1", "_temp_dir": str(temp_dir)}
    with environment_of(OURS), own_signals():
        import ray

        try:
            with without_unused_processes():
                context: Any = ray.init(
                    address="local",
                    namespace=RAY_NAMESPACE,
                    include_dashboard=False,
                    log_to_driver=False,
                    logging_level=logging.ERROR,
                    object_store_memory=OBJECT_STORE_BYTES,
                    **options,
                )
            if needs_token:
                check_token()
        except BaseException as error:
            ray.shutdown()
            shutil.rmtree(temp_dir, ignore_errors=True)
            if isinstance(error, Exception):
                raise LaunchError(f"Ray did not start: {one_line(error)}") from None
            raise
    return RayRun(str(context.address_info["gcs_address"]), str(temp_dir), boot=boot_mark(), pids={PROGRAM: os.getpid()})


def _home_takes_token() -> bool:
    """Whether Ray finds its token by itself, or can put a new one where it looks for it."""
    if os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return True
    home = Path(os.environ.get("HOME") or "nowhere")
    token = home / ".ray" / "auth_token"
    nearest = next((path for path in (token, token.parent, home) if path.exists()), None)
    return home.is_absolute() and nearest is not None and os.access(nearest, os.R_OK if nearest == token else os.W_OK)


# ---------------------------------------------------------------------- joining


def prepare_join(ray_run: RayRun) -> None:
    """Import Ray for joining this head of ours. Ray reads how to authenticate when it is imported."""
    os.environ.update(head_environment(Path(ray_run.token_file)))
    import_module("ray")


def join(address: str, environment: dict[str, str] | None = None) -> None:
    """Connect this process to the Ray at `address` ("auto": the one on this machine); `environment` is what a head of ours
    needs. Raises `LaunchError` at once when it does not answer, or wants a token.
    """
    if address != AUTO:
        check_reachable(address)
    if environment:
        os.environ.update(environment)
    else:
        check_welcome(address)
    import ray

    try:
        with own_signals():
            ray.init(
                address=address,
                namespace=RAY_NAMESPACE,
                log_to_driver=False,
                logging_level=logging.ERROR,
                configure_logging=False,
            )
    except Exception as error:
        raise LaunchError(f"cannot join Ray at {address}: {one_line(error)}") from None
    if environment:
        check_token()


def check_reachable(address: str) -> None:
    """Raise `LaunchError` unless something listens at `address`: Ray itself would try for 80 seconds."""
    host, _, port = address.rpartition(":")
    if "://" in address:
        raise LaunchError(
            f"{address} leads to a Ray cluster from outside, where no actor of ours could be reached: run the program on the "
            "cluster instead, with `ray job submit --address http://HEAD:8265 -- python PROGRAM`"
        )
    if not host or not port.isdecimal():
        raise LaunchError(f"--ray-address {address!r} is no address: write HOST:PORT of the head's GCS, or {AUTO}")
    try:
        socket.create_connection((host.strip("[]"), int(port)), DEFAULT_LIMITS.ray_connect_ms / 1000).close()
    except OSError as error:
        raise LaunchError(f"no Ray at {address}: {error.strerror or error}; is its head up?") from None


def check_welcome(address: str) -> None:
    """Raise `LaunchError` at once if the Ray at `address` wants a token that this process does not have.

    Another process tries it, and is ended at the first refusal: in this one Ray would try again for 20 seconds.
    """
    ask = "import sys, ray; ray.init(address=sys.argv[1], log_to_driver=False); print('WELCOME', flush=True)"
    process = subprocess.Popen(
        [sys.executable, "-c", ask, address],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, **QUIET},
    )
    watchdog = threading.Timer(DEFAULT_LIMITS.ray_welcome_ms / 1000, process.kill)
    watchdog.daemon = True
    watchdog.start()
    last = "no answer"
    try:
        assert process.stdout is not None
        for line in process.stdout:
            if "WELCOME" in line:
                return
            if any(refusal in line for refusal in ("InvalidAuthToken", "Unauthenticated", "AuthenticationError")):
                raise LaunchError(
                    f"the Ray at {address} wants a token: set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN_PATH to the file "
                    "with its token"
                )
            last = line.strip() or last
        raise LaunchError(f"the Ray at {address} does not let us in: {last}")
    finally:
        watchdog.cancel()
        process.kill()
        process.wait()


# ---------------------------------------------------------------------- ending


def end_head(ray_run: RayRun, data: Path) -> int:
    """End a head of ours and all that runs on it, keep its logs in DATA/logs; return how many processes there were.

    Safe to call for a head that has ended long ago: its temporary directory is removed.
    """
    if not ray_run.session_id:
        return 0
    ended = end_session(ray_run)
    keep_logs(ray_run.temp_dir, data)
    return ended


def keep_logs(temp_dir: str, data: Path) -> None:
    """Move Ray's last logs to DATA/logs/ray, and remove the temporary directory (ours by its name)."""
    directory = Path(temp_dir)
    if not temp_dir or not directory.name.startswith("trilogue-") or not directory.is_dir():
        return
    kept = data / "logs" / "ray"
    with contextlib.suppress(OSError, shutil.Error):
        shutil.rmtree(kept, ignore_errors=True)
        shutil.copytree(directory / "session_latest" / "logs", kept, ignore_dangling_symlinks=True)
    shutil.rmtree(directory, ignore_errors=True)


def end_session(ray_run: RayRun) -> int:
    """End every process of this head and wait until they are gone; return how many there were."""
    limits = DEFAULT_LIMITS
    found = members(ray_run)
    _end([one for one in found if name_of(one) == "raylet"], "terminate", limits.raylet_end_ms)  # so that it restarts nothing
    _end(members(ray_run), "terminate", limits.process_end_ms)

    def is_over() -> bool:
        # The second look finds what was started by a process that ended during the first.
        left = members(ray_run) or members(ray_run)
        _end(left, "kill", limits.process_end_ms)
        return not left

    wait_for(is_over, limits.process_kill_ms)
    return len(found)


def _end(processes: list[psutil.Process], how: str, wait_ms: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            getattr(process, how)()
    psutil.wait_procs(processes, wait_ms / 1000)


# ---------------------------------------------------------------------- its processes


def members(ray_run: RayRun) -> list[psutil.Process]:
    """The living processes of this head, also while `ray start`, the session's leader, is still at work.

    Once the leader and all others have ended, the kernel may give the session's id to another program: a leader without our
    temporary directory in its command line is one, and so is all that runs in its session.
    """
    leader = ray_run.session_id
    if leader <= 1 or ray_run.boot != boot_mark() or (alive(leader) and not _mentions(leader, ray_run.temp_dir)):
        return []
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if os.getsid(process.pid) == leader and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def _mentions(pid: int, temp_dir: str) -> bool:
    """Whether the process was started with this temporary directory; also true if it ends, or begins, just now."""
    try:
        words = psutil.Process(pid).cmdline()
        return bool(temp_dir) and (not words or any(temp_dir in word for word in words))
    except psutil.NoSuchProcess:
        return True
    except psutil.Error:
        return False


def boot_mark() -> str:
    """A name for this boot and pid namespace. In another one, process ids belong to other processes."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return f"{psutil.boot_time():.0f}"


def alive(pid: int) -> bool:
    """Whether the process runs (a zombie does not)."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def name_of(process: psutil.Process) -> str:
    """Its name; empty when it has just ended."""
    with contextlib.suppress(psutil.Error):
        return str(process.name())
    return ""


def wait_for_actors(pids: Iterable[int], timeout_ms: int) -> None:
    """Wait until those of these processes that are Ray actors on this machine have ended."""
    actors = []
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            if "".join(psutil.Process(pid).cmdline()[:1]).startswith("ray::"):
                actors.append(pid)
    wait_for(lambda: not any(map(alive, actors)), timeout_ms)
