"""Reports this gateway's connected members to the SessionActors, and serves `GET /v1/presence` (``delivery.presence``).

A member is connected while it has a sync stream, and for `LINGER_S` longer, so a reconnection or the next poll changes nothing.
Each report returns the partition's *news*: who has come or gone on any gateway, and which rooms have other members. The gateway
lists a watched room once for all its watchers, and then only applies the news. So an idle member costs nothing, and an
idle watcher only the keep-alive of any live reader (``sessions.live``).
"""

import asyncio
import contextlib
import secrets
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.delivery.presence import TICK_S
from trilogue.actors.protocol.errors import InvalidRange, TrilogueError
from trilogue.actors.protocol.ids import POSITIONS, check_session
from trilogue.actors.runtime.tasks import Tasks, for_each
from trilogue.client.connection.links import Links
from trilogue.client.connection.routes import Divided
from trilogue.client.rooms import names_of, standings_of
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import COMMENT, BadRequest, flag_of, query_of
from trilogue.gateway.sessions.live import LiveReader
from trilogue.gateway.sync.events import event
from trilogue.gateway.sync.output import Flusher, Output

LINGER_S: Final = 2.0
REPORT_PAUSE_S: Final = 0.1
"""The shortest time between two reports to one partition."""
REQUEST_ROOMS_MAX: Final = 100
LISTS_AT_ONCE_MAX: Final = 16
QUEUE_BYTES_MAX: Final = 1024 * 1024
"""A watcher that is further behind is disconnected."""


@dataclass(eq=False, slots=True)
class _Watched:
    """A room, with or without those who have only joined it. `whole` is its first event, which is empty until it is listed."""

    session: str
    joined: bool
    watchers: dict[Output, LiveReader] = field(default_factory=dict)
    members: Collection[str] = ()
    connected: set[str] = field(default_factory=set)
    whole: bytes = b""

    def change(self, news: dict[str, bool]) -> None:
        came = sorted(name for name, is_connected in news.items() if is_connected and name not in self.connected)
        gone = sorted(name for name, is_connected in news.items() if not is_connected and name in self.connected)
        if self.whole and not came and not gone:
            return
        self.connected.symmetric_difference_update(came + gone)
        is_first = not self.whole
        self.whole = event(b"presence", {"session": self.session, "connected": sorted(self.connected)})
        change = self.whole if is_first else event(b"change", {"session": self.session, "came": came, "gone": gone})
        for output, reader in self.watchers.items():
            if output.queued_bytes > QUEUE_BYTES_MAX:
                reader.end()
            output.add(change)
            if is_first:
                reader.wake()


class _Reports:
    """What is still to be reported to one partition."""

    def __init__(self) -> None:
        self.changes: dict[str, bool] = {}
        self.is_due = asyncio.Event()


