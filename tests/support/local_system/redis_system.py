"""A local system with some stores on real Redis servers, one server per store, and faults to inject into those servers."""

import os
import signal
from pathlib import Path
from types import TracebackType

import redis

from history_checker import StoreContents
from history_checker.redis_logs import read_redis_store
from local_system.system import LocalSystem
from redis_server import RestartableServer

DURABLE = {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction"}
PASSWORD = "correct-horse-battery-staple"


class RedisSystem(LocalSystem):
    """`kinds` lists each store's storage backend in order: "redis" or "files". All servers require a password."""

    def __init__(
        self,
        partitions: int,
        binary: Path,
        kinds: tuple[str, ...],
        up_options: tuple[str, ...] = (),
        settings: dict[str, str] = DURABLE,
    ) -> None:
        super().__init__(partitions, up_options)
        self.environment["TRILOGUE_REDIS_PASSWORD"] = PASSWORD
        self.servers: dict[str, RestartableServer] = {}
        for number, kind in enumerate(kinds, 1):
            name = f"store-{number}"
            if kind == "redis":
                self.servers[name] = RestartableServer(
                    binary, self.root / f"redis-{number}", {**settings, "requirepass": PASSWORD}
                )
                url = f"redis://{self.servers[name].address}/0"
            else:
                url = f"file://{self.data / name}"
            self._up_options += ("--store", url)

    def __enter__(self) -> RedisSystem:
        for server in self.servers.values():
            server.start()
        super().__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            super().__exit__(kind, error, trace)
        finally:
            for server in self.servers.values():
                server.kill()

    def client_of(self, store: str) -> redis.Redis:
        """Return a client of the store's Redis server."""
        return self.servers[store].admin()

    def contents_of(self, store: Path) -> StoreContents:
        """Read the store's contents with the checker's parser."""
        if store.name in self.servers:
            return read_redis_store(self.client_of(store.name), store.name)
        return super().contents_of(store)

    def empty(self, store: str) -> None:
        """Delete all the store's data on its server with FLUSHALL."""
        self.client_of(store).flushall()

    def delete_directory(self, store: str) -> None:
        """Delete both the store's Redis keys and its local directory."""
        if store in self.servers:
            self.empty(store)
        super().delete_directory(store)

    def pause_server(self, store: str) -> None:
        """Pause the store's server. Its connections stay open but unresponsive."""
        os.kill(self.servers[store].pid, signal.SIGSTOP)

    def let_server_go_on(self, store: str) -> None:
        """Resume the store's server."""
        os.kill(self.servers[store].pid, signal.SIGCONT)
