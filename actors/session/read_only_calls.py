"""Relays calls of read-only methods to the worker that owns the actor's share. Nothing is written to the log.

- After a call arrives, the stores confirm that this SessionActor is still the writer. The SessionActor then reads the number of
  the durable actor's newest commit. The worker uses that commit or a later one. A read-only call therefore sees the effects of
  all calls that had returned before it began.
- Calls that arrive during such a confirmation wait, and share the next confirmation.
- If the worker is lost or gives up the share, its calls are refused temporarily, and their clients retry.
- The worker learns who calls. For a token with rights, the SessionActor determines that, whatever the request claims.
- If a caller withdraws a relayed call or disconnects, the call is withdrawn from its worker, which then does not begin it.
"""

from itertools import count
from typing import Final, NamedTuple, cast

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.handler_sessions import COMMITS, for_restricted, name_in_partition, plain_name
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_sender, check_session
from trilogue.actors.protocol.rights import caller_name
from trilogue.actors.protocol.sequencing.restricted_calls import name_refusal
from trilogue.actors.runtime.process import guarded, spawn
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition

RELAYED_CALLS_MAX: Final = 65_536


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
                self._forget(ticket)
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
