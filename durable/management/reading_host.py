"""The host on which a handler runs without a worker: a rebuild's ``replay``, and the ``trials`` of a deploy's check."""

import asyncio
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Self

from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.client.calls.early_results import Listening
from trilogue.client.calls.stalls import StallWatchers
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.replay.children.issuing import StopOutcome
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.rules.effects import CallResult, HandledSession


class WatchedCall(HandlerCall):
    error: BaseException | None = None

    def end(self, *arguments: Any, **options: Any) -> CallResult:
        self.error = self.error or options.get("error")
        return super().end(*arguments, **options)


class ReadingHost:
    """A `Host` and its services, which change nothing. A subclass decides what happens where a worker would begin work."""

    def __init__(self, access: PartitionAccess, resources: Resources) -> None:
        self.loop = asyncio.get_running_loop()
        self.limits = access.limits
        self.resources = resources
        self.stall_watchers = StallWatchers()
        self._access = access

    @property
    def step_work(self) -> Self:
        return self

    called = step_work

    @property
    def setbacks(self) -> Setbacks:
        return self._access.links.routes.restores.setbacks

    @property
    def salt(self) -> int:
        return self._access.links.routes.restores.salt

    def warn(self, key: str, text: str) -> None:
        """Ignore the warning, which the workers report."""

    async def is_newest(self, handled: HandledSession) -> bool:
        return True

    def retrying(self, handled: HandledSession) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        return None

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        """Leave the call to the worker, which stops it."""
        return StopOutcome()
