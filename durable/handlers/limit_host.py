"""What the blocks of a named limit and the worker that grants them know of each other."""

import asyncio
from contextvars import ContextVar
from typing import Final, Protocol

from trilogue.wire import LimitSettings


class RenewedCost(int):
    """The cost of an open block, which already has its place in the concurrency."""


class ReturningCost(int):
    """The cost of a block that has given back its turn, because the renewals around it were slow."""


class GrantedUse(Protocol):
    """A use that has begun."""

    @property
    def is_recent(self) -> bool:
        """Whether the use began only a few turns of the event loop ago."""

    def __call__(self) -> None:
        """End the use."""

    def refund(self) -> None:
        """End a use that has made no request, and take back its cost."""

    def pin(self) -> bool:
        """Keep the cost counting until `unpin`, or return False if it has expired."""

    def unpin(self) -> None:
        """Let the cost count as if the use began now."""


class LimitHost(Protocol):
    """The worker of the running call."""

    loop: asyncio.AbstractEventLoop

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        """Wait until the use may begin."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""


limit_host: Final = ContextVar[LimitHost | None]("limit_host", default=None)
waiting_thread: Final = ContextVar[int | None]("waiting_thread", default=None)
"""The thread on whose behalf the running task waits for a limit."""
continues_entry: Final = ContextVar("continues_entry", default=False)
"""Whether the running task's last grant has not been used, because the same request needs a further one."""
