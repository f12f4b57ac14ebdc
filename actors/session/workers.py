"""Serves a partition's workers: their feed (``protocol.delivery.feeds``), ``delivery.contests``, and read-only calls.

A read-only call is relayed to the worker that owns the actor's share. Nothing is written to the log.

- After a call arrives, the stores confirm that this SessionActor is still the writer. The SessionActor then reads the number of
  the durable actor's newest commit. The worker uses that commit or a later one. A read-only call therefore sees the effects of
  all calls that had returned before it began.
- Calls that arrive during such a confirmation wait, and share the next confirmation.
- If the worker is lost or gives up the share, its calls are refused temporarily, and their clients retry.
- The worker learns who calls. For a token with rights, the SessionActor determines that, whatever the request claims.
- If a caller withdraws a relayed call or disconnects, the call is withdrawn from its worker, which then does not begin it.
"""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Final, NamedTuple, cast

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.contests import CONTESTS_MAX, Begun, Contests
from trilogue.actors.protocol.delivery.feeds import FeedResponse, WorkerSlot
from trilogue.actors.protocol.delivery.shares import pack_shares
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.blocks import Messages
from trilogue.actors.protocol.format.handler_sessions import COMMITS, for_restricted, name_in_partition, plain_name
from trilogue.actors.protocol.format.marks import NO_SETBACKS
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_sender, check_session
from trilogue.actors.protocol.rights import caller_name
from trilogue.actors.protocol.sequencing.restricted_calls import name_refusal
from trilogue.actors.runtime.process import aligned_delay_s, guarded, spawn
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.status import BlockingCall

RELAYED_CALLS_MAX: Final = 65_536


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


class _Query(NamedTuple):
    caller: Connection
    request: int
    group: str
    session: str
    body: bytes
    sender: str
    is_restricted: bool


class ReadOnlyCalls:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._limits = partition.limits
        self._waiting: list[_Query] = []  # Bounded by each connection's limit on requests in progress.
        self._relayed: dict[int, tuple[Connection, _Query]] = {}  # {ticket: (worker, query)}
        self._ticket_of: dict[tuple[Connection, int], int] = {}  # The keys of `_relayed`, by (caller, request).
        self._tickets = count(1)
        self._timer = Timer(guarded(self.review))

    def query(self, caller: Connection, request: wire.Query) -> None:
        session, group, body = request.session, request.group, request.body
        sender, is_restricted = request.sender, request.is_restricted
        check_sender(sender)
        if (rights := caller.rights) is not None:
            sender, is_restricted = caller_name(rights, sender), True
        if is_restricted and (refusal := name_refusal(sender)):
            caller.refuse(request.id, Code.FORBIDDEN, refusal)
            return
        check_session(group)
        self._partition.check_session(session)
        if len(body) > self._limits.body_bytes_max:
            caller.refuse(
                request.id, Code.MESSAGE_TOO_LARGE, f"a call's arguments exceed {self._limits.body_bytes_max:,} bytes"
            )
            return
        if not self._waiting:
            spawn(self._relay_waiting(), "read-only calls")
        caller.owes(1)
        self._waiting.append(_Query(caller, request.id, group, session, body, sender, is_restricted))

    def answer(self, worker: Connection, message: wire.Answer) -> None:
        """Pass a worker's ANSWER on to the caller. Raises `ProtocolError` if the call was relayed to another worker."""
        ticket, outcome = message.ticket, message.outcome
        if ticket not in self._relayed:
            return
        asked_worker, query = self._relayed[ticket]
        if asked_worker is not worker:
            raise ProtocolError("an ANSWER names a call that was relayed to another worker")
        self._forget(ticket)
        if query.caller.writable:
            query.caller.reply(query.request, outcome if query.caller.rights is None else for_restricted(outcome))
        else:
            query.caller.refuse(query.request, Code.OVERLOADED, "the caller does not read its responses")

    def withdraw(self, caller: Connection, message: wire.Withdraw) -> None:
        if (ticket := self._ticket_of.get((caller, message.ticket))) is not None:
            self._withdraw(ticket)

    def _withdraw(self, ticket: int) -> None:
        worker, _ = self._relayed[ticket]
        worker.send(wire.Withdraw(ticket))
        self._forget(ticket)

    def _forget(self, ticket: int) -> None:
        if (relayed := self._relayed.pop(ticket, None)) is not None:
            _, query = relayed
            self._ticket_of.pop((query.caller, query.request), None)

    def review(self) -> None:
        """Refuse the calls whose worker no longer owns the share, and drop those whose caller is gone."""
        for ticket, (worker, query) in [*self._relayed.items()]:
            if query.caller.closed or worker is not self._worker_of(query):
                self._withdraw(ticket)
                query.caller.refuse(query.request, Code.UNAVAILABLE, f"the worker of {query.group} has changed")
        if self._relayed:
            self._timer.after(self._limits.feed_tick_ms / 1000)

    async def _relay_waiting(self) -> None:
        while queries := self._waiting[: self._limits.subscribe_sessions_max]:
            try:
                await self._partition.log.confirm_epoch()
                numbers = await self._partition.heads([*map(self._commits_of, queries)])
                refusals = [*map(self._relay, queries, numbers)]
            except Unavailable as error:
                refusals = [str(error)] * len(queries)
            for query, refusal in zip(queries, refusals, strict=True):
                if refusal:
                    query.caller.refuse(query.request, Code.UNAVAILABLE, refusal)
                query.caller.owes(-1)
            del self._waiting[: len(queries)]
            self._timer.after(self._limits.feed_tick_ms / 1000)

    def _commits_of(self, query: _Query) -> str:
        name = f"{COMMITS}{query.group}/{plain_name(query.session)}"
        return name_in_partition(name, self._partition.number, self._partition.partitions)

    def _worker_of(self, query: _Query) -> Connection | None:
        return cast("Connection | None", self._partition.feeds.owner(query.group, query.session))

    def _relay(self, query: _Query, number: int) -> str:
        """Send the call to its worker and return "", or return why that is impossible now."""
        worker = self._worker_of(query)
        if worker is None:
            return f"{query.group} has no worker"
        if not worker.writable or len(self._relayed) >= RELAYED_CALLS_MAX:
            return f"the worker of {query.group} is overloaded"
        ticket = next(self._tickets)
        self._relayed[ticket] = worker, query._replace(body=b"")
        self._ticket_of[query.caller, query.request] = ticket
        worker.send(wire.Asked(ticket, query.session, number, query.body, query.sender, query.is_restricted))
        return ""
