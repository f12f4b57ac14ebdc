"""Starts, joins and stops Ray. `up` starts its own head, `launch` starts a private Ray, and both can join a running Ray.

- Ray's address is always explicit. A Ray that trilogue did not start is never stopped, and `ray stop` is never called.
- A Ray started by trilogue listens only on loopback, requires a token, sends no usage statistics, and has its own TEMP_DIR.
- The head that `up` starts runs in its own POSIX session, together with the GCS, the raylet and the actors. The session id
  identifies exactly these processes, and is written to the run file before any of them runs.
"""

import atexit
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
from trilogue.actors.runtime.private_files import FOLDER_MODE, copy_file, create_folder, private
from trilogue.client import ownership
from trilogue.client.connection.discovery import RAY_NAMESPACE
from trilogue.cluster.config.addresses import free_port, is_own_name, network_address
from trilogue.cluster.config.ray_settings import ACTORS_ENVIRONMENT
from trilogue.cluster.files import PROGRAM, RayRun, make_directory, write_whole
from trilogue.cluster.on_ray import ray_start
from trilogue.cluster.ray_support.ray_auth import check_token, enable_token, read_settings_again
from trilogue.cluster.running.local_nodes import prepare_for_node
from trilogue.cluster.running.locate import wait_for
from trilogue.cluster.steps.ray_steps import let_ray_outlive_threads
from trilogue.cluster.terminal import one_line

HEAD_PORTS: Final = range(6400, 8200)
"""Ports for our Ray head. They avoid 8265 (which Ray always reserves), Ray's worker ports 10002-19999, and ephemeral ports."""
PRESTARTED_WORKERS_MAX: Final = 8
TEMP_DIR_BYTES_MAX: Final = 43
"""Socket paths are limited to 107 bytes. Ray's longest is
TEMP_DIR/session_2026-12-17_18-41-19_123456_1234567/sockets/plasma_store."""

# This shell script waits for a line on stdin before it runs the command, so that the run file can be written first. The script
# exits if its parent dies before sending the line.
WAIT_THEN_EXEC: Final = ("/bin/sh", "-c", 'read -r _ && exec "$@" </dev/null', "sh")

QUIET: Final = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}
OWN_RAY_ENVIRONMENT: Final = {
    **QUIET,
    **ACTORS_ENVIRONMENT,
    # This switch tells Ray that the machine cannot form clusters (the default on macOS). Only then does Ray bind to
    # loopback. Without the switch, all of Ray's ports are open to the network, protected only by the token.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Under `uv run`, Ray would upload the project and run the actors in that copy. Our only node needs no copy.
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
}
DRIVER_OPTIONS: Final[dict[str, Any]] = {"namespace": RAY_NAMESPACE, "log_to_driver": False, "logging_level": logging.ERROR}
AUTO: Final = "auto"
NOT_FOR_RAY: Final = ("RAY_ADDRESS", "PYTHONOPTIMIZE")
"""Our own Ray must not inherit these environment variables, because they would select another Ray cluster or disable
assertions."""

# ---------------------------------------------------------------------- starting


def head_environment(token_file: Path) -> dict[str, str]:
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token_file), **OWN_RAY_ENVIRONMENT}


@contextlib.contextmanager
def environment_of(values: dict[str, str]) -> Iterator[None]:
    """Set `values` and unset `NOT_FOR_RAY` in the environment during the block, for child processes to inherit."""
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
def keep_sigterm_handler() -> Iterator[None]:
    """Restore the program's SIGTERM handler after the block.

    `ray.init` installs a handler that exits at once with a stack trace (Ray 2.61). If the program had no handler of its own,
    Ray's handler stays, and raises `SystemExit`.
    """
    before = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if threading.current_thread() is threading.main_thread():
            had_one = before not in (None, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, before if had_one else signal.getsignal(signal.SIGTERM))


def ensure_ray_token(data: Path) -> Path:
    """Return the path of our head's token file, and create the file if needed. It is in `data`, so ~/.ray is untouched."""
    path = data / "ray_token"
    if not path.exists():
        write_whole(path, secrets.token_hex(32).encode())
    return path


def short_temp_dir() -> Path:
    """Create a temporary directory with a short path. Raises the same errors as `_temp_dir_name`."""
    path = _temp_dir_name()
    path.mkdir(FOLDER_MODE)
    return path


