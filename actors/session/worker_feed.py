"""Serves workers' FEED, DISMISS and BLOCKED (``protocol.delivery.feeds``), and CONTEST and BEGUN (``delivery.contests``)."""

from collections.abc import Callable, Iterable

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.contests import CONTESTS_MAX, Begun, Contests
from trilogue.actors.protocol.delivery.feeds import FeedResponse, WorkerSlot
from trilogue.actors.protocol.delivery.shares import pack_shares
from trilogue.actors.protocol.format.blocks import Messages
from trilogue.actors.protocol.format.marks import NO_SETBACKS
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.process import aligned_delay_s, guarded
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.status import BlockingCall


def blocking_calls_in(partition: OpenPartition) -> dict[str, list[BlockingCall]]:
    found: dict[str, list[BlockingCall]] = {}
    for slot, session, since_ms in partition.feeds.blocking_calls:
        call = BlockingCall(worker=slot.worker, session=session, for_s=(partition.now_ms() - since_ms) / 1000)
        found.setdefault(slot.group, []).append(call)
    return found


class WorkerFeed:
    def __init__(self, partition: OpenPartition, on_request: Callable[[Connection, WorkerSlot], None]) -> None:
        self._on_request = on_request
        self._partition = partition
        self._feeds = partition.feeds
        self._timer = Timer(guarded(self._tick))

    def feed(self, connection: Connection, request: wire.Feed) -> None:
        partition = self._partition
        if refusal := partition.move.refusal:
            connection.refuse(request.id, Code.UNAVAILABLE, refusal)
            return
        slot = WorkerSlot(request.group, request.worker, request.place, request.places)
        self._on_request(connection, slot)
        above, patterns, committed, now_ms = request.above, request.patterns, partition.log.committed, partition.now_ms()
        self._respond(self._feeds.ask(connection, request.id, slot, above, committed, now_ms, connection.version, patterns))

    def dismiss(self, connection: Connection, request: wire.Dismiss) -> None:
        if isinstance(only := request.only, str):
            self._respond(self._feeds.dismiss_named(request.group, only, self._partition.now_ms()))
        else:
            self._respond(self._feeds.dismiss(request.group, connection if only else None, self._partition.now_ms()))
        connection.reply(request.id, None)

    def blocked(self, connection: Connection, request: wire.Blocked) -> None:
        self._feeds.blocked(request.group, request.worker, request.session, self._partition.now_ms())
        connection.reply(request.id, None)

    def committed(self, upto: int, messages: Messages) -> None:
        """Add the messages of the frames up to `upto`. Call this only while the feed is in use (`Feeds.is_kept`)."""
        partition = self._partition
        self._respond(self._feeds.committed(upto, messages, partition.now_ms(), partition.cutter.log_bytes))

    def lost(self, connection: Connection) -> None:
        self._respond(self._feeds.lost(connection, self._partition.now_ms()))

    def _tick(self) -> None:
        self._respond(self._feeds.tick(self._partition.now_ms()))

    def _respond(self, responses: list[FeedResponse]) -> None:
        for connection, request, turn, upto, pages, shares in responses:
            setbacks = None if self._partition.setbacks == NO_SETBACKS else self._partition.setbacks
            connection.reply(request, (turn, upto, pages, pack_shares(shares), setbacks))
        if self._feeds.is_kept and not self._timer.is_set:
            self._timer.after(aligned_delay_s(self._partition.limits.feed_tick_ms / 1000))


class ContestedCommits:
    def __init__(self, partition: OpenPartition, *, is_takeover: bool) -> None:
        self._partition = partition
        self._contests = Contests(partition.limits, partition.now_ms(), is_takeover=is_takeover)
        self._timer = Timer(guarded(lambda: self._respond(self._contests.open)))

    def contest(self, connection: Connection, request: wire.Contest) -> None:
        group, session = request.group, request.session
        check_session(group)
        self._partition.check_session(session)
        if len(self._contests.open) >= CONTESTS_MAX:
            connection.refuse(request.id, Code.UNAVAILABLE, "too many cancellations wait for the answers of workers")
            return
        question, workers = self._contests.ask(connection, request.id, group, session, request.number, self._partition.now_ms())
        for worker in workers:
            worker.send(wire.Contested([question]))
        self._respond([question.ticket])

    def begun(self, connection: Connection, request: wire.Begun) -> None:
        answers = [(ticket, Begun(seq, timer, due_us)) for ticket, seq, timer, due_us in request.answers]
        now_ms = self._partition.now_ms()
        connection.reply(request.id, self._contests.answered(connection, request.group, request.worker, answers, now_ms))
        self._respond(dict(answers))

    def joined(self, connection: Connection, slot: WorkerSlot) -> None:
        if questions := self._contests.joined(connection, slot.group, slot.worker, self._partition.now_ms()):
            connection.send(wire.Contested(questions))

    def lost(self, connection: Connection) -> None:
        self._contests.lost(connection, self._partition.now_ms())

    def _respond(self, tickets: Iterable[int]) -> None:
        for contest in self._contests.due(tickets, self._partition.now_ms()):
            contest.source.reply(contest.request, contest.begun)
        if self._contests.open and not self._timer.is_set:
            self._timer.after(self._partition.limits.feed_tick_ms / 1000)
