"""A real store and real SessionActors in one event loop. By default they use neither files nor sockets."""

import os
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NoReturn

from trilogue import wire
from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net import dialling, in_memory
from trilogue.actors.protocol.layout import Layout, Layouts
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime.clocks import use_clock
from trilogue.actors.runtime.loop_thread import LoopThread
from trilogue.actors.runtime.process import embed
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store.actor import StoreActor
from trilogue.testing.crashes import NotSettled
from trilogue.testing.loops import ActorLoop
from trilogue.testing.memory_medium import MemoryDisk, MemoryMedium

STORE: Final = "store-1"
LOG_ID: Final = 7


class _MemoryJournal(Journal):
    def summarise(self, segment: int) -> Iterator[None]:
        """Do nothing. A segment's summary file only helps to reopen a journal, and this journal is never reopened."""
        return iter(())


class _MemoryStore(StoreActor):
    async def _open(self) -> Journal:
        config, medium = self._config, MemoryMedium(MemoryDisk(), Path(os.devnull))
        self._acceptor = self._acceptor_in(None)
        identity = open_identity(medium, cluster=config.cluster_id, log_id=config.log_id, fresh_store=uuid.uuid4().hex)
        return _MemoryJournal.open(medium, identity, self._held.replay)

    def _index_directory(self, journal: Journal) -> None:
        return None


class InProcessActors:
    """One store, and one SessionActor for each partition. With `directory`, the store keeps real files there."""

    def __init__(
        self,
        partitions: int,
        token: str,
        *,
        cluster: str,
        host: str = in_memory.HOST,
        directory: Path | None = None,
        generation: int = 0,
        salt: int = 0,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self.store_address = ""
        self.addresses: list[str] = []  # The SessionActors' addresses, by partition.
        self.layouts = Layouts(generation, Layout(partitions, generation), None, generation)
        self._token = token
        self._cluster = cluster
        self._salt, self._limits = salt, limits
        self._listen, self._directory = f"{host}:0", directory
        self._actors: list[StoreActor | SessionActor] = []

    async def start(self) -> None:
        config = StoreConfig(STORE, str(self._directory or os.devnull), allow_tmpfs=True, **self._shared_config())
        self._actors.append(store := (_MemoryStore if self._directory is None else StoreActor)(config))
        self.store_address = await store.ready()
        for log in self.layouts.logs:
            self.addresses.append(await (await self.start_writer(log)).ready())

    async def start_writer(self, log: int) -> SessionActor:
        name = f"session-{len(self._actors) - 1}"
        config = SessionConfig(name, stores=(STORE,), copies=1, min_copies=1, salt=self._salt, **self._shared_config())
        actor = SessionActor(config, self)
        self._actors.append(actor)
        with closing(await dialling.connect(await actor.ready(), self._token)) as connection:
            await connection.request(wire.Take(log, 0))
        return actor

    def _shared_config(self) -> dict[str, Any]:
        return {
            "cluster_id": self._cluster,
            "log_id": LOG_ID,
            "partitions": self.layouts.serving.partitions,
            "layouts": self.layouts.numbers if self.layouts.step else (),
            "token": self._token,
            "listen": self._listen,
            "limits": self._limits,
        }

    async def address_of(self, name: str) -> str:
        """Return the address of the only store. See `AddressBook`."""
        return self.store_address

    async def close(self) -> None:
        for actor in reversed(self._actors):
            await actor._server.close()

    def close_files(self) -> None:
        """Close the store's files and databases. Call this once the event loop has ended."""
        for actor in self._actors:
            if isinstance(actor, StoreActor):
                actor.close()


class MemoryBackend:
    """Runs `InProcessActors` in their own thread, on the clock `now_us`.

    If an actor must exit, its reason is added to `errors`. Raises `NotSettled` if the actors do not start within `timeout_s`.
    """

    def __init__(
        self, partitions: int, now_us: Callable[[], int], errors: list[str], timeout_s: float, salt: int, limits: Limits
    ) -> None:
        def end(reason: str) -> NoReturn:
            errors.append(reason)
            raise SystemExit(reason)

        def prepare() -> None:
            use_clock(now_us)
            embed(end)

        self.token = uuid.uuid4().hex
        self._actors = InProcessActors(partitions, self.token, cluster=uuid.uuid4().hex, salt=salt, limits=limits)
        self._thread = LoopThread("trilogue-test-actors", ActorLoop(), prepare)
        try:
            starting = self._thread.submit(self._actors.start())
            if not wait([starting], timeout_s if timeout_s < threading.TIMEOUT_MAX else None).done:
                actors = self._actors
                what = f"the SessionActor of partition {len(actors.addresses)}" if actors.store_address else "the store"
                raise NotSettled("\n".join([f"{what} has not started within {timeout_s:g} s", *errors]))
            starting.result()
        except BaseException:
            self.close()
            raise
        self.addresses = self._actors.addresses

    def close(self) -> None:
        self._thread.close(self._actors.close)
        self._actors.close_files()