def _temp_dir_name() -> Path:
    """Return an unused directory path short enough for Ray's sockets, or raise `LaunchError` if there is none."""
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
    data: Path, on_created: Callable[[RayRun], object], timeout_s: float, meanwhile: Callable[[RayRun], object] = lambda _: None
) -> RayRun:
    """Start a Ray head that outlives this process. Raises `LaunchError` with Ray's last line of output on failure.

    `on_created` is called before the head runs. It must persist the `RayRun`, so that the head can be found if this process is
    killed. `meanwhile` is called while the head starts.
    """
    token_file, temp_dir = ensure_ray_token(data), _temp_dir_name()
    port = free_port(random.sample(HEAD_PORTS, 64))
    output = data / "logs" / "ray-start.log"
    make_directory(output.parent)
    command = [
        sys.executable,
        "-m",
        "trilogue.cluster.on_ray.ray_start",
        "start",
        "--head",
        "--node-ip-address=127.0.0.1",
        f"--port={port}",
        f"--temp-dir={temp_dir}",
        "--include-dashboard=false",
        "--include-log-monitor=false",
        "--disable-usage-stats",
        "--log-style=record",
    ]
    # The head must read the token from its file, not from RAY_AUTH_TOKEN.
    environment = {key: value for key, value in os.environ.items() if key not in (*NOT_FOR_RAY, "RAY_AUTH_TOKEN")}
    if (os.cpu_count() or 1) > PRESTARTED_WORKERS_MAX:  # Ray would start an idle process for each core.
        environment.setdefault("RAY_enable_worker_prestart", "0")
        environment.setdefault("RAY_prestart_worker_first_driver", "0")
    with open(output, "wb", opener=private) as sink:
        process = subprocess.Popen(
            [*WAIT_THEN_EXEC, *command],
            env={**environment, **head_environment(token_file)},
            stdin=subprocess.PIPE,
            stdout=sink,
            stderr=sink,
            start_new_session=True,
            cwd="/",
        )
    ray_run = RayRun(f"127.0.0.1:{port}", str(temp_dir), process.pid, boot_mark(), str(token_file))
    try:
        on_created(ray_run)
        temp_dir.mkdir(FOLDER_MODE)
        deadline = time.monotonic() + timeout_s
        assert process.stdin is not None
        # A broken pipe means that the process has exited. Its exit code is checked below.
        with contextlib.suppress(BrokenPipeError), process.stdin:
            process.stdin.write(b"start\n")
        meanwhile(ray_run)
        if process.wait(max(0.0, deadline - time.monotonic())) != 0:
            lines = [line.strip() for line in output.read_text(errors="replace").splitlines() if line.strip()]
            raise LaunchError(f"Ray did not start: {lines[-1] if lines else 'it printed nothing'}; see {output}")
    except BaseException as error:
        end_session(ray_run)
        process.kill()
        process.wait()
        shutil.rmtree(temp_dir, ignore_errors=True)
        if isinstance(error, subprocess.TimeoutExpired):
            advice = f"see {output}, or give it more time with --timeout"
            raise LaunchError(f"Ray did not start within {timeout_s:.0f} s: {advice}") from None
        raise
    return replace(ray_run, pids={f"{name_of(one)}-{one.pid}": one.pid for one in members(ray_run)})


def start_private() -> RayRun:
    """Start and connect to a Ray that stops with this process, whichever thread calls this. Raises `LaunchError`."""
    let_ray_outlive_threads()
    temp_dir = short_temp_dir()
    if needs_token := enable_token():
        _provide_token()
    own: dict[str, Any] = {"address": "local", "_node_ip_address": "127.0.0.1", "_temp_dir": str(temp_dir)}
    with environment_of(OWN_RAY_ENVIRONMENT), keep_sigterm_handler():
        import ray

        try:
            with ray_start.without_unused_processes(), ray_start.with_chosen_agent_ports(), ray_start.with_own_switches():
                context: Any = ray.init(include_dashboard=False, **DRIVER_OPTIONS, **own)
            if needs_token:
                check_token()
        except BaseException as error:
            ray.shutdown()
            shutil.rmtree(temp_dir, ignore_errors=True)
            if isinstance(error, Exception):
                raise LaunchError(f"Ray did not start: {one_line(error)}") from None
            raise
    return RayRun(str(context.address_info["gcs_address"]), str(temp_dir), boot=boot_mark(), pids={PROGRAM: os.getpid()})


def start_private_until_exit() -> None:
    """Like `start_private`, but also remove Ray's files when this process exits."""
    temp_dir, pid = start_private().temp_dir, os.getpid()

    def end() -> None:
        if os.getpid() == pid:
            import_module("ray").shutdown()
            shutil.rmtree(temp_dir, ignore_errors=True)

    atexit.register(end)


