"""Decides whether an error leaves a call *half done*, so that it must be retried or parked, and not ended. Pure. Rules:

1. A call has *done work* once a step has finished, or a call has left that has not failed and was not given up.
2. An error is *compensated* once the method has made a step or a call while it handled that error, or after it had caught the
   failed request that raised it. So is an error that is raised `from` a compensated one, and a group of only such errors.
   The error of a compensation itself is not, although its context is.
"""

from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.outcomes import is_error
from trilogue.durable.replay.journal import RETURNED, CallJournal

CAUSES_MAX: Final = 32  # A chain of causes may be a cycle.


def has_done_work(journal: CallJournal) -> bool:
    """Return whether a step has finished, or a call has left that has neither failed nor been given up."""
    has_step = any(one.kind == RETURNED and isinstance(one.subject, str) for one in journal.entries)
    return has_step or bool(journal.left) or any(_may_have_effect(journal, index) for index in range(len(journal.calls)))


def _may_have_effect(journal: CallJournal, index: int) -> bool:
    if (returned := journal.get(RETURNED, index)) is not None:
        return not is_error(returned.value or b"")
    return not (journal.is_void(index) or journal.has_given_up(index))


class Compensations:
    """The errors that one attempt has compensated."""

    def __init__(self) -> None:
        self.caught: list[BaseException] = []  # The errors of requests after which the method has gone on.
        self._compensated: dict[int, BaseException] = {}  # By their ids, because an exception need not be hashable.

    def work_requested(self, handled: BaseException | None) -> None:
        """Note a step or a call. `handled` is the error that its task is handling."""
        if handled is not None:
            self.caught.append(handled)
        while self.caught:
            if id(error := self.caught.pop()) not in self._compensated:
                self._compensated[id(error)] = error
                self.caught += error.exceptions if isinstance(error, BaseExceptionGroup) else ()

    def covers(self, error: BaseException | None, depth: int = 0) -> bool:
        """Return whether the error is compensated."""
        if error is None or depth > CAUSES_MAX:
            return False
        if id(error) in self._compensated:
            return True
        if isinstance(error, BaseExceptionGroup) and all(self.covers(one, depth + 1) for one in error.exceptions):
            return True
        # The worker reports a mistake in a compensation with the error that was being handled as its cause.
        return not isinstance(error, UsageError) and self.covers(error.__cause__, depth + 1)
