"""Decides which failures an attempt has acted on. Only those recur in later attempts, and all others are retried.

In `try: await pay() except Declined: await notify()`, the request `notify` acts on the failure of `pay`. A replay must take the
same path, so `pay` fails again without running. Without that `except`, the attempt fails, and the next one runs `pay` again.

Cancellations and expired timeouts count as failures. A failure has a *holder*: the branch that got it, or that branch's parent
if it ends with an exception. A request acts on a failure if:

- its branch holds the failure, or was created by the holder after that, unless nothing has retrieved the exception;
- the failure was caught in any branch: its holder has returned, or has got the exception and is no longer handling any. So is a
  cancellation that ends an unfollowed task while no error is open, because its cause may be an unseen timeout; or
- it acts on a cancellation, and the failure has reached a task that is ending with it, as in a `TaskGroup`. Without its cause,
  the cancellation would not recur.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice, takewhile
from types import TracebackType
from typing import Any, Final

from trilogue.durable.replay.asyncio_internals import has_returned, is_unseen, is_unwinding
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.inputs import StoredInputs
from trilogue.durable.replay.journal import JournalEntry, Kind, Subject

INSPECTED_FAILURES_MAX: Final = 64  # Only the holders of the newest failures are asked whether they have caught them.


@dataclass(slots=True, eq=False)
class OpenFailure:
    """A failure that no request has acted on. `entry` records it once one has."""

    entry: JournalEntry
    subject: Subject  # The request that has failed. For a timeout, that is the one that it has cancelled, if any.
    error: BaseException | None = None
    inputs: StoredInputs | None = None  # Of a step that has raised.
    holder: Branch | None = None  # None once the holder has returned.
    since: int = 0  # The value of `Branches.ticks` when the holder got it.
    task: asyncio.Task[Any] | None = None  # The last task that it has ended, and the error's traceback at that time.
    traceback: TracebackType | None = None
    follows_stop: bool = False

    @property
    def is_seen(self) -> bool:
        """Whether the holder can know of it."""
        return self.task is None or not is_unseen(self.task)

    @property
    def is_unawaited(self) -> bool:
        """Whether it has ended a task, and nothing has awaited that task."""
        return self.task is not None and (self.error is None or self.error.__traceback__ is self.traceback)


class OpenFailures:
    def __init__(self, branches: Branches) -> None:
        self._branches = branches
        self._all: dict[OpenFailure, None] = {}
        self._by_holder: dict[Branch | None, dict[OpenFailure, None]] = {}

    def add(self, failure: OpenFailure, holder: Branch | None) -> None:
        failure.holder = holder
        failure.since = self._branches.ticks
        self._all[failure] = None
        self._by_holder.setdefault(holder, {})[failure] = None

    def discard(self, failure: OpenFailure) -> None:
        """Forget a failure that is recorded, or that a repetition has made good."""
        if failure in self._all:
            del self._all[failure]
            del self._by_holder[failure.holder][failure]

    def __contains__(self, failure: OpenFailure) -> bool:
        return failure in self._all

    def __iter__(self) -> Iterator[OpenFailure]:
        return iter(self._all)

    def clear(self) -> None:
        self._all.clear()
        self._by_holder.clear()

    def held_above(self, branch: Branch) -> list[OpenFailure]:
        return [failure for holder in branch.lineage() for failure in self._by_holder.get(holder, ())]

    def branch_ended(self, branch: Branch) -> None:
        for failure in self._by_holder.pop(branch, ()):
            assert branch.task is not None
            is_unfollowed_cancellation = not branch.is_followed and failure.entry.kind == Kind.CANCELLED
            errors = (one for one in islice(reversed(self._all), INSPECTED_FAILURES_MAX) if one.error is not None)
            if failure.is_seen and (has_returned(branch.task) or (is_unfollowed_cancellation and not any(errors))):
                self.add(failure, None)
                continue
            if failure.is_seen:
                failure.task = branch.task
                failure.traceback = None if failure.error is None else failure.error.__traceback__
            self.add(failure, next(one for one in branch.lineage() if one.task in self._branches.by_task))

    def acted_on_by(self, branch: Branch) -> list[OpenFailure]:
        """Return the failures on which a request of this branch acts, in the order in which they happened."""
        if not self._all:
            return []
        found = dict(self._by_holder.get(None, {}))
        born = self._branches.ticks + 1
        for holder in branch.lineage():
            found |= dict.fromkeys(self._seen_before(holder, born))
            born = holder.born
        others = (one for one in islice(reversed(self._all), INSPECTED_FAILURES_MAX) if one not in found)
        cancelled = max((one.entry.place for one in found if one.entry.kind == Kind.CANCELLED), default=0)
        acted_on = (one for one in others if _is_caught(one) or (one.entry.place < cancelled and one.task and one.is_seen))
        return sorted([*found, *acted_on], key=lambda failure: failure.entry.place)

    def _seen_before(self, holder: Branch, tick: int) -> list[OpenFailure]:
        return [one for one in takewhile(lambda one: one.since < tick, self._by_holder.get(holder, ())) if one.is_seen]


def _is_caught(failure: OpenFailure) -> bool:
    assert failure.holder is not None
    return not failure.is_unawaited and not is_unwinding(failure.holder)
