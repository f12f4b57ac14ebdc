"""What a call of a handler needs from its worker."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls.waiting import Listening
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.replay.children.issuing import CalledActors
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.workers.rules.effects import CallResult, HandledSession
from trilogue.durable.workers.value_transfers import ValueRead


class StepServices(Protocol):
    def run_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        """Call a step's function without blocking other sessions."""

    def retrying(self, handled: HandledSession) -> AbstractAsyncContextManager[None]:
        """Mark the delay between two runs of a step, in which the call does not hold what other calls need."""


class Host(Protocol):
    limits: Limits
    resources: Resources

    @property
    def step_work(self) -> StepServices: ...

    @property
    def called(self) -> CalledActors: ...

    @property
    def salt(self) -> int:
        """What sets the system's draws apart if its clock is virtual (``handlers.keys``), or 0."""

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

    def keep(self, handled: HandledSession, result: CallResult) -> Awaitable[bool]:
        """Commit what the handler call has produced so far, and return whether the commit succeeded."""

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        """Wait for the outcome of a stored call to an actor, and cancel the call if it has not begun within its timeout."""

    async def read_value[T](self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        """Return a large value, or None if it is not stored."""

    async def heads(self, sessions: Sequence[str]) -> Mapping[str, int]:
        """Return each session's last seq. Even a handler that is not async may need this."""

    async def history(self, session: str, upto: int, last: int | None) -> list[Message]:
        """See `History.newest`. Retries until the system responds."""
