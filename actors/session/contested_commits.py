"""Serves CONTEST and BEGUN, as ``protocol.delivery.contests`` directs."""

from collections.abc import Iterable
from typing import Any

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.contests import CONTESTS_MAX, Begun, Contests
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.format.wire_messages import Code, MessageType
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.process import guarded
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import UnknownShape


class ContestedCommits:
    """Relays one partition's contests to the workers, and their answers to the clients."""

    def __init__(self, partition: OpenPartition, *, is_takeover: bool) -> None:
        self._partition = partition
        self._contests = Contests(partition.limits, partition.now_ms(), is_takeover=is_takeover)
        self._timer = Timer(guarded(lambda: self._respond(self._contests.open)))

    def contest(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve CONTEST."""
        if [*map(type, arguments)] != [str, str, int]:
            raise UnknownShape
        group, session, number = arguments
        check_session(group)
        self._partition.check_session(session)
        if len(self._contests.open) >= CONTESTS_MAX:
            connection.refuse(request, Code.UNAVAILABLE, "too many cancellations wait for the answers of workers")
            return
        question, workers = self._contests.ask(connection, request, group, session, number, self._partition.now_ms())
        for worker in workers:
            worker.send([MessageType.CONTESTED, [question]])
        self._respond([question.ticket])

    def begun(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve BEGUN."""
        if [*map(type, arguments)] != [str, str, list]:
            raise UnknownShape
        group, worker, items = arguments
        answers = [*map(_answer_of, items)]
        connection.reply(request, self._contests.answered(connection, group, worker, answers, self._partition.now_ms()))
        self._respond(dict(answers))

    def joined(self, connection: Connection, slot: WorkerSlot) -> None:
        """Note a worker's FEED request, before it gets a response."""
        if questions := self._contests.joined(connection, slot.group, slot.worker, self._partition.now_ms()):
            connection.send([MessageType.CONTESTED, questions])

    def lost(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._contests.lost(connection, self._partition.now_ms())

    def _respond(self, tickets: Iterable[int]) -> None:
        for contest in self._contests.due(tickets, self._partition.now_ms()):
            contest.source.reply(contest.request, contest.begun)
        if self._contests.open and not self._timer.is_set:
            self._timer.after(self._partition.limits.feed_tick_ms / 1000)


def _answer_of(item: Any) -> tuple[int, Begun]:
    match item:
        case [int(ticket), int(seq), str(timer), int(due_us)]:
            return ticket, Begun(seq, timer, due_us)
    raise UnknownShape
