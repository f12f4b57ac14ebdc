"""Serves handler workers' FEED, DISMISS and BLOCKED requests, as ``protocol.delivery.feeds`` directs."""

from collections.abc import Callable, Sequence
from typing import Any

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.feeds import FeedResponse, WorkerSlot
from trilogue.actors.protocol.delivery.shares import pack_shares
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.format.setbacks import NO_SETBACKS
from trilogue.actors.protocol.format.wire_messages import Code
from trilogue.actors.runtime.process import aligned_delay_s, guarded
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import UnknownShape
from trilogue.actors.status import BlockingCall

_FEED_TYPES = [[above, str, str, int, int, bytes] for above in (int, type(None))]


def blocking_calls_in(partition: OpenPartition) -> dict[str, list[BlockingCall]]:
    """Return the calls that block the partition's workers, by group, for status output."""
    found: dict[str, list[BlockingCall]] = {}
    for slot, session, since_ms in partition.feeds.blocking_calls:
        call = BlockingCall(worker=slot.worker, session=session, for_s=(partition.now_ms() - since_ms) / 1000)
        found.setdefault(slot.group, []).append(call)
    return found


class WorkerFeed:
    """Sends one partition's newly committed runs to the workers that own their shares."""

    def __init__(self, partition: OpenPartition, on_request: Callable[[Connection, WorkerSlot], None]) -> None:
        self._on_request = on_request
        self._partition = partition
        self._feeds = partition.feeds
        self._timer = Timer(guarded(self._tick))

    def feed(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve FEED."""
        if [*map(type, arguments)] not in _FEED_TYPES:
            raise UnknownShape
        above, group, worker, place, places, patterns = arguments
        if places <= 0:
            raise UnknownShape
        partition = self._partition
        if refusal := partition.move.refusal:
            connection.refuse(request, Code.UNAVAILABLE, refusal)
            return
        slot = WorkerSlot(group, worker, place, places)
        self._on_request(connection, slot)
        committed, now_ms = partition.log.committed, partition.now_ms()
        self._respond(self._feeds.ask(connection, request, slot, above, committed, now_ms, connection.version, patterns))

    def dismiss(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve DISMISS."""
        match arguments:
            case [str(group), bool(alone)]:
                self._respond(self._feeds.dismiss(group, connection if alone else None, self._partition.now_ms()))
                connection.reply(request, None)
            case [str(group), str(worker)]:
                self._respond(self._feeds.dismiss_named(group, worker, self._partition.now_ms()))
                connection.reply(request, None)
            case _:
                raise UnknownShape

    def blocked(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve BLOCKED."""
        match arguments:
            case [str(group), str(worker), str(session)]:
                self._feeds.blocked(group, worker, session, self._partition.now_ms())
                connection.reply(request, None)
            case _:
                raise UnknownShape

    def committed(self, upto: int, runs: Sequence[Run]) -> None:
        """Add the runs of the frames up to `upto` to the feed. Call this only while the feed is in use (`Feeds.is_kept`)."""
        partition = self._partition
        self._respond(self._feeds.committed(upto, runs, partition.now_ms(), partition.cutter.log_bytes))

    def lost(self, connection: Connection) -> None:
        """Hand the shares of the workers on this closed connection to others."""
        self._respond(self._feeds.lost(connection, self._partition.now_ms()))

    def _tick(self) -> None:
        self._respond(self._feeds.tick(self._partition.now_ms()))

    def _respond(self, responses: list[FeedResponse]) -> None:
        for connection, request, turn, upto, pages, shares in responses:
            response: list[object] = [turn, upto, pages, pack_shares(shares)]
            if self._partition.setbacks != NO_SETBACKS:
                response.append(self._partition.setbacks)
            connection.reply(request, response)
        if self._feeds.is_kept and not self._timer.is_set:
            self._timer.after(aligned_delay_s(self._partition.limits.feed_tick_ms / 1000))
