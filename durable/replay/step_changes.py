"""Notices that a step has changed its handler's state. A replay skips the step, so it would lose that change. Rules:

1. The state is compared before and after the step's work, unless the step's function has no way to reach it.
2. Other branches may change the state. So a difference counts only if none of them has run its own code in between.
3. The step's result is recorded, and so is the change. Every later attempt fails too, until an operator lets the call go on.
"""

from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from trilogue.durable.replay.asyncio_internals import Waiting, awaited_by, waiting_of
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.loop_hooks import running_state
from trilogue.values.value_format import PRIMITIVES

if TYPE_CHECKING:
    from trilogue.durable.lost_attributes.snapshots import Snapshot

BRANCHES_MAX: Final = 64  # With more, nothing is compared, because each comparison looks at all branches.


class StateBefore(NamedTuple):
    """The state when a step began, and where each branch was."""

    state: Any
    snapshot: Snapshot
    places: dict[Branch, object]


def may_reach_state(work: partial[Any]) -> bool:
    """Return False if a step's function gets only plain values."""
    function = work.func
    is_closed = type(function) is FunctionType and not (function.__closure__ or function.__defaults__ or work.keywords)
    return not (is_closed and PRIMITIVES.issuperset(map(type, work.args)))


class StepChanges:
    """Watches the state during the steps of one attempt."""

    def __init__(self, branches: Branches) -> None:
        from trilogue.durable.lost_attributes.snapshots import Snapshot  # pydantic would slow down the command line.

        self._snapshot = Snapshot
        self._branches = branches
        self._latest: StateBefore | None = None  # When the last step of a `gather` begins, all its branches have started.

    def before(self) -> StateBefore | None:
        """Note the state as a step begins, or return None if it cannot be compared."""
        if len(self._branches.by_task) > BRANCHES_MAX:
            return None
        self._latest = StateBefore(state := running_state(), self._snapshot(state), self._places())
        return self._latest

    def has_changed(self, before: StateBefore) -> bool:
        """Return whether a step has changed the state, now that one has ended that began at `before`."""
        return self._differs(before) or (
            self._latest is not None and self._latest is not before and self._differs(self._latest)
        )

    def _differs(self, before: StateBefore) -> bool:
        if running_state() is before.state and not before.snapshot.has_changed():
            return False
        if None in before.places.values() or before.places != self._places():
            return False
        others = (one for one in before.places if not one.is_inside and (one.is_own or one.parent is None))
        return all(waiting_of(one, self._branches) is not Waiting.OTHER for one in others)  # It may have a thread at work.

    def _places(self) -> dict[Branch, object]:
        """Return what each branch waits for. That is None if it is about to run."""
        return {one: one.outcomes if one.is_inside else awaited_by(one) for one in self._branches.by_task.values()}


def changed_text(name: str) -> str:
    """Describe the mistake."""
    text = f"step {name!r}, or a step beside it, has changed the state, which a replay would lose"
    advice = "let its function return a value, and assign that in the method"
    return f"{text}: {advice}. If the step has finished, then continue the call with `trilogue handlers retry --anyway`"
