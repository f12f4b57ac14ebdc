"""Finds the work that an event has asked for, but that its end would lose. The event then fails with `UsageError`."""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.step_runs import interrupt, is_task_cancelled


class HeldUndoing(NamedTuple):
    """Something that takes effect only with the event's commit, and that the handler has asked for while it handled `error`."""

    error: BaseException
    what: str
    send: object | None  # None for a timer.


def check_tasks(branches: Branches) -> None:
    """Cancel the tasks that the handler's own code has left running at its return, and raise `UsageError` if there are any."""
    if left := [one.task for one in branches.by_task.values() if one.task is not None and _is_left(one, branches)]:
        name = _name_of(left[0])
        for task in left:
            interrupt(task)
        advice = "await it or cancel it. Work that should go on belongs in a one-way call, or in a resource"
        raise UsageError(f"the task {name} is still running at the handler's return, so its work would be lost: {advice}")


def _is_left(branch: Branch, branches: Branches) -> bool:
    if not branch.is_own or branch.task is None or branch.task.done():
        return False
    lineage = [one for one in branch.lineage() if one.parent is not None]
    is_cancelled = any(one.task is not None and (one.task.cancelled() or is_task_cancelled(one.task)) for one in lineage)
    return not is_cancelled and all(one.born > branches.excused_ticks for one in lineage)


def _name_of(task: asyncio.Task[Any]) -> str:
    work = task.get_coro()
    return str(getattr(work, "__qualname__", None) or repr(work))


def lost_undoing(
    error: BaseException,
    undoings: Sequence[HeldUndoing],
    held: Sequence[object],
    discarded: Sequence[tuple[str, BaseException | None]],
    outer: BaseException | None,
) -> UsageError | None:
    """Return the mistake of a handler that has reacted to an error in vain, because it has then raised `error`.

    `held` has the sends that have not left. `outer` is what the program was handling before the handler began.
    """
    causes = {id(one) for one in _within(error, set())} - {id(outer)}

    def is_behind(handled: BaseException | None) -> bool:  # Each cancelled task has an error of its own.
        return id(handled) in causes or (isinstance(handled, asyncio.CancelledError) and handled is not outer)

    sends = {*map(id, held)}
    texts = [text for text, handled in discarded if is_behind(handled)]
    for handled, what, send in undoings:
        if is_behind(handled) and (send is None or id(send) in sends):
            advice = "await a call or a step instead, or return instead of raising"
            texts.append(f"{what} reacts to {type(handled).__name__}, but the handler then raises, which discards it: {advice}")
    if not texts:
        return None
    mistake = UsageError(texts[0])
    mistake.__context__ = error
    return mistake


def _within(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        for one in (error.__cause__, error.__context__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _within(one, seen)
