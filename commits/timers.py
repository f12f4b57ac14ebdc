"""The forms of a commit's timers in memory. All are immutable. Pure.

Few timers are a dict, which is stored in the commit. Many are a `TimerIndex`, which is stored in a log (``chunked_log``). Until
that log is read, they are `UnreadTimers`.

The index is a sorted map whose changes take logarithmic time, and share all untouched nodes with the original: a B+ tree whose
nodes are removed when they are empty, and never merged. So its height follows the number of insertions.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.invariants import violated

NODE_ITEMS_MAX: Final = 32
NEVER_US: Final = 1 << 62
TIMER_OVERHEAD_BYTES: Final = 16

Timers = Mapping[str, Sequence[Any]]
"""{name: [due_us, body]}, in the order in which the timers were set."""


class Tree(NamedTuple):
    """A node. A leaf has the values of its keys. Any other node has subtrees, each under its lowest key. No value is None."""

    keys: list[Any]
    values: list[Any]
    is_leaf: bool = True

    def get(self, key: Any) -> Any:
        at = bisect_right(self.keys, key) - 1
        if at < 0:
            return None
        if not self.is_leaf:
            return self.values[at].get(key)
        return self.values[at] if self.keys[at] == key else None

    def items_from(self, key: Any) -> Iterator[tuple[Any, Any]]:
        if self.is_leaf:
            at = bisect_left(self.keys, key)
            yield from zip(self.keys[at:], self.values[at:], strict=True)
        else:
            for child in self.values[max(0, bisect_right(self.keys, key) - 1) :]:
                yield from child.items_from(key)

    def changed(self, key: Any, value: Any) -> Tree:
        """Return a copy in which the key has this value. None removes the key."""
        return _root_of(self._changed(key, value))

    def _changed(self, key: Any, value: Any) -> list[Tree]:
        keys, values = self.keys[:], self.values[:]
        if self.is_leaf:
            place = slice(bisect_left(keys, key), bisect_right(keys, key))
            keys[place], values[place] = ((), ()) if value is None else ([key], [value])
        else:
            at = max(0, bisect_right(keys, key) - 1)
            values[at : at + 1] = children = values[at]._changed(key, value)
            keys[at : at + 1] = [child.keys[0] for child in children]
        return [Tree(keys, values, self.is_leaf)] if 0 < len(keys) <= NODE_ITEMS_MAX else _nodes_of(keys, values, self.is_leaf)

    def changes_since(self, former: Tree) -> Iterator[tuple[Any, Any]]:
        """Yield the arguments of `changed` that turn `former` into this tree. Shared nodes are not visited."""
        old, new = [former], [self]
        while not all(nodes[0].is_leaf for nodes in (old, new) if nodes):
            old, new = _children_of(old), _children_of(new)
            shared = {*map(id, old)} & {*map(id, new)}
            old = [node for node in old if id(node) not in shared]
            new = [node for node in new if id(node) not in shared]
        before = {key: value for leaf in old for key, value in zip(leaf.keys, leaf.values, strict=True)}
        for leaf in new:
            for key, value in zip(leaf.keys, leaf.values, strict=True):
                if before.pop(key, None) is not value:
                    yield key, value
        for key in before:
            yield key, None


def tree_of(items: dict[Any, Any]) -> Tree:
    keys = sorted(items)
    return _root_of(_nodes_of(keys, [items[key] for key in keys], True))


def _nodes_of(keys: list[Any], values: list[Any], is_leaf: bool) -> list[Tree]:
    count = NODE_ITEMS_MAX // 2 + 1
    return [Tree(keys[at : at + count], values[at : at + count], is_leaf) for at in range(0, len(keys), count)]


def _root_of(nodes: list[Tree]) -> Tree:
    while len(nodes) > 1:
        nodes = _nodes_of([node.keys[0] for node in nodes], nodes, False)
    return nodes[0] if nodes else Tree([], [])


def _children_of(nodes: list[Tree]) -> list[Tree]:
    return [child for node in nodes for child in ([node] if node.is_leaf else node.values)]


class PlacedTimer(NamedTuple):
    """A timer, and its place in the order in which the timers were set. The order of the fields is the stored format."""

    due_us: int
    body: bytes
    place: int


class TimerIndex(Timers):
    """Timers by name and by turn. A lookup, a change and `first` take logarithmic time."""

    __slots__ = ("_by_turn", "_count", "_next_place", "by_name", "size_bytes")

    def __init__(self, by_name: Tree, by_turn: Tree, count: int, size_bytes: int, next_place: int) -> None:
        self.by_name = by_name  # Its values are `PlacedTimer`s.
        self.size_bytes = size_bytes
        self._by_turn = by_turn
        self._count = count
        self._next_place = next_place

    @classmethod
    def of(cls, timers: dict[str, PlacedTimer]) -> TimerIndex:
        by_turn = tree_of({_turn_of(name, timer): name for name, timer in timers.items()})
        next_place = 1 + max((timer.place for timer in timers.values()), default=0)
        return cls(tree_of(timers), by_turn, len(timers), size_of_all(timers), next_place)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return (name for _, name in sorted((timer.place, name) for name, timer in self.by_name.items_from("")))

    def __getitem__(self, name: str) -> Sequence[Any]:
        if not isinstance(name, str) or (timer := self.by_name.get(name)) is None:
            raise KeyError(name)
        return timer.due_us, timer.body

    @property
    def first(self) -> str:
        return str(self._by_turn.get(self._by_turn.keys[0]))

    def place_for(self, name: str, *, keeps_place: bool) -> int:
        former: PlacedTimer | None = self.by_name.get(name) if keeps_place else None
        return self._next_place if former is None else former.place

    def changed(self, name: str, timer: PlacedTimer | None) -> TimerIndex:
        former, by_turn, next_place = self.by_name.get(name), self._by_turn, self._next_place
        if former is not None:
            by_turn = by_turn.changed(_turn_of(name, former), None)
        if timer is not None:
            by_turn = by_turn.changed(_turn_of(name, timer), name)
            next_place = max(next_place, timer.place + 1)
        count = self._count + (timer is not None) - (former is not None)
        size_bytes = self.size_bytes + size_of(name, timer) - size_of(name, former)
        return TimerIndex(self.by_name.changed(name, timer), by_turn, count, size_bytes, next_place)


@dataclass
class UnreadTimers(Timers):
    """The timers in a log, except for the `dropped` ones. None of them is due before `first_us`."""

    first_us: int
    dropped: Sequence[str] = ()

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        violated("timers were counted before their log was read")

    def __iter__(self) -> Iterator[str]:
        violated("timers were listed before their log was read")

    def __getitem__(self, name: str) -> Sequence[Any]:
        violated("a timer was used before its log was read")


def _turn_of(name: str, timer: PlacedTimer) -> tuple[int, bool, int]:
    # An occurrence (``handlers.scheduled_calls``) takes the turn of its schedule, which has just fired.
    return timer.due_us, not name.startswith("!"), timer.place


def placed(timers: Timers) -> dict[str, PlacedTimer]:
    return {name: PlacedTimer(due_us, body, place) for place, (name, (due_us, body)) in enumerate(timers.items())}


def first_of(timers: Timers) -> str:
    """Return the name of the timer that fires next. Equal due times keep the order in which the timers were set."""
    if type(timers) is TimerIndex:
        return timers.first
    first_us = first_due_us(timers)
    tied = placed({name: (due_us, body) for name, (due_us, body) in timers.items() if due_us == first_us})
    return min(tied, key=lambda name: _turn_of(name, tied[name]))


def first_due_us(timers: Timers) -> int:
    if type(timers) is UnreadTimers:
        return timers.first_us
    candidates: Iterable[Sequence[Any]] = [timers[timers.first]] if type(timers) is TimerIndex and timers else timers.values()
    return min((due_us for due_us, _ in candidates), default=NEVER_US)


def names_from(timers: Timers, prefix: str) -> list[str]:
    if type(timers) is TimerIndex:
        return [*takewhile(lambda name: name.startswith(prefix), (name for name, _ in timers.by_name.items_from(prefix)))]
    return [name for name in timers if name.startswith(prefix)]


def without(timers: Timers, name: str) -> Timers:
    if type(timers) is UnreadTimers:
        return UnreadTimers(timers.first_us, (*timers.dropped, name))
    if type(timers) is TimerIndex:
        return timers.changed(name, None) or {}
    return {other: timer for other, timer in timers.items() if other != name}


def size_of(name: str, timer: Sequence[Any] | None) -> int:
    return 0 if timer is None else len(name.encode()) + len(timer[1]) + TIMER_OVERHEAD_BYTES


def size_of_all(timers: Timers) -> int:
    return timers.size_bytes if type(timers) is TimerIndex else sum(map(size_of, timers, timers.values()))
