"""Runs the actors of `bench calls` on one Restate node.

Restate checks for updates when it starts, even with DO_NOT_TRACK. Its binary therefore runs only in a network namespace that
has only loopback, together with everything that connects to it. All ports are free in that namespace.
"""

import asyncio
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psutil

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.bench import limits
from trilogue.bench.load.calls import CallWorkflow, Counters
from trilogue.bench.load.driver import BenchSubprocess, Parent
from trilogue.bench.peers.servers import HOST, is_program, missing_library, server, wait_until

INGRESS: Final = f"http://{HOST}:8080"
ADMIN: Final = f"http://{HOST}:9070"
JSON: Final = {"Content-Type": "application/json"}
SERVICE_PORT: Final = 9080
PROBED_COUNTERS: Final = 256  # enough to reach each of the 24 default partitions
LIBRARIES: Final = {"restate": "restate-sdk", "granian": "granian", "aiohttp": "aiohttp"}
QUIET: Final = ("DO_NOT_TRACK=1", "RESTATE_DISABLE_TELEMETRY=true", "RESTATE_LOG_FILTER=warn", "RESTATE_CORE_LOG=warn")


class Restate:
    """A Restate binary. `launcher` is the command that runs a program in its private network."""

    def __init__(self, binary: Path, enter_network: Sequence[str]) -> None:
        # Drop the user's Restate settings, which could name a real data directory. Drop the proxy settings too, because no
        # proxy is reachable from the private network.
        dropped = [name for name in os.environ if name.startswith("RESTATE_") or name.lower().endswith("_proxy")]
        self.launcher = ["env", *(f"--unset={name}" for name in dropped), *QUIET, *enter_network]
        self._binary = binary
        try:
            command = [*self.launcher, str(binary), "--version"]
            output = subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL, timeout=limits.STUCK_S)
        except subprocess.TimeoutExpired:
            raise UsageError(f"--restate {binary}: it did not print its version") from None
        printed = (output.stdout or output.stderr).decode(errors="replace").strip()
        name, _, self.version = printed.partition(" ")
        if name != "restate-server":
            raise UsageError(f"--restate {binary}: it is not restate-server, since --version printed {printed[:200]!r}")

    @contextmanager
    def deployed(self, directory: Path, timeout_s: float) -> Iterator[dict[str, list[int]]]:
        """Run the service and a Restate node with its data in `directory`. Once calls succeed, yield their PIDs by role."""
        node = [str(self._binary), "--no-logo", "--listen-mode=tcp", f"--bind-ip={HOST}", f"--advertised-host={HOST}"]
        granian = [sys.executable, "-m", "granian", "--interface=asginl", "--loop=uvloop", f"--host={HOST}"]
        service = [*granian, f"--port={SERVICE_PORT}", "--factory", f"{__package__}.restate_service:application"]
        with (
            server(node, directory / "restate.log", self.launcher) as restate,
            server(service, directory / "service.log", self.launcher) as worker,
        ):
            with BenchSubprocess(_register, launcher=self.launcher) as registering:
                wait_until(lambda: [*registering.reports(0)] or registering.ended, "Restate", timeout_s, [restate, worker])
            children = psutil.Process(worker.process.pid).children(recursive=True)
            yield {"server": [restate.process.pid], "worker": [worker.process.pid, *(child.pid for child in children)]}


@contextmanager
def isolated_restate(binary: Path) -> Iterator[Restate]:
    """Check the binary and the libraries, and create the private network. Raises `UsageError` or `Unavailable`."""
    if not is_program(binary):
        raise UsageError(f"--restate {binary}: it is not an executable file; name the binary restate-server")
    for module, package in LIBRARIES.items():
        if advice := missing_library(module, package):
            raise Unavailable(advice[0])
    with private_network("Restate checks for updates when it starts, so it must run without a network") as enter_network:
        yield Restate(binary.absolute(), enter_network)


async def _register(_: Parent) -> None:
    """Register the service, and return once all partitions respond."""
    import aiohttp

    while True:
        with suppress(aiohttp.ClientError):
            async with aiohttp.ClientSession(raise_for_status=True) as http, connect_counters() as counters:
                await http.post(f"{ADMIN}/deployments", json={"uri": f"http://{HOST}:{SERVICE_PORT}"})
                for number in range(PROBED_COUNTERS):
                    await counters.value(f"probe-{number}")
                return
        await asyncio.sleep(limits.PEER_POLL_S)


@asynccontextmanager
async def _ingress() -> AsyncIterator[Callable[..., Awaitable[int]]]:
    """Yield a function that invokes a handler, with one connection for each concurrent call."""
    import aiohttp

    # Restate refuses a request that has a content type and no argument.
    connector, skipped = aiohttp.TCPConnector(limit=0), ["Content-Type"]
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True, skip_auto_headers=skipped) as http:

        async def invoke(path: str, **argument: Any) -> int:
            async with http.post(f"{INGRESS}/{path}", **argument) as response:
                return int(await response.read())

        yield invoke


@asynccontextmanager
async def connect_counters() -> AsyncIterator[Counters]:
    async with _ingress() as invoke:
        yield Counters(
            lambda name: invoke(f"Counter/{name}/add", data=b"1", headers=JSON), lambda name: invoke(f"Counter/{name}/value")
        )


@asynccontextmanager
async def connect_workflows() -> AsyncIterator[CallWorkflow]:
    async with _ingress() as invoke:
        yield lambda actor, method, parts: invoke(f"Workflow/{actor}/{method}", data=b"%d" % parts, headers=JSON)


# ------------------------------------------------------------------ the private network


SIOCSIFFLAGS: Final = 0x8914
IFF_UP: Final = 1
READY: Final = "ready\n"
# Pairs of (`unshare` options, `nsenter` options). The first pair needs privileges, and the second needs user namespaces.
OPTIONS: Final = (
    (("--net",), ("--net",)),
    (("--net", "--map-root-user"), ("--net", "--user", "--preserve-credentials")),
)


@contextmanager
def private_network(purpose: str) -> Iterator[list[str]]:
    """Create the namespace, and yield the command that runs a program in it.

    Raises `Unavailable`, with a message that starts with `purpose`, if the namespace cannot be created.
    """
    refusal = f"{purpose}, but a network namespace cannot be created"
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        raise Unavailable(f"{refusal}: install unshare and nsenter, which are part of util-linux")
    for creating, entering in OPTIONS:
        command = ["unshare", *creating, sys.executable, "-c", f"from {__name__} import hold; hold({_namespace()})"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, process_group=0) as holder:
            assert holder.stdout is not None
            if holder.stdout.readline() == READY:
                yield ["nsenter", f"--target={holder.pid}", *entering, "--"]
                return
            _, errors = holder.communicate()
            reason = errors.strip().rpartition("\n")[2]
    raise Unavailable(f"{refusal} ({reason}): run as root, or allow unprivileged user namespaces")


def hold(outer_namespace: int) -> None:
    """Bring up loopback in this process's new namespace, and keep the namespace alive until stdin is closed."""
    if _namespace() == outer_namespace:
        sys.exit("unshare has not left the current namespace")
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    print(READY, end="", flush=True)  # noqa: T201
    sys.stdin.read()


def _namespace() -> int:
    return os.stat("/proc/self/ns/net").st_ino
