"""Closes the clients that a program has left open, and fails the program if posts are lost.

- An event loop that shuts down, as at the end of `asyncio.run`, closes its clients. The others are closed when the process
  ends, after its other threads. That includes a child of `multiprocessing`.
- A pool stops its workers with SIGTERM, also after success. So a child of `multiprocessing` that has no handler for that signal
  closes its clients before it dies, unless the signal has interrupted a client or an event loop.
- If posts are lost, the error goes to standard error, and the exit code is 1, also for the parent of a pool (``lost_posts``).
"""

import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401  # uvloop needs it, and it cannot be imported once the program exits.
import contextlib
import logging
import os
import signal
import sys
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable
from types import FrameType
from typing import Final, Protocol

from trilogue.actors.runtime.lost_posts import AFTER_OTHER_FINALIZERS, FAILED, fail_after_python, pool_mark, say
from trilogue.actors.runtime.private_files import create_file

logger = logging.getLogger(__name__)

PRUNED_FROM_CLIENTS: Final = 16
_POOLS: Final = ("multiprocessing.pool", "concurrent.futures.process")


class WatchedClient(Protocol):
    """What this module needs from a client."""

    def _close_at_exit(self) -> None:
        """Close the client from outside its event loop. Raises if posts are lost, or have failed unseen."""

    @property
    def _is_abandoned(self) -> bool:
        """Whether the client can never be used again, and has nothing to send or to report."""


class _Process:
    def __init__(self) -> None:
        self.clients: dict[WatchedClient, None] = {}
        self.prune_at = PRUNED_FROM_CLIENTS
        self.has_hooks = False
        self.is_ending = False
        self.has_failed = False
        self.pool_mark = ""  # In a pool's worker, the file that reports a failure to its parent.


_process = _Process()
_inherited: list[_Process] = []  # Collecting a parent's clients would close its connections.


def _begin_child() -> None:
    global _process
    _inherited.append(_process)
    _process = _Process()
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_begin_child)


def watch(client: WatchedClient) -> None:
    """Watch a client that has just opened, until `close` has told the program about all its failures."""
    process = _process
    if len(process.clients) >= process.prune_at:
        for one in [*process.clients]:
            if one._is_abandoned:
                release(one)
        process.prune_at = max(PRUNED_FROM_CLIENTS, 2 * len(process.clients))
    process.clients[client] = None
    if not process.has_hooks:
        process.has_hooks = True
        close_first_at_exit()
        if (util := sys.modules.get("multiprocessing.util")) is not None:
            _hook_child(process)
            util.register_after_fork(process, _hook_child)  # A child may open a client while it imports the main module.


def release(client: WatchedClient) -> None:
    _process.clients.pop(client, None)


def close_first_at_exit() -> None:
    """Close the clients before the `atexit` handlers that exist so far run, such as the one that stops a launched system."""
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)


async def at_loop_shutdown(work: Callable[[], Awaitable[object]]) -> AsyncGenerator[None]:
    """Once started, await `work` when the loop closes its generators, which it does after all tasks have ended."""
    try:
        yield
    except GeneratorExit:
        await work()
        raise


class _LostPosts:
    """Stands for a closed client whose lost posts only a note has reported. The program may catch that note's exception."""

    _is_abandoned = False

    def __init__(self, error: Exception) -> None:
        self._error = error

    def _close_at_exit(self) -> None:
        raise self._error


def passes_on(error: BaseException | None, closing: Exception, *, has_lost_posts: bool) -> bool:
    """Return whether a `with` block should raise the error from `close`. Otherwise, add it to the block's own `error`."""
    if error is None or (isinstance(error, SystemExit) and error.code in (None, 0)):
        return True
    error.add_note("\n".join([f"and when the client closed: {closing}", *getattr(closing, "__notes__", ())]))
    logger.error("a client closed during %s: %s", type(error).__name__, _text_of(closing))  # A handler may ignore the note.
    if has_lost_posts and not isinstance(error, SystemExit) and _LostPosts not in map(type, [*_process.clients]):
        watch(_LostPosts(closing))
    return False


def _text_of(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error)).rstrip()


def _close_all() -> bool:
    """Close the watched clients, and return whether posts were lost."""
    process = _process
    process.is_ending = True
    while process.clients:
        client, _ = process.clients.popitem()
        try:
            client._close_at_exit()
        except BaseException as error:  # Also Ctrl-C, which ends the waiting.
            process.has_failed = True
            say(f"this program's posts have failed, or were not sent: {_text_of(error)}")
    if process.has_failed and process.pool_mark:
        with contextlib.suppress(OSError):
            create_file(process.pool_mark)
    return process.has_failed


def _at_exit() -> None:
    if _close_all():
        fail_after_python()


# ---------------------------------------------------------------------- children of multiprocessing


def _hook_child(process: _Process) -> None:
    import multiprocessing.util

    if process is not _process:
        return
    multiprocessing.util.Finalize(None, _at_child_exit, exitpriority=AFTER_OTHER_FINALIZERS)
    if (parent := multiprocessing.parent_process()) is None:
        return
    if getattr(getattr(multiprocessing.current_process(), "_target", None), "__module__", "") in _POOLS:
        process.pool_mark = pool_mark(parent.pid)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with contextlib.suppress(ValueError):  # Only the main thread may set a handler.
            signal.signal(signal.SIGTERM, _on_sigterm)


def _at_child_exit() -> None:
    import multiprocessing

    if multiprocessing.parent_process() is None:
        return
    if _close_all() and multiprocessing.get_start_method() != "spawn":  # Such a child goes on to `_at_exit`.
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
        os._exit(FAILED)


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_DFL)
    if _process.is_ending:
        return
    modules = {one.f_globals.get("__name__", "") for one, _ in traceback.walk_stack(frame)} - {__name__}
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        if not any(module.startswith("trilogue.client.") for module in modules):
            _close_all()
    signal.raise_signal(number)
