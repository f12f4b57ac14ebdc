"""Gives a handler's tasks one order in every attempt. Python orders a set of tasks by their addresses in memory.

- A task's hash derives from its *rank*: its parent, and the number of tasks that this has created before. So each set that the
  handler builds from tasks has the same order in every attempt.
- The sets that asyncio builds for the handler keep the order in which it has got their members. That also covers coroutines,
  plain futures, and the tasks of a program's own factory.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import cmp_to_key
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

type Rank = tuple[bytes, int]
_COUNT_BITS: Final = 16


class Task(asyncio.Task[Any]):
    """A task whose hash is the same in every attempt."""

    __slots__ = ("__hash__",)  # The hash of an `int` runs no Python code, unlike a method.


def ranked_task(work: Any, session: str, rank: Rank, **options: Any) -> Task:
    """Create a task with this rank. The session keeps the tasks of concurrent calls from colliding in the process's tables."""
    parent, count = rank
    task = Task.__new__(Task)
    task.__hash__ = ((crc32(session.encode() + parent) << _COUNT_BITS) + count).__hash__  # type: ignore[method-assign]
    Task.__init__(task, work, **options)
    return task


class TaskSet(set[Any]):
    """A set that keeps the order of its first members, and of those from `add`. Any others follow."""

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._order = dict.fromkeys(members)
        super().__init__(self._order)

    def __iter__(self) -> Iterator[Any]:
        yield from filter(self.__contains__, self._order)
        yield from self.difference(self._order)

    def add(self, member: Any, /) -> None:
        self._order[member] = None
        super().add(member)

    def discard(self, member: Any, /) -> None:
        self._order.pop(member, None)
        super().discard(member)

    def pop(self) -> Any:
        for member in self:
            self.discard(member)
            return member
        return super().pop()


def in_one_order(given: Iterable[Any], arguments_of: Callable[[Any], Iterable[Any]]) -> TaskSet:
    """Return the awaitables in their given order. If they come as a plain set, order tasks by rank, and coroutines by call."""
    if isinstance(given, TaskSet) or not isinstance(given, set | frozenset):
        return TaskSet(given)
    from trilogue.values.comparing.digests import ContentsReader, packed  # pydantic would slow down the command line.

    digests: dict[int, bytes] = {}

    def digest(value: object) -> bytes:
        return digests.get(id(value)) or digests.setdefault(id(value), blake2b(packed(ContentsReader().read(value))).digest())

    @cmp_to_key
    def by_contents(one: object, other: object) -> int:  # What the coroutines share, such as a large state, is never read.
        return 0 if one is other else (digest(one) > digest(other)) - (digest(one) < digest(other))

    def key(one: Any) -> tuple[Any, ...]:
        return getattr(one, "trilogue_rank", ()), getattr(one, "__qualname__", ""), [*map(by_contents, arguments_of(one))]

    return TaskSet(sorted(given, key=key))