def _provide_token() -> None:
    """Make sure that Ray finds a token: in its default file, or in the environment if the user has no usable home.

    Ray would create that file itself, but would print a raw log line about it.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return
    path = Path(os.environ.get("HOME") or "nowhere") / ".ray" / "auth_token"
    with contextlib.suppress(OSError):
        if path.is_absolute() and not path.exists():
            create_folder(path.parent, parents=False)
            with tempfile.NamedTemporaryFile("wb", buffering=0, dir=path.parent) as file:  # Only its owner can read it.
                file.write(secrets.token_hex(32).encode())
                os.link(file.name, path)  # This fails if another program has just created the file.
    if not (path.is_absolute() and os.access(path, os.R_OK)):
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)


# ---------------------------------------------------------------------- joining


def prepare_join(ray_run: RayRun) -> None:
    """Import Ray with our head's authentication settings, which Ray reads only on import."""
    os.environ.update(head_environment(Path(ray_run.token_file)))
    import_module("ray")


def join(address: str, environment: dict[str, str] | None = None) -> None:
    """Connect to the Ray cluster at `address` ("auto" for this machine's). `environment` holds the variables needed for our own
    head. Raises `LaunchError` quickly if Ray does not respond or requires a token that we lack."""
    if address != AUTO:
        address = _as_others_see(address)
        check_reachable(address)
    options = DRIVER_OPTIONS
    if environment:
        os.environ.update(environment)
        read_settings_again()
        options = {**options, "_node_ip_address": "127.0.0.1"}
    else:
        check_ray_accepts_token(address := prepare_for_node(address))
    import ray

    try:
        with keep_sigterm_handler(), ray_start.with_own_switches() if environment else contextlib.nullcontext():
            ray.init(address=address, configure_logging=False, **options)
    except Exception as error:
        raise LaunchError(f"cannot join Ray at {address}: {one_line(error)}") from None
    if environment:
        check_token()


def is_connected() -> bool:
    """Return whether this process is connected to Ray, without importing Ray.

    Raises `LaunchError` in a forked child, and if the connection goes through Ray Client.
    """
    if ownership.ray_is_inherited:
        raise LaunchError(
            "this process was forked from one that uses Ray, which does not work after a fork: call launch() in the parent, "
            'and open clients here; or start this process with multiprocessing.get_context("spawn")'
        )
    ray, client = sys.modules.get("ray"), sys.modules.get("ray.util.client")
    if client is not None and client.ray.is_connected():
        raise _from_outside("ray://")
    return bool(ray is not None and ray.is_initialized())


def _from_outside(address: str) -> LaunchError:
    return LaunchError(
        f"{address} connects to a Ray cluster from outside, from where the actors are unreachable: run your program or "
        "`trilogue bench …` on a node, with RAY_ADDRESS=HEAD:6379"
    )


def _as_others_see(address: str) -> str:
    """Replace a name that means loopback only here. Ray derives this process's own address from the route to the head."""
    host, _, port = address.rpartition(":")
    if "://" not in address and is_own_name(host):
        outward = f"{network_address(host)}:{port}"
        with contextlib.suppress(LaunchError):
            check_reachable(outward)
            return outward
    return address


def check_reachable(address: str) -> None:
    """Raise `LaunchError` unless `address` accepts connections. Ray itself would retry for 80 seconds."""
    host, _, port = address.rpartition(":")
    if "://" in address:
        raise _from_outside(address)
    if not host or not port.isdecimal():
        raise LaunchError(f"--ray-address {address!r} is not an address: write HOST:PORT of the head's GCS, or {AUTO}")
    try:
        socket.create_connection((host.strip("[]"), int(port)), DEFAULT_LIMITS.ray_connect_ms / 1000).close()
    except OSError as error:
        raise LaunchError(f"no Ray at {address}: {error.strerror or error}; is its head up?") from None


