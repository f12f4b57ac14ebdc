"""Runs event loops in a program whose threads gevent has replaced with greenlets.

- A loop waits through gevent, so the other greenlets run meanwhile.
- asyncio keeps the running loop for each thread of the operating system, which all greenlets share. Ours is visible only in its
  own greenlet. Otherwise no second loop could start, and Django would refuse every query as made from async code.
- Greenlets survive a fork, unlike threads. In the child, an inherited loop never runs again.
- Ctrl-C and `sys.exit` in a signal handler reach the main greenlet, even if they interrupt a loop.

Only clients run this way. Actors and workers need real threads: they block on disks and in users' code.
"""

import asyncio
import contextlib
import importlib
import os
import selectors
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.forks import keep_loop_from_children


def are_threads_green() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def require_real_threads(what: str) -> None:
    """Raise `UsageError` if gevent has patched `threading`. `what` is the subject of the message."""
    if are_threads_green():
        raise UsageError(
            f"{what} needs real threads, and gevent has patched this process: run it in a process without gevent, "
            "and connect from here with SyncClient"
        )


def require_running_threads(what: str) -> None:
    """Raise `UsageError` if no other thread can run while the running loop waits. `what` is the subject of the message."""
    if are_threads_green() and type(asyncio.get_running_loop()).__module__.partition(".")[0] == "uvloop":
        raise UsageError(f"{what} needs a thread, which uvloop blocks under gevent: use SyncClient, or asyncio's own loop")


class _AsyncioState:
    """The part of a thread's asyncio state that is set aside: a loop's while others run, and the others' while it runs."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._hooks: tuple[Any, ...] = (None, None)
        self._task: object = None

    def swap(self) -> None:
        loop = asyncio._get_running_loop()
        hooks = sys.get_asyncgen_hooks()
        task = _swap_task(loop, None)
        asyncio._set_running_loop(self._loop)
        _swap_task(self._loop, self._task)
        sys.set_asyncgen_hooks(*self._hooks)
        self._loop = loop
        self._hooks = hooks
        self._task = task


def _swap_task(loop: asyncio.AbstractEventLoop | None, task: object) -> object:
    tasks: Any = asyncio.tasks
    return tasks._swap_current_task(loop, task) if loop is not None else None


_states: dict[object, _AsyncioState] = {}  # by the greenlet of each loop
_traced_hubs: set[object] = set()  # Each thread has its own hub and its own trace function.


def _on_switch(previous: Callable[..., object] | None, event: str, greenlets: tuple[object, object]) -> None:
    for one in greenlets:  # first the origin, then the target
        if (state := _states.get(one)) is not None:
            state.swap()
    if previous is not None:
        previous(event, greenlets)


def _new_selector(gevent: Any) -> selectors.BaseSelector:
    selector: Any = importlib.import_module("gevent.selectors").GeventSelector()
    select = selector.select
    pid = os.getpid()

    def select_in_parent(timeout: float | None = None) -> Any:
        events = select(timeout)
        while os.getpid() != pid:
            gevent.get_hub().switch()  # Nothing switches back.
        return events

    selector.select = select_in_parent
    return selector  # type: ignore[no-any-return]


@contextlib.contextmanager
def green_runner() -> Iterator[asyncio.Runner]:
    """Yield a runner for the current greenlet that follows this module's rules."""
    gevent = importlib.import_module("gevent")
    greenlet = importlib.import_module("greenlet")
    hub = gevent.get_hub()
    if hub not in _traced_hubs:
        _traced_hubs.add(hub)
        greenlet.settrace(partial(_on_switch, greenlet.gettrace()))
    current = greenlet.getcurrent()
    _states[current] = _AsyncioState()
    _states[current].swap()
    try:
        with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(_new_selector(gevent))) as runner:
            keep_loop_from_children(runner.get_loop())
            yield runner
    except (KeyboardInterrupt, SystemExit) as interrupt:
        hub.loop.run_callback(hub.parent.throw, interrupt)
        raise asyncio.CancelledError from None
    finally:
        _states.pop(current).swap()
