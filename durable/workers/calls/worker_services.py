"""What a call of a handler needs from its worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, TypeVar

from trilogue.actors.protocol.format.setbacks import Setbacks
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.early_results import Listening
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.workers.rules.effects import CallResult, HandledSession
from trilogue.durable.workers.values.value_transfers import ValueRead

T = TypeVar("T")


class Host(Protocol):
    """The worker services that a handler call uses."""

    limits: Limits
    resources: Resources

    @property
    def setbacks(self) -> Setbacks:
        """When the system went back in time."""

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        """Wait until `woken` is done, or until the time `due_us` unless that is 0. Suspend the call if it only waits."""

    async def is_newest(self, handled: HandledSession) -> bool:
        """Return whether the commit that this worker has cached is the session's newest."""

    def work(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        """Call a step's function without blocking other sessions."""

    def retrying(self, handled: HandledSession) -> AbstractAsyncContextManager[None]:
        """Mark the delay between two runs of a step, in which the call does not hold what other calls need."""

    def keep(self, handled: HandledSession, result: CallResult) -> Awaitable[bool]:
        """Commit what the handler call has produced so far, and return whether the commit succeeded."""

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """Ask for the result of a call that is about to leave (``early_results``)."""

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        """Wait for the outcome of a stored call to an actor, and cancel the call if it has not begun within its timeout."""

    async def read_value(self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        """Return a large value, or None if it is not stored."""

    async def group_of(self, session: str) -> str | None:
        """Return the group of an actor's class, or None if it has none. Raises `Unavailable`."""

    async def stop_call(self, call: OutgoingCall, seq: int) -> None:
        """Cancel a stored call to an actor, or store a stop for it if it has begun."""

    async def ask(self, request: Callable[[Caller], Awaitable[T]]) -> T:
        """Make a request with the worker's client, and repeat it until the system responds."""

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        """Return the untrimmed messages with `after` < seq <= `upto`, retrying until the system responds."""