def check_ray_accepts_token(address: str, timeout_ms: int = DEFAULT_LIMITS.ray_welcome_ms) -> None:
    """Raise `LaunchError` quickly if the Ray at `address` requires a token that this process lacks.

    Ray would retry a refused connection for 20 seconds. So a subprocess tries to connect, and is killed at the first refusal.
    """
    program = "import sys, ray; ray.init(address=sys.argv[1], log_to_driver=False); print('WELCOME', flush=True)"
    process = subprocess.Popen(
        [sys.executable, "-c", program, address],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, **QUIET},
    )
    watchdog = threading.Timer(timeout_ms / 1000, process.kill)
    watchdog.daemon = True
    watchdog.start()
    last = "no answer"
    try:
        assert process.stdout is not None
        for line in process.stdout:
            if line.strip() == "WELCOME":  # A traceback quotes the program.
                return
            if any(refusal in line for refusal in ("InvalidAuthToken", "Unauthenticated", "AuthenticationError")):
                raise LaunchError(
                    f"the Ray at {address} requires a token: set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN_PATH to the file "
                    "with its token"
                )
            if f"RuntimeError: {ray_start.VERSION_MISMATCH}" in line:
                raise LaunchError(f"cannot join Ray at {address}: {ray_start.mismatch_in_words(process.stdout.read())}")
            last = line.strip() or last
        if process.wait() == -signal.SIGKILL:
            raise LaunchError(
                f"joining the Ray at {address} took more than {timeout_ms / 1000:g} s: its head or this "
                f"machine may be overloaded, so try again. Ray's last output: {last}"
            )
        raise LaunchError(f"the Ray at {address} does not accept the connection: {last}")
    finally:
        watchdog.cancel()
        process.kill()
        process.wait()


# ---------------------------------------------------------------------- stopping


def end_head(ray_run: RayRun, data: Path) -> int:
    """Stop our head and all its processes, save its logs in DATA/logs, and return the number of processes stopped. If the head
    exited long ago, this only cleans up its temporary directory."""
    if not ray_run.session_id:
        return 0
    ended = end_session(ray_run)
    keep_logs(ray_run.temp_dir, data)
    return ended


def keep_logs(temp_dir: str, data: Path) -> None:
    """Move Ray's latest logs to DATA/logs/ray and remove `temp_dir`, but only if trilogue has named that directory."""
    directory = Path(temp_dir)
    if not temp_dir or not directory.name.startswith("trilogue-") or not directory.is_dir():
        return
    kept = data / "logs" / "ray"
    shutil.rmtree(kept, ignore_errors=True)
    logs = directory / "session_latest" / "logs"
    for folder, _, names in os.walk(logs):
        for name in names:
            with contextlib.suppress(OSError):
                create_folder(copies := kept / os.path.relpath(folder, logs))
                copy_file(Path(folder, name), copies / name)
    shutil.rmtree(directory, ignore_errors=True)


def end_session(ray_run: RayRun) -> int:
    """Stop all processes of this head, wait for them to exit, and return how many there were."""
    limits = DEFAULT_LIMITS
    found = members(ray_run)
    # Stop the raylet first, so that it cannot restart other processes.
    _signal_and_wait([one for one in found if name_of(one) == "raylet"], "terminate", limits.raylet_end_ms)
    _signal_and_wait(members(ray_run), "terminate", limits.process_end_ms)

    def kill_remaining() -> bool:
        # The second scan finds children of processes that exited during the first scan.
        left = members(ray_run) or members(ray_run)
        _signal_and_wait(left, "kill", limits.process_end_ms)
        return not left

    wait_for(kill_remaining, limits.process_kill_ms)
    return len(found)


def _signal_and_wait(processes: list[psutil.Process], how: str, wait_ms: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            getattr(process, how)()
    psutil.wait_procs(processes, wait_ms / 1000)


# ---------------------------------------------------------------------- processes


def members(ray_run: RayRun) -> list[psutil.Process]:
    """Return the live processes in the Ray head's POSIX session, including the session leader (`ray start`) if it still runs.

    The result is empty if the kernel has reused the session id for another program. That is the case if the leader's command
    line lacks our temporary directory.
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
    """Return whether the process's command line mentions `temp_dir`. Also true if the process is just starting or exiting."""
    try:
        words = psutil.Process(pid).cmdline()
        return bool(temp_dir) and (not words or any(temp_dir in word for word in words))
    except psutil.NoSuchProcess:
        return True
    except psutil.Error:
        return False


def boot_mark() -> str:
    """Return an identifier of this boot and pid namespace. Process ids are meaningful only within it."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return f"{psutil.boot_time():.0f}"


def alive(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def name_of(process: psutil.Process) -> str:
    with contextlib.suppress(psutil.Error):
        return str(process.name())
    return ""


def wait_for_actors(pids: Iterable[int], timeout_ms: int) -> None:
    actors = []
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            if "".join(psutil.Process(pid).cmdline()[:1]).startswith("ray::"):
                actors.append(pid)
    wait_for(lambda: not any(map(alive, actors)), timeout_ms)
