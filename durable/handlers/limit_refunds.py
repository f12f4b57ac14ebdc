"""Decides which blocks of named limits get their cost back when the entry of an inner block is cancelled. Rules:

1. A block is *unused* from its `async with` until its task yields to the event loop, other than to enter an inner block.
2. A block that a plain `with` has entered is never unused, because a thread makes its requests without yielding.
3. If the cancellation of an inner block's entry ends an unused block, its cost is refunded. A block that catches the
   cancellation may still make a request, so its cost stays spent.
"""

import asyncio


class BlockRefund:
    """Whether one block is unused."""

    def __init__(self) -> None:
        self._entering_task: asyncio.Task[object] | None = None  # Set until that task yields.
        self._unused_outer: BlockRefund | None = None
        self._cancellation: BaseException | None = None

    @property
    def has_unused_outer(self) -> bool:
        """Whether the block around this one is unused, so that both serve the same request."""
        return self._unused_outer is not None

    def enters_within(self, outer: BlockRefund, task: asyncio.Task[object] | None) -> None:
        """Note that the entry begins inside `outer`. A plain `with` has no `task`."""
        if task is not None and task is outer._entering_task:
            self._unused_outer = outer
        outer._note_used()

    def entered_by(self, task: asyncio.Task[object] | None) -> None:
        """Note that the running task has entered the block with `async with`."""
        self._entering_task = task
        asyncio.get_running_loop().call_soon(self._note_used)

    def entry_cancelled(self, cancellation: BaseException) -> None:
        """Note that the block will not begin."""
        outer = self._unused_outer
        while outer is not None:
            outer._cancellation = cancellation
            outer = outer._unused_outer

    def ended_by(self, error: object) -> bool:
        """Note the end of the block, and return whether its cost is refunded."""
        is_refunded = error is not None and error is self._cancellation
        self._cancellation = self._entering_task = None
        return is_refunded

    def _note_used(self) -> None:
        self._entering_task = None
