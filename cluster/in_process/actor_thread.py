"""A thread that stands in for an actor's process. Rules:

1. An actor that must exit sends nothing more: all its connections are dropped before any other callback runs.
2. Its files are closed and its directory is unlocked before its successor starts.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NoReturn, Protocol
from weakref import WeakSet

from trilogue.actors.net.connection import Connection
from trilogue.actors.runtime.loop_thread import LoopThread, run_inline
from trilogue.actors.runtime.process import embed
from trilogue.actors.store.actor import StoreActor

logger = logging.getLogger(__name__)


class Actor(Protocol):
    async def ready(self) -> str: ...


class _Loop(asyncio.SelectorEventLoop):
    """A loop that can drop all its sockets at once."""

    def __init__(self) -> None:
        super().__init__()
        self.is_cut_off = False
        self._connections: WeakSet[Connection] = WeakSet()
        self._servers: list[asyncio.Server] = []

    def cut_off(self) -> None:
        self.is_cut_off = True
        while self._servers:
            self._servers.pop().close()
        for connection in [*self._connections]:
            connection.abort()

    def _tracked(self, factory: Callable[[], Connection]) -> Callable[[], Connection]:
        def create() -> Connection:
            if self.is_cut_off:
                raise ConnectionAbortedError("this actor has exited")
            self._connections.add(connection := factory())
            return connection

        return create

    async def create_connection(self, protocol_factory: Any, *arguments: Any, **options: Any) -> Any:
        return await super().create_connection(self._tracked(protocol_factory), *arguments, **options)

    async def create_server(self, protocol_factory: Any, *arguments: Any, **options: Any) -> Any:
        self._servers.append(server := await super().create_server(self._tracked(protocol_factory), *arguments, **options))
        return server

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if threading.main_thread().is_alive():
            try:
                return super().run_in_executor(executor, func, *args)
            except RuntimeError as error:
                if self.is_cut_off or "shutdown" not in str(error):
                    raise
            if executor is not None:  # The main thread is just ending the pools. Their last jobs must not overlap this one.
                executor.shutdown()
        # Python ends all thread pools with the main thread, but other threads and exit handlers may still use the system.
        return run_inline(self, func, *args)


def has_exited() -> bool:
    """Return whether the caller runs in the thread of an actor that has exited."""
    with contextlib.suppress(RuntimeError):
        return isinstance(loop := asyncio.get_running_loop(), _Loop) and loop.is_cut_off
    return False


class ActorThread:
    """Runs the actor that `create` returns. If the actor exits by itself, `on_exit` is called from another thread.

    `address` resolves once the actor serves, or to the error that prevents it.
    """

    def __init__(self, name: str, create: Callable[[], Actor], on_exit: Callable[[ActorThread], object]) -> None:
        self.name = name
        self.actor: Any = None
        self.exit_reason = ""
        self._on_exit = on_exit
        self._loop = _Loop()
        self._closing = threading.Lock()
        self._thread = LoopThread(f"trilogue-{name}", self._loop, lambda: embed(self._exit))
        self.address: Future[str] = self._thread.submit(self._start(create))
        self.submit = self._thread.submit

    async def _start(self, create: Callable[[], Actor]) -> str:
        self.actor = actor = create()
        return await actor.ready()

    def _exit(self, reason: str) -> NoReturn:
        if not self._loop.is_cut_off:
            self.exit_reason = reason
            self._loop.cut_off()
            logger.error("%s exits: %s", self.name, reason)
            threading.Thread(target=self._on_exit, args=(self,), name="trilogue-restart", daemon=True).start()
        raise SystemExit(reason)

    def close(self) -> None:
        """End the actor, as if its process were killed. A second call does nothing."""
        with self._closing:
            if self._loop.is_closed():
                return
            self._loop.call_soon_threadsafe(self._loop.cut_off)
            self._thread.close(self._finish, timeout_s=None)

    async def _finish(self) -> None:
        await asyncio.sleep(0)  # Aborted transports close their sockets in the next iteration.
        with contextlib.suppress(RuntimeError):  # A store may still be opening its journal in the default executor.
            await self._loop.shutdown_default_executor()
        if isinstance(self.actor, StoreActor):
            self.actor.close()
