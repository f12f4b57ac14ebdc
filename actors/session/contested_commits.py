"""Serves CONTEST and BEGUN, as ``protocol.delivery.contests`` directs."""

from collections.abc import Iterable

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.contests import CONTESTS_MAX, Begun, Contests
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.process import guarded
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition


class ContestedCommits:
    """Relays one partition's contests to the workers, and their answers to the clients."""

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
        """Note a worker's FEED request, before it gets a response."""
        if questions := self._contests.joined(connection, slot.group, slot.worker, self._partition.now_ms()):
            connection.send(wire.Contested(questions))

    def lost(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._contests.lost(connection, self._partition.now_ms())

    def _respond(self, tickets: Iterable[int]) -> None:
        for contest in self._contests.due(tickets, self._partition.now_ms()):
            contest.source.reply(contest.request, contest.begun)
        if self._contests.open and not self._timer.is_set:
            self._timer.after(self._partition.limits.feed_tick_ms / 1000)
