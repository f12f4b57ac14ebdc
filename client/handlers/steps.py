"""The steps of one attempt at one event: which of them run, and what is recorded about them."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from trilogue.client.handlers.commits import pack, unpack

in_step = ContextVar("in_step", default=False)


class StepHost(Protocol):
    """The call, as its steps see it. `event` identifies the event that a step belongs to."""

    async def check_newest(self, event: Any) -> None:
        """Raise `Superseded` if another worker has continued the session."""

    async def work(self, function: Callable[[], Any]) -> Any:
        """Call a step's function without blocking other sessions."""

    def check_current(self, event: Any) -> None:
        """Raise `Superseded` if the call has ended, or has moved on to another event."""

    def record_steps(self, records: Mapping[str, bytes]) -> None:
        """Put these records into the call's next commit. Raises `MessageTooLarge`, and changes nothing, if they do not fit."""

    async def keep(self, event: Any) -> None:
        """Commit the records. Raises `Superseded` if the commit does not count."""


class StepLog:
    """The steps of one attempt. `stored` has the records of earlier attempts at the same event."""

    def __init__(self, host: StepHost, event: object, stored: Mapping[str, bytes]) -> None:
        self._host, self._event, self._records = host, event, stored
        self._stored: Collection[str] = stored

    def run(
        self, name: str, function: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any]
    ) -> Awaitable[Any]:
        """Implement `Context.once`."""
        return self._run(name, partial(function, *arguments, **options))

    def finish(self) -> None:
        """Called when the handler has returned. Raises `UsageError` if the event must not be committed."""

    async def _run(self, name: str, work: Callable[[], Any]) -> Any:
        host, event = self._host, self._event
        if name not in self._records:
            await host.check_newest(event)
            outside = in_step.set(True)
            try:
                packed = pack(await host.work(work))
            finally:
                with contextlib.suppress(ValueError):  # the call was dropped, and is collected elsewhere
                    in_step.reset(outside)
            unpack(packed)
            host.check_current(event)
            records = {name: packed, **self._records}
            host.record_steps(records)
            self._records = records
        if name not in self._stored:  # also if a former wait for that was cancelled
            await host.keep(event)
            self._stored = {*self._stored, name}
        return unpack(self._records[name])
