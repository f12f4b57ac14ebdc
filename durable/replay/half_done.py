"""Decides whether an error leaves a call *half done*, so that it must be retried or parked, and not ended. Pure. Rules:

1. A call has *done work* once a step has finished, or a call has left that has not failed and was not given up.
2. An error is *compensated* once the method has made a step or a call while it handled that error, or after it had caught the
   failed request that raised it. So is an error that is raised `from` a compensated one, and a group of only such errors.
   The error of a compensation itself is not, although its context is.
3. A refusal or a compensated error ends a call that has done work, and any other error does not.
4. If that call also has changes to commit, its end would discard those and keep the work. Then only its *own refusal* ends it:
   a `TerminalError` that comes neither from a step nor from a child. A step in a `finally` block may have undone nothing.
"""

from collections.abc import Container
from typing import Final

from trilogue.actors.protocol.errors import TerminalError, UsageError
from trilogue.commits.calls.outcomes import failure_behind, is_error
from trilogue.durable.replay.journal import RETURNED, CallJournal
from trilogue.durable.retries import is_marked_as_own

CAUSES_MAX: Final = 32  # A chain of causes may be a cycle.
ASKS_OWN_REFUSAL: Final = (
    "The call has done work, and has changes that its end would discard. "
    "To end it, catch this error in the method, undo the work, and `raise TerminalError(…) from error`"
)


def has_done_work(journal: CallJournal, ignored_steps: Container[str] = ()) -> bool:
    """Return whether a step has finished, or a call has left that has neither failed nor been given up."""
    returned = (one.subject for one in journal.entries if one.kind == RETURNED)
    has_step = any(isinstance(name, str) and name not in ignored_steps for name in returned)
    return has_step or bool(journal.left) or any(_may_have_effect(journal, index) for index in range(len(journal.calls)))


def _may_have_effect(journal: CallJournal, index: int) -> bool:
    if (returned := journal.get(RETURNED, index)) is not None:
        return not is_error(returned.value or b"")
    return not (journal.is_void(index) or journal.has_given_up(index))


def is_own_refusal(error: BaseException, of_steps: Container[int]) -> bool:
    """Return whether the method itself has refused its call. `of_steps` has the ids of the refusals that steps have raised."""
    if id(error) in of_steps or failure_behind(error) is not None:
        return False
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return isinstance(error, TerminalError) or is_marked_as_own(error) or any(is_own_refusal(one, of_steps) for one in members)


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

    def replaced(self, error: BaseException, copy: BaseException) -> BaseException:
        """Note that the method gets this copy of a step's error, which an inner step may have compensated. Return it."""
        if self.covers(error):
            self._compensated[id(copy)] = copy
        return copy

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
