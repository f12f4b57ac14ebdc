"""Rejects the calls that a client must not get: from another process, thread or event loop, or from a handler's own code.

A fork copies clients and connections, but not their threads. The copies do not work in the child, and closing them there would
harm the parent.

`pid` caches `os.getpid()`, to save a system call in each check (50 ns, or 500 ns in some containers).

A handler may write through a client only in its steps, because each attempt would repeat any other write.
"""

import asyncio
import atexit
import os
import sys
from contextvars import ContextVar
from threading import get_ident
from typing import Any, Final, Protocol

from trilogue.actors.protocol.errors import ClientClosed, TrilogueError, UsageError

NOT_OPEN = "this client is not open yet: use `async with Client(...) as client:`"
CLOSED = "this client was closed: open a new one"
OTHER_LOOP = (
    "this client belongs to the event loop in which it was opened, and was called from elsewhere: use SyncClient, which may be "
    "called from any thread, or asyncio.run_coroutine_threadsafe(client.send(...), loop)"
)
LOOP_ENDED = (
    "this client was closed with the event loop in which it was opened: open a new one in each asyncio.run, or use SyncClient"
)

pid = os.getpid()
ray_is_inherited = False
"""True if this process was forked from a process that was connected to Ray. Any Ray call would then hang."""


def new_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def check(owner: int | None) -> None:
    """Raise `UsageError` unless this process is `owner`, the pid that opened the client (None if it was never opened)."""
    if owner is not None and owner != pid:
        raise UsageError(f"this client belongs to process {owner}: make a new one after the fork")


def _begin_child() -> None:
    global pid, ray_is_inherited
    pid = os.getpid()
    ray = sys.modules.get("ray")
    if ray is not None and hasattr(ray, "is_initialized") and ray.is_initialized():
        ray_is_inherited = True
        atexit.unregister(ray.shutdown)  # `ray.shutdown` would hang when the child exits.


os.register_at_fork(after_in_child=_begin_child)


class ClientOwner:
    def __init__(self) -> None:
        self.is_open = False
        self.is_shut = False
        self.end: TrilogueError = ClientClosed(CLOSED)  # Why the client is shut.
        self.pid: int | None = None
        self.thread = 0

    def begin(self) -> None:
        self.pid = pid
        self.thread = get_ident()
        self._loop = asyncio.get_running_loop()

    def check_open(self) -> None:
        """Raise unless the client is open and the caller runs in its process and event loop."""
        if self.is_open and self.pid == pid and self.thread == get_ident() and self._loop.is_running():
            return
        self.check_process()
        if self.is_shut:
            raise type(self.end)(*self.end.args)
        if not self.is_open:
            raise UsageError(NOT_OPEN)
        self.check_loop()

    def new_future(self) -> asyncio.Future[Any]:
        """Call `check_open`, and return a future of the client's loop. Each message passes here, so it has a short path."""
        try:
            if self.is_open and asyncio.get_running_loop() is self._loop:  # asyncio forgets the running loop in a fork's child.
                return asyncio.Future()
        except RuntimeError:
            pass
        self.check_open()
        return self._loop.create_future()

    def check_loop(self) -> None:
        self.check_process()
        if self.pid is not None and (get_ident() != self.thread or not self._loop.is_running()):
            raise UsageError(OTHER_LOOP)

    def check_process(self) -> None:
        check(self.pid)

    @property
    def is_inherited(self) -> bool:
        return self.pid is not None and self.pid != pid


class RunningHandler(Protocol):
    def check_write(self, what: str) -> None:
        """Raise `UsageError` unless the running code may make this write through a client."""


running_handler: Final = ContextVar[RunningHandler | None]("running_handler", default=None)


def check_write(what: str) -> None:
    """Raise `UsageError` in a handler's own code, outside of its steps."""
    if (handler := running_handler.get()) is not None:
        handler.check_write(what)
