"""Runs a private Redis or Valkey server that a test can kill and restart.

The server listens only on loopback, and keeps its directory and port across `kill` and `restart`. It runs until `stop` is
called. The kernel also kills it when the thread that started it exits.
"""

import signal
import socket
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.peers.servers import HOST, LOG_TAIL_BYTES, end_with_the_parent, free_ports

RESPONSE_BYTES_MAX = 4096
SERVER_TIMEOUT_S = 20.0
SETTINGS = {
    "save": '""',
    "protected-mode": "yes",
    "daemonize": "no",
    "logfile": "server.log",
    "repl-diskless-sync-delay": "0",
}
"""Default settings: periodic snapshots are off, and a replica's initial sync starts without waiting for other replicas."""


class RedisServer:
    """One server. Call `start` or use `with`. `settings` are redis.conf directives, such as {"appendonly": "yes"}."""

    def __init__(self, binary: Path, directory: Path, settings: Mapping[str, str] | None = None) -> None:
        """Choose a port without starting the server. `start` creates `directory` if needed. The directory is never removed."""
        self.binary = binary
        self.directory = directory
        self.settings = dict(settings or {})
        self.port = free_ports(1)[0]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> RedisServer:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def address(self) -> str:
        """`HOST:PORT`."""
        return f"{HOST}:{self.port}"

    @property
    def url(self) -> str:
        """The URL for redis-py's `from_url`, including the password if one is set."""
        password = self.settings.get("requirepass")
        return f"redis://:{password}@{self.address}/0" if password else f"redis://{self.address}/0"

    @property
    def pid(self) -> int:
        """The server's PID. Raises `Unavailable` if the server is not running."""
        if self._process is None:
            raise Unavailable(f"no server runs on {self.address}: start it first")
        return self._process.pid

    @property
    def runs(self) -> bool:
        """Whether the server process is alive."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the server and wait until it has loaded its data. On failure, raises `Unavailable`, quoting the server log."""
        self.directory.mkdir(parents=True, exist_ok=True)
        settings = {**SETTINGS, **self.settings, "bind": HOST, "port": str(self.port), "dir": str(self.directory)}
        configuration = self.directory / "server.conf"
        configuration.touch(mode=0o600)  # the file may hold a password
        configuration.write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
        try:
            self._process = subprocess.Popen(
                [self.binary, configuration],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd=self.directory,
                preexec_fn=end_with_the_parent,
            )
        except OSError as error:
            raise Unavailable(f"{self.binary} cannot be started: {error.strerror or error}") from None
        deadline = time.monotonic() + SERVER_TIMEOUT_S
        # Check that the server still runs, because the response may come from another process that took the port.
        while not (self.answers() and self.runs):
            if not self.runs or time.monotonic() > deadline:
                self.kill()
                raise Unavailable(f"{self.binary} on {self.address} did not come up: {self._log_tail()}")
            time.sleep(0.001)

    def answers(self) -> bool:
        """Return whether the server has finished loading its data and responds to PING."""
        password = self.settings.get("requirepass", "").encode()
        # Authenticate first. An authentication error would hide the fact that the server is still loading its data.
        login = b"*2\r\n$4\r\nAUTH\r\n$%d\r\n%b\r\n" % (len(password), password) if password else b""
        try:
            with socket.create_connection((HOST, self.port), timeout=1.0) as connection:
                connection.sendall(login + b"PING\r\nQUIT\r\n")
                response = connection.makefile("rb").read(RESPONSE_BYTES_MAX)
        except OSError:
            return False
        return b"+PONG" in response

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. Does nothing if it is not running."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Shut the server down gracefully with SIGTERM. Send SIGKILL if it does not exit in time."""
        self._end(signal.SIGTERM)

    def _end(self, by: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        process.send_signal(by)
        process.send_signal(signal.SIGCONT)  # a suspended process cannot handle SIGTERM
        try:
            process.wait(SERVER_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def _log_tail(self) -> str:
        log = self.directory / "server.log"
        if not log.exists():
            return "it wrote no log (it may have rejected a setting)"
        return " / ".join(log.read_text(errors="replace")[-LOG_TAIL_BYTES:].split("\n")).strip(" /")
