"""Serves a gateway's sync streams, and does their periodic work. Rules:

1. A stream begins at once, and survives takeovers and divisions. It ends when the gateway has lost the whole system, so that
   its client can try another gateway.
2. The search for trims has a fixed rate, so its cost does not grow with the number of rooms.
"""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Awaitable, Callable, Collection
from itertools import count
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.ids import POSITIONS, check_session
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import RETRY_SOON, BadRequest, query_of
from trilogue.gateway.sessions.live import LiveReader
from trilogue.gateway.sync import summary
from trilogue.gateway.sync.output import Flusher
from trilogue.gateway.sync.presence import GatewayPresence
from trilogue.gateway.sync.rooms import Rooms
from trilogue.gateway.sync.stream import OpeningQueue, SyncStream

logger = logging.getLogger(__name__)

OFFLINE_TICKS_MAX: Final = 16
TICK_S: Final = 0.5
CLASSES_S: Final = 1.5
CHECKED_ROOMS_PER_TICK: Final = 50
CHECK_ROUND_TICKS_MIN: Final = 10
_OFFLINE: Final = "the gateway cannot reach the system: try again"

type ClassNames = Callable[[], Awaitable[Collection[str]]]  # Returns the names of the actor classes.


class SyncHub:
    """The sync streams that use one client. `open_client` returns further clients."""

    def __init__(self, client: Client, open_client: Callable[[], Awaitable[Client]], class_names: ClassNames) -> None:
        self._class_names = class_names
        self._client = client
        self._links = parts_of(client).links
        self._tasks = Tasks(lambda name, error: logger.error("%s has ended", name, exc_info=error))
        self._clock = asyncio.get_running_loop().time
        self._rooms = Rooms(parts_of(client), open_client, self._tasks, self._clock)
        self._flusher = Flusher()
        self.presence = GatewayPresence(self._links, self._tasks, self._flusher)
        self._turns = OpeningQueue()
        self._streams: set[SyncStream] = set()
        self._is_ticking = False
        self._is_closed = False

    @property
    def room_count(self) -> int:
        return len(self._rooms)

    async def prepare(self, call: AdmittedRequest) -> None:
        """Check a request before its response begins. Raises `BadRequest` or `TrilogueError`."""
        query_of(call.request, ["live", "cursor"])
        summary.buckets_of(call.request.headers, self._system)
        check_session(POSITIONS + call.rights.name)
        await self._links.layout()
        await self._note_classes()
        await call.access.refresh()
        if self._is_offline:
            raise BadRequest(503, _OFFLINE, RETRY_SOON)

    async def serve(self, call: AdmittedRequest, reader: LiveReader) -> BadRequest | TrilogueError | None:
        """Send events until `reader` ends. Return the error that has ended it, if any."""
        if self._is_closed:
            return None
        self._begin_ticking()
        stream = SyncStream(call, reader, self._rooms, self._flusher, self._turns, self._system)
        self._streams.add(stream)
        try:
            with self.presence.connected(call.rights.name):
                await stream.run()
        finally:
            self._streams.discard(stream)
        return stream.error

    async def prepare_presence(self, call: AdmittedRequest) -> None:
        await self.presence.prepare(call)
        if self._is_offline:
            raise BadRequest(503, _OFFLINE, RETRY_SOON)
        self._begin_ticking()

    def _begin_ticking(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self._tasks.spawn(self._tick(), "the maintenance of sync streams")
            self._tasks.spawn(self._watch_classes(), "the actor classes of sync streams")

    async def close(self) -> None:
        """End all background work. The caller ends the streams' readers."""
        self._is_closed = True
        await self._rooms.close()

    @property
    def _is_offline(self) -> bool:
        return self._is_closed or self._client.state.standing == "offline"

    @property
    def _system(self) -> str:
        routes = self._links.routes
        return hashlib.sha256(f"{routes.cluster} {routes.restores.restore_id or ''}".encode()).hexdigest()[:16]

    async def _note_classes(self) -> None:
        names = frozenset(await self._class_names())
        changed, self._rooms.class_names = names ^ self._rooms.class_names, names
        for stream in self._streams if changed else ():
            stream.classes_changed(changed)

    async def _watch_classes(self) -> None:
        while True:
            await asyncio.sleep(CLASSES_S)
            if self._streams:
                with contextlib.suppress(TrilogueError):
                    await self._note_classes()

    async def _tick(self) -> None:
        offline_ticks = 0
        for tick in count():
            await asyncio.sleep(TICK_S)
            now_s = self._clock()
            offline_ticks = offline_ticks + 1 if self._is_offline else 0
            for stream in self._streams:
                if offline_ticks > OFFLINE_TICKS_MAX:
                    stream.fail(BadRequest(503, _OFFLINE))
                stream.output.keep_alive(now_s)
            self.presence.tick(now_s)
            self._rooms.drop_unused()
            if tick % CHECK_ROUND_TICKS_MIN == 0:
                self._rooms.begin_checks()
            self._rooms.check_some(CHECKED_ROOMS_PER_TICK)
