"""Serves the read-only calls that a partition's SessionActor relays to its worker."""

import asyncio
import contextlib
import decimal
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.runtime.tasks import Tasks, Timer
from trilogue.client.calls import tracer
from trilogue.client.calls.large_calls import BUSY, LOST, RUN, STEP, TOKEN_BYTES, unpack_step
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.commits.calls.call_messages import Party, kind_and_method
from trilogue.commits.calls.outcomes import describe_error
from trilogue.commits.chunked_log import is_manifest
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.workers.calls.handler_tasks import CALL_TASK, isolate
from trilogue.durable.workers.permits import AwaitedPool, Permits
from trilogue.durable.workers.rules.pending_events import awaits_decision
from trilogue.durable.workers.rules.scheduler import pool_with_reserves
from trilogue.durable.workers.value_transfers import HeldValues, StateLoader
from trilogue.values.collections.references import State
from trilogue.values.value_format import VALUE_BYTES_MAX, over_limit_text


@dataclass(eq=False)
class ReadOnlyServer:
    """Runs one partition's read-only calls.

    `_cached_state(session, number)` returns the `state` field of the session's commit `number` or a later one, if in memory.
    """

    _group: Group
    _access: PartitionAccess
    _tasks: Tasks
    _cached_state: Callable[[str, int], bytes | None]
    _permits: Permits
    _resources: Resources
    _states: StateLoader

    def __post_init__(self) -> None:
        access = self._access
        self._names = access.names_of(self._group.name)
        self._slots = AwaitedPool(pool_with_reserves(access.limits.calls_at_once_max, access.limits))
        self._waiting: dict[tuple[Connection, int], asyncio.Task[None]] = {}  # The calls that have not begun, by ticket.
        self._beginning = asyncio.Lock()
        self._yields_at_s = 0.0
        self._held = HeldValues(access.limits.held_pool_bytes)
        self._tick_s = access.limits.held_tick_ms / 1000
        self._ticker = Timer(self._tick)
        access.links.link(access.log).on_withdrawn = self._withdrawn

    def asked(self, connection: Connection, call: wire.Asked) -> None:
        """Start a read-only call that arrived in an ASKED message. The SessionActor limits how many such calls are pending."""
        ticket, session, party = call.ticket, call.session, Party(call.sender, call.is_restricted)
        body = call.body
        step = unpack_step(body) if body[:1] == STEP else None
        if step is not None:
            self._ticker.after(self._tick_s)
            if step.action != RUN:
                connection.send(wire.Answer(ticket, self._held.respond(session, step, party.is_restricted)))
                return
            if (held := self._held.begin_call(session, step.token)) is None:
                connection.send(wire.Answer(ticket, LOST))
                return
            body = held
        answering = self._answer(connection, ticket, session, call.number, body, party)
        task = self._waiting[connection, ticket] = self._tasks.spawn(answering, f"{CALL_TASK}{session}")
        if step is not None:
            task.add_done_callback(lambda _: self._held.end_call(session, step.token))

    def _tick(self) -> None:
        self._held.tick()
        if self._held.values:
            self._ticker.after(self._tick_s)

    def _withdrawn(self, connection: Connection, ticket: int) -> None:
        if (task := self._waiting.pop((connection, ticket), None)) is not None:
            task.cancel()

    async def _take_turn(self) -> None:
        """Let the event loop read its sockets between slow calls. A withdrawal then arrives before its call has begun."""
        clock = asyncio.get_running_loop().time
        async with self._beginning:
            if clock() >= self._yields_at_s:
                await asyncio.sleep(0)
                self._yields_at_s = clock() + self._access.limits.worker_turn_ms / 1000

    async def _answer(self, connection: Connection, ticket: int, session: str, number: int, body: bytes, caller: Party) -> None:
        isolate(decimal.getcontext())
        handler = self._group.handler_of(session)
        permit = None if handler is None else self._permits.for_body(handler, body)
        method = f"{session.partition('/')[0]} {kind_and_method(body)!r}"
        path = method, caller.sender
        async with permit or contextlib.nullcontext(), self._slots.holding(path):
            await self._take_turn()
            del self._waiting[connection, ticket]
            if self._held.values and self._held.is_crowded_by(method, caller.is_restricted):
                connection.send(wire.Answer(ticket, BUSY))
            elif not connection.closed:
                work = self._outcome(handler, session, number, body, caller)
                if (spans := tracer.spans) is not None and handler is not None:
                    work = spans.until(spans.begin_answer(handler, self._group.name, session, body), work)
                if len(outcome := await work) > self._access.limits.commit_bytes_max:
                    outcome = self._held.hold(session, secrets.token_bytes(TOKEN_BYTES), method, outcome, caller.is_restricted)
                    self._ticker.after(self._tick_s)
                connection.send(wire.Answer(ticket, outcome))

    async def _outcome(self, handler: Handler | None, session: str, number: int, body: bytes, caller: Party) -> bytes:
        if handler is None or handler.runner is None:
            return _refusal(f"the worker of {self._group.name} has no actor class for {session!r}: deploy the code that has it")
        if (state := await self._state(handler, session, number) if number else b"") is None:
            return _refusal(f"{session!r} has no state until its imported calls have run: see `trilogue handlers status`")
        outcome = await handler.runner.read(session, state, body, self._resources, caller)
        if len(outcome) > VALUE_BYTES_MAX:
            return describe_error(MessageTooLarge(over_limit_text("the result", len(outcome)))).to_outcome()
        return outcome

    async def _state(self, handler: Handler, session: str, number: int) -> State | None:
        """Return the state of commit `number` or a later one, or None if the actor's imported calls await a decision."""
        packed = self._cached_state(session, number)
        while True:
            if not packed:
                [(_, commit)] = await retry_forever(partial(self._access.newest, [self._names.commits(session)]))
                if commit is not None and awaits_decision(commit_of(commit)):
                    return None
                packed = b"" if commit is None else commit_of(commit).state
            if not is_manifest(packed):
                return packed
            if (stored := await self._states.load(self._access, self._names, session, handler.state, packed)) is not None:
                return stored.state
            packed = None


def _refusal(text: str) -> bytes:
    return describe_error(UsageError(text)).to_outcome()
