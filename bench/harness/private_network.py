"""A network namespace with only loopback, which keeps a measured program from contacting the internet."""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from trilogue.actors.protocol.errors import Unavailable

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