class GatewayPresence:
    """The tasks run only while there are members or watchers."""

    def __init__(self, links: Links, tasks: Tasks, flusher: Flusher) -> None:
        self._links = links
        self._tasks = tasks
        self._flusher = flusher
        self._id = secrets.randbits(62)
        self._streams = Counter[str]()  # It also has the lingering members.
        self._lingering = OrderedDict[str, float]()
        self._reports: dict[int, _Reports] = {}  # By log. Each has a task.
        self._watched: dict[tuple[str, bool], _Watched] = {}
        self._rooms_of: dict[str, set[_Watched]] = {}  # By member.
        self._listed_members = 0  # In all watched rooms.
        self._unlisted: set[_Watched] = set()
        self._news: dict[str, bool] = {}
        self._is_applying = False

    # ------------------------------------------------------------------ this gateway's members

    @contextlib.contextmanager
    def connected(self, member: str) -> Iterator[None]:
        """Count the member as connected during the block. The layout must be known."""
        if member not in self._streams:
            self._note(member, True)
        self._streams[member] += 1
        self._lingering.pop(member, None)
        try:
            yield
        finally:
            self._streams[member] -= 1
            if not self._streams[member]:
                self._lingering[member] = self._flusher.loop.time() + LINGER_S

    def tick(self, now_s: float) -> None:
        while self._lingering and next(iter(self._lingering.values())) <= now_s:
            member, _ = self._lingering.popitem(last=False)
            del self._streams[member]
            self._note(member, False)

    def _note(self, member: str, is_connected: bool) -> None:
        self._report_to_all()
        reports = self._reports[self._links.known_layout.log_of(POSITIONS + member)]
        reports.changes[member] = is_connected
        reports.is_due.set()

    def _report_to_all(self) -> None:
        for log in {*self._links.known_layout.logs}.difference(self._reports):
            self._reports[log] = _Reports()
            self._tasks.spawn(self._report(log), "the reports of presence")

    async def _report(self, log: int) -> None:
        reports, position = self._reports[log], None
        while self._streams or self._watched or reports.changes:
            reports.is_due.clear()
            changes = dict(islice(reports.changes.items(), self._links.limits.request_members_max))
            try:
                news = await self._links.ask(log, lambda news: news, wire.Present(log, self._id, changes, position))
            except Divided:
                self._report_to_all()
                for member, is_connected in reports.changes.items():
                    self._note(member, member in self._streams and is_connected)
                break
            except TrilogueError:
                await asyncio.sleep(TICK_S)
                continue
            reports.changes = {name: now for name, now in reports.changes.items() if changes.get(name) is not now}
            if position is None or position[0] != news.position[0]:
                log_of = self._links.known_layout.log_of
                reports.changes |= {name: True for name in self._streams if log_of(POSITIONS + name) == log}
            position = news.position
            self._take(news)
            await asyncio.sleep(REPORT_PAUSE_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0 if reports.changes else TICK_S - REPORT_PAUSE_S):
                    await reports.is_due.wait()
        del self._reports[log]

    # ------------------------------------------------------------------ watchers

    async def prepare(self, call: AdmittedRequest) -> None:
        """Check a request before its response begins. Raises `BadRequest` or `TrilogueError`."""
        query = query_of(call.request, ["session", "joined", "live"])
        sessions = [check_session(value) for name, value in query if name == "session"]
        if not 0 < len(sessions) <= REQUEST_ROOMS_MAX or dict(query).get("live", "sse") != "sse":
            raise BadRequest(400, f"give 1 to {REQUEST_ROOMS_MAX} sessions, and live=sse to get their changes too")
        flag_of(dict(query), "joined")
        await self._links.layout()
        await call.access.refresh()

    async def serve(self, call: AdmittedRequest, reader: LiveReader) -> None:
        """Send events about those of the request's sessions whose members it may list. A change of that right ends it."""
        query = query_of(call.request)
        sessions = {value for name, value in query if name == "session"}
        allowed = {session for session in sessions if call.access.may_list(session)}
        keys = [(session, flag_of(dict(query), "joined") and call.access.may_see_joined(session)) for session in allowed]
        rooms = [self._watched.setdefault(key, _Watched(*key)) for key in keys]
        output, is_live = Output(call, reader, self._flusher, is_poll=False), "live" in dict(query)
        for session in sessions - allowed:
            output.add(event(b"presence", {"session": session, "connected": []}))
        for room in rooms:
            room.watchers[output] = reader
            output.add(room.whole)
        if unlisted := [room for room in rooms if not room.whole]:
            output.add(COMMENT)  # A client takes a silent beginning for a proxy that buffers.
            output.unpaid_requests += len(unlisted)
            self._unlisted.update(unlisted)
        self._report_to_all()
        self._apply_soon()

        def access_changed(changed: Collection[str]) -> None:
            if any(call.access.may_list(session) != (session in allowed) for session in sessions.intersection(changed)):
                reader.end()

        try:
            with call.access.watching(access_changed):
                while not reader.is_over and (is_live or output.queued_bytes or not all(room.whole for room in rooms)):
                    await output.write_or_wait()
                    output.keep_alive(self._flusher.loop.time())
        finally:
            for room in rooms:
                del room.watchers[output]
                if not room.watchers:
                    del self._watched[room.session, room.joined]
                    self._unlisted.discard(room)
                    self._set_members(room, ())

    def _take(self, news: wire.PresenceNews) -> None:
        if news.members is None:
            self._unlisted.update(self._watched.values())
        elif self._watched:
            self._news |= news.members
            keys = ((room, joined) for room in news.rooms for joined in (False, True))
            self._unlisted.update(filter(None, map(self._watched.get, keys)))
        self._apply_soon()

    def _apply_soon(self) -> None:
        if not self._is_applying and (self._news or self._unlisted):
            self._is_applying = True
            self._tasks.spawn(self._apply(), "the presence in watched rooms")

    async def _apply(self) -> None:
        """News that arrives during a listing may be newer than it, and is therefore applied afterwards."""
        while self._news or self._unlisted:
            news, self._news = self._news, {}
            by_room: dict[_Watched, dict[str, bool]] = {}
            for member, is_connected in news.items():
                for room in self._rooms_of.get(member, ()):
                    by_room.setdefault(room, {})[member] = is_connected
            for room, changes in by_room.items():
                room.change(changes)
            unlisted, self._unlisted = self._unlisted, set()
            await for_each(unlisted, self._list, min(len(unlisted), LISTS_AT_ONCE_MAX))
            await asyncio.sleep(REPORT_PAUSE_S)
        self._is_applying = False

    async def _list(self, room: _Watched) -> None:
        links, most = self._links, self._links.limits.watched_members_max
        try:
            names = await names_of(links, room.session, "", most + 1, room.joined)
            standings = await standings_of(links, room.session, names)
            if self._listed_members + len(names) - len(room.members) > most:
                raise InvalidRange(f"the watched rooms would have more than {most} members")
        except TrilogueError:
            for reader in room.watchers.values():
                reader.end()
            return
        if room.watchers:
            self._set_members(room, [*names])
            present = {name: seen == wire.CONNECTED for name, (_, seen) in standings.items()}
            room.change(dict.fromkeys(room.connected, False) | present)

    def _set_members(self, room: _Watched, members: Collection[str]) -> None:
        for member in room.members:
            self._rooms_of[member].remove(room)
            if not self._rooms_of[member]:
                del self._rooms_of[member]
        for member in members:
            self._rooms_of.setdefault(member, set()).add(room)
        self._listed_members += len(members) - len(room.members)
        room.members = members
