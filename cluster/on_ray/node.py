"""`trilogue node`: runs this machine's Ray node, so that the loss of any one machine stops nothing.

- The node has the environment of ``ray_settings``, and requires Ray's token. It outlives the head for a week.
- The head keeps Ray's tables on its disk, so the other nodes accept it after a restart.
- Ray is started again whenever its raylet or its GCS exits. No process of Ray outlives this one.
- The head runs only while ``head_guards`` finds that it cannot harm the other nodes.
- No token crosses the network in the clear. Ray's gRPC uses TLS (``ray_tls``), and the dashboard is off.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from typing import Final

import psutil

from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.cluster.config.addresses import is_free, is_own_host, is_own_name, network_address, resolved
from trilogue.cluster.config.ray_settings import NODE_ENVIRONMENT, NODE_MARK, TABLES, TABLES_PATH
from trilogue.cluster.config.settings import ANY_HOST
from trilogue.cluster.files import RayRun, make_directory
from trilogue.cluster.on_ray import head_guards
from trilogue.cluster.on_ray.head import NOT_FOR_RAY, QUIET, boot_mark, end_session, members, name_of
from trilogue.cluster.on_ray.ray_start import BAD_OPTION, REFUSED, StartFailure
from trilogue.cluster.ray_support.ray_auth import installed_ray
from trilogue.cluster.running import ray_tls
from trilogue.cluster.running.local_nodes import only_node_of, peer_file
from trilogue.cluster.terminal import Progress

RAY_WITH_TABLES: Final = (2, 61)
HEAD_PORT: Final = 6379
LOOK_S: Final = 1.0
RESTART_S: Final = 2.0
ISOLATED_S_MAX: Final = 6.0
"""The GCS declares a node dead after five failed checks, which take at least 12 s."""
PROGRAM: Final = "trilogue.cluster.on_ray.node_process"
HEAD_OPTIONS: Final = ("--include-dashboard", "--redis-shard-ports", "--system-config")
OWN_OPTIONS: Final = ("--head", "--address", "--port", "--block")
NO_LOG_MONITOR: Final = "--include-log-monitor=false"
"""It would send the workers' output to every driver, and a traceback may quote a message. A later option wins."""
NO_DASHBOARD: Final = "--include-dashboard=false"
"""It and the agents of the other nodes would send each other Ray's token over plain HTTP. A later option wins."""
GCS, RAYLET = "gcs_server", "raylet"


def run_node(head: str, data: Path, ray_options: Sequence[str], say: Progress) -> None:
    """Run the node until a signal raises `KeyboardInterrupt`. Raises `UsageError` or `LaunchError` if it can never start."""
    host, port = _parse_head(head, say)
    if own := [word for word in ray_options if word.partition("=")[0] in OWN_OPTIONS]:
        raise UsageError(f"{own[0]}: `trilogue node` sets this option of Ray itself, from --head HOST:PORT")
    if sys.platform != "linux" or installed_ray() < RAY_WITH_TABLES:
        oldest = ".".join(map(str, RAY_WITH_TABLES))
        raise LaunchError(f"a head that keeps its tables on disk needs Linux, and Ray {oldest} or newer on every machine")
    ray_tls.ray_token()
    node = _Node(host, port, data, ray_options, say)
    with only_node_of(node.address, data):
        node.run()


def _parse_head(head: str, say: Progress) -> tuple[str, int]:
    host, colon, port = head.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):  # A name, or an IPv6 address without a port.
        host, port = head, str(HEAD_PORT)
    if not host or "/" in host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise UsageError(f"--head {head!r} is not an address: write the HOST or HOST:PORT of the head's machine")
    if not (address := network_address(host)) or address in ANY_HOST:
        found = f"it means {addresses[0]} here" if (addresses := resolved(host)) else "this name has no address"
        raise LaunchError(f"--head {head}: {found}; write the IP address at which the other machines reach the head")
    if is_own_name(host):
        say(f"{host} means loopback on this machine, so the head uses {address}; for another address, pass it as --head")
    return address, int(port)


def without_head_options(options: Sequence[str]) -> list[str]:
    """Leave out the options that Ray accepts only on a head, so that all machines can run the same command."""
    kept, words = [], iter(options)
    for word in words:
        if word in HEAD_OPTIONS:
            next(words, None)
        elif word.partition("=")[0] not in HEAD_OPTIONS:
            kept.append(word)
    return kept


