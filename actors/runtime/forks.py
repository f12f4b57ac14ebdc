"""Takes our sockets away from a forked child, which would keep their ports and connections open after its parent died.

- The child replaces each descriptor with `/dev/null`. That does not affect the parent, unlike closing a transport, which
  changes the shared epoll set. The number stays taken, so the socket's object cannot close another file later.
- A descriptor is replaced only if it still refers to the recorded socket, so closing a socket needs no bookkeeping.
- An event loop reports a connection some time after it exists. The child therefore also recognizes connections by an address at
  which we listen, or which we are dialling.
"""

import _socket
import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

_SO_PEERNAME: Final = 28  # from Linux's socket.h
_ANY_HOST: Final = ("0.0.0.0", "::")
type Address = tuple[str, int]


class _Record(NamedTuple):
    inode: int
    port: int  # On macOS, the inode alone does not identify a socket.
    listens: bool


class _Inherited(NamedTuple):
    """A stream socket in the child. Only internet sockets have addresses."""

    inode: int
    local: Address
    peer: Address | None


_records: dict[int, _Record] = {}  # by descriptor
_dials: dict[object, Address] = {}


def keep_from_children(opened: Any, *, listens: bool = False) -> None:
    """Keep a socket from forked children. If it `listens`, this includes the connections that it accepts."""
    with contextlib.suppress(OSError):  # It is already closed.
        _, port = _address(opened.getsockname())
        _records[opened.fileno()] = _Record(os.fstat(opened.fileno()).st_ino, port, listens)


def keep_loop_from_children(loop: asyncio.AbstractEventLoop) -> None:
    """Keep the socket pair with which asyncio wakes `loop` from forked children."""
    for name in ("_ssock", "_csock"):
        if (end := getattr(loop, name, None)) is not None:
            keep_from_children(end)


@contextlib.contextmanager
def dialling(host: str, port: int) -> Iterator[None]:
    """During the block, keep the connections to this address from forked children."""
    _dials[key := object()] = host, port
    try:
        yield
    finally:
        _dials.pop(key, None)


def _address(name: Any) -> Address:
    return name[:2] if isinstance(name, tuple) else ("", 0)


def _peer_of(opened: _socket.socket) -> Address | None:
    with contextlib.suppress(OSError):
        return _address(opened.getpeername())
    if sys.platform == "linux":  # Unlike `getpeername`, this option also works while the socket is connecting.
        size, host = (16, slice(4, 8)) if opened.family == socket.AF_INET else (28, slice(8, 24))
        with contextlib.suppress(OSError, ValueError):
            raw = opened.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, size)
            return socket.inet_ntop(opened.family, raw[host]), int.from_bytes(raw[2:4])
    return None


def _inherited_sockets() -> dict[int, _Inherited]:
    try:
        descriptors = [*map(int, os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd"))]
    except OSError:
        descriptors = [*_records]
    found = {}
    timeout_s = _socket.getdefaulttimeout()
    _socket.setdefaulttimeout(None)  # With a timeout, wrapping a socket would make it non-blocking, also for the parent.
    for descriptor in descriptors:
        with contextlib.suppress(OSError):  # It is not a socket.
            opened = _socket.socket(fileno=descriptor)  # gevent leaves this class unpatched.
            try:
                if opened.type == socket.SOCK_STREAM:
                    local = _address(opened.getsockname())
                    found[descriptor] = _Inherited(os.fstat(descriptor).st_ino, local, _peer_of(opened))
            finally:
                opened.detach()
    _socket.setdefaulttimeout(timeout_s)
    return found


def _ours(inherited: dict[int, _Inherited]) -> set[int]:
    ours = set()
    listening = set()
    for descriptor, record in _records.items():
        one = inherited.get(descriptor)
        if one is not None and (one.inode, one.local[1]) == (record.inode, record.port):
            ours.add(descriptor)
            if record.listens:
                listening.add(one.local)
    dialled = set(_dials.values())
    for descriptor, one in inherited.items():
        host, port = one.local
        is_accepted = one.local in listening or (_ANY_HOST[":" in host], port) in listening
        if is_accepted or (one.peer in dialled and not os.get_blocking(descriptor)):
            ours.add(descriptor)
    return ours


def _release_in_child() -> None:
    if not _records and not _dials:
        return
    ours = _ours(_inherited_sockets())
    _records.clear()
    _dials.clear()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in ours:
        os.dup2(null, descriptor, inheritable=False)
    os.close(null)


os.register_at_fork(after_in_child=_release_in_child)
