"""Asks a group's workers what they have begun in a session, before a client cancels one of its events. Pure.

A commit does not show that a brief call is running. So the client first *contests* the commit that it has read.

- **All are asked.** Every connected worker of the group is asked, because a former owner of the session may still run its call.
- **No start without a claim.** A worker reports what it began last. It then begins no event on the contested commit without a
  claim. That claim and the cancellation need the same commit number, so only one of them is stored.
- **Newcomers.** A worker that connects gets the contests of the last `KEPT_MS` before any work, because their clients may not
  have written.
- **Reconnection.** After a takeover, and after the loss of a worker's connection, responses wait briefly, so that live workers
  can reconnect.
- **Silence.** A worker that has owed an answer for twice `feed_silent_ms` counts as crashed until it answers again.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.wire import Question

KEPT_MS: Final = 60_000
CONTESTS_MAX: Final = 8_192
"""The most contests that are kept. Their questions fit into one wire message."""


class Begun(NamedTuple):
    seq: int = 0
    timer: str = ""
    due_us: int = 0


@dataclass(slots=True, eq=False)
class Contest:
    source: Any
    request: int
    group: str
    question: Question
    asked_ms: int
    begun: list[Begun] = field(default_factory=list)


@dataclass(slots=True)
class _Worker:
    group: str
    name: str
    owed: dict[int, Question] = field(default_factory=dict)  # By ticket, only for open contests.
    silent_since_ms: int | None = None


class Contests:
    """The contests of one partition. A *source* is a connection. Call `due` regularly while any are `open`."""

    def __init__(self, limits: Limits, now_ms: int, *, is_takeover: bool) -> None:
        self.open: dict[int, Contest] = {}
        self._kept: OrderedDict[int, Contest] = OrderedDict()
        self._workers: dict[Hashable, _Worker] = {}
        self._tickets = count(1)
        self._limits = limits
        self._reconnected_ms = now_ms + limits.feed_silent_ms * is_takeover

    def ask(self, source: Any, request: int, group: str, session: str, number: int, now_ms: int) -> tuple[Question, list[Any]]:
        """Open a contest. Return its question, and the workers that must get it."""
        question = Question(next(self._tickets), session, number)
        self.open[question.ticket] = self._kept[question.ticket] = Contest(source, request, group, question, now_ms)
        if len(self._kept) > CONTESTS_MAX:
            self._kept.popitem(last=False)
        asked = {connection: worker for connection, worker in self._workers.items() if worker.group == group}
        for worker in asked.values():
            _owes(worker, question, now_ms)
        return question, [*asked]

    def joined(self, source: Hashable, group: str, name: str, now_ms: int) -> list[Question]:
        """Note a worker's request for work, and return the questions that it must get first."""
        if source in self._workers:
            return []
        worker = self._workers[source] = _Worker(group, name)
        recent = [one.question for one in self._kept.values() if one.group == group and now_ms - one.asked_ms < KEPT_MS]
        for question in recent:
            if question.ticket in self.open:
                _owes(worker, question, now_ms)
        return recent

    def answered(
        self, source: Hashable, group: str, name: str, answers: list[tuple[int, Begun]], now_ms: int
    ) -> list[Question]:
        """Take answers by ticket. A source that is no worker's answers for the blocked ones, and gets their open questions."""
        for ticket, begun in answers:
            if ticket in self.open and begun not in self.open[ticket].begun:
                self.open[ticket].begun.append(begun)
        own = self._workers.get(source)
        workers = [own] if own else [one for one in self._workers.values() if (one.group, one.name) == (group, name)]
        for worker in workers:
            for ticket, _ in answers:
                worker.owed.pop(ticket, None)
            worker.silent_since_ms = now_ms if worker.owed else None
        return [] if own else [*{question: None for worker in workers for question in worker.owed.values()}]

    def lost(self, source: Hashable, now_ms: int) -> None:
        if self._workers.pop(source, None) is not None:
            self._reconnected_ms = max(self._reconnected_ms, now_ms + self._limits.feed_tick_ms)

    def due(self, tickets: Iterable[int], now_ms: int) -> list[Contest]:
        """Close and return those of these contests that wait for no worker any more."""
        if now_ms < self._reconnected_ms:
            return []
        crashed_ms = now_ms - 2 * self._limits.feed_silent_ms
        owing = [one for one in self._workers.values() if one.silent_since_ms is not None and one.silent_since_ms > crashed_ms]
        closed = [ticket for ticket in tickets if ticket in self.open and not any(ticket in one.owed for one in owing)]
        for worker in self._workers.values():
            for ticket in closed:
                worker.owed.pop(ticket, None)
        return [*map(self.open.pop, closed)]


def _owes(worker: _Worker, question: Question, now_ms: int) -> None:
    worker.owed[question.ticket] = question
    if worker.silent_since_ms is None:
        worker.silent_since_ms = now_ms