class _Node:
    def __init__(self, host: str, port: int, data: Path, ray_options: Sequence[str], say: Progress) -> None:
        self.address = join_address(host, port)
        self._host, self._port, self._data, self._ray_options = host, port, data, ray_options
        self._say, self._said = say, ""
        self._is_head = False
        self._peers = peer_file(self.address)
        # Tables belong to one address and one version of Ray and Python, like the nodes that they list.
        python = "{}.{}".format(*sys.version_info)
        self._tables = Path.home() / ".ray" / f"tables-{host}-{port}-ray{version('ray')}-python{python}"

    def run(self) -> None:
        while True:
            self._is_head = is_own_host(self._host)  # The address may be missing just after a boot.
            if obstacle := self._obstacle():
                self._tell(f"waiting: {obstacle}")
                time.sleep(LOOK_S)
                continue
            self._tell(f"starting Ray's head at {self.address}" if self._is_head else f"joining Ray at {self.address}")
            self._tell(f"Ray was stopped, because {self._run_ray()}")
            time.sleep(RESTART_S)

    def _tell(self, text: str) -> None:
        if text != self._said:
            self._say(text)
        self._said = text

    def _obstacle(self) -> str:
        """Return why Ray must not start now, or an empty string."""
        if not self._is_head:
            if not head_guards.probe_head(self._host, self._port, has_ray=False):
                return f"Ray's head at {self.address} does not respond"
            variables = self._prepare_tls()
            refusal = ray_tls.refusal_by(self.address, variables) if variables else None
            if refusal is ray_tls.TlsRefusal.OTHER_TOKEN:
                raise LaunchError(f"cannot join Ray at {self.address}: {refusal}")
            return str(refusal or "")
        if not is_free(self._host, self._port):
            return f"another program listens on {self.address}: if that is a Ray, stop it"
        has_tables = self._tables.is_dir() and any(self._tables.iterdir())
        isolation = head_guards.isolation(self._peers, self._data)
        return isolation or ("" if has_tables else head_guards.earlier_nodes(self._host, self._port))

    def _prepare_tls(self) -> dict[str, str]:
        """Issue a certificate for the machine's present addresses, and return Ray's variables. The user's own ones win."""
        if ray_tls.SWITCH in os.environ:
            return {}
        words = [part for word in self._ray_options for part in word.split("=", 1)]
        ray_tls.issue_certificate(value for option, value in pairwise(words) if option == "--node-ip-address")
        return ray_tls.tls_variables()

    def _run_ray(self) -> str:
        """Run Ray until it fails or must be stopped, and return the reason."""
        environment = {
            **QUIET,
            **NODE_ENVIRONMENT,
            **os.environ,
            **self._prepare_tls(),
            "RAY_AUTH_MODE": "token",
            NODE_MARK: "1",
        }
        own: list[str] = []
        options = [f"--address={self.address}", *without_head_options(self._ray_options)]
        if self._is_head:
            make_directory(self._tables)
            environment |= {TABLES: "rocksdb", TABLES_PATH: str(self._tables)}
            own = ["--watch", str(self._peers), str(self._data)]
            options = ["--head", f"--port={self._port}", f"--node-ip-address={self._host}", NO_DASHBOARD, *self._ray_options]
        environment = {name: value for name, value in environment.items() if name not in NOT_FOR_RAY}
        with tempfile.TemporaryFile("w+", errors="replace") as reasons:
            own.append(f"--reason-fd={reasons.fileno()}")
            command = [sys.executable, "-m", PROGRAM, *own, "start", "--block", "--log-style=record", NO_LOG_MONITOR, *options]
            with subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, start_new_session=True, cwd="/", pass_fds=[reasons.fileno()]
            ) as process:
                # `members` recognises the session by a word of its leader's command line.
                session = RayRun(self.address, temp_dir=PROGRAM, session_id=process.pid, boot=boot_mark())
                try:
                    observed = self._watch(process, session)
                finally:
                    self._end(session)
            reasons.seek(0)
            code, _, reason = reasons.read().strip().partition(" ")
        return self._judge(StartFailure(int(code), reason)) if code else observed

    def _judge(self, failure: StartFailure) -> str:
        """Raise if no further start could succeed, and otherwise describe the failure."""
        if failure.code == REFUSED:
            raise LaunchError(f"cannot join Ray at {self.address}: {failure.reason}")
        if failure.code == BAD_OPTION and self._ray_options:
            raise UsageError(f"`ray start` does not accept these options: {' '.join(self._ray_options)}: {failure.reason}")
        return f"`ray start` has failed: {failure.reason}"

    def _watch(self, process: subprocess.Popen[bytes], session: RayRun) -> str:
        servers: dict[str, psutil.Process] = {}
        wanted = {GCS, RAYLET} if self._is_head else {RAYLET}
        connected_s = time.monotonic()
        while process.poll() is None:
            if servers.keys() != wanted:
                servers |= {name: one for one in members(session) if (name := name_of(one)) in wanted}
            # `ray start --block` overlooks a server that exits with 0, as a raylet does when one of its agents dies.
            if ended := [name for name, one in servers.items() if not one.is_running()]:
                return f"its {ended[0]} has exited"
            if not self._is_head:
                head_guards.probe_head(self._host, self._port, has_ray=RAYLET in servers)
            elif not (isolation := head_guards.isolation(self._peers, self._data)):
                connected_s = time.monotonic()
            elif time.monotonic() - connected_s >= ISOLATED_S_MAX:
                return isolation
            time.sleep(LOOK_S)
        return f"`ray start` has exited with {process.returncode}"

    def _end(self, session: RayRun) -> None:
        """Stop Ray. A raylet signs off, so its actors restart elsewhere at once. A head could not finish those restarts."""
        for one in sorted(members(session), key=lambda one: name_of(one) != GCS) if self._is_head else ():
            with contextlib.suppress(psutil.Error):
                one.kill()
        end_session(session)
