"""The forms of a commit's timers in memory. All are immutable. Pure.

Few timers are a dict, which is stored in the commit. Many are a `TimerIndex`, which is stored in a log (``record_logs``).
Until that log is read, they are `UnreadTimers`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.invariants import violated
from trilogue.client.commits.sorted_tree import Tree, tree_of

NEVER_US: Final = 1 << 62
TIMER_OVERHEAD_BYTES: Final = 16

Timers = Mapping[str, Sequence[Any]]
"""{name: [due_us, body]}, in the order in which the timers were set."""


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
        """Index these timers."""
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
        """The name of the timer that fires next."""
        return str(self._by_turn.get(self._by_turn.keys[0]))

    def place_for(self, name: str, *, keeps_place: bool) -> int:
        """Return the place of a timer that is set now."""
        former: PlacedTimer | None = self.by_name.get(name) if keeps_place else None
        return self._next_place if former is None else former.place

    def changed(self, name: str, timer: PlacedTimer | None) -> TimerIndex:
        """Return a copy with this timer, or without one of this name."""
        former, by_turn, next_place = self.by_name.get(name), self._by_turn, self._next_place
        if former is not None:
            by_turn = by_turn.changed(_turn_of(name, former), None)
        if timer is not None:
            by_turn = by_turn.changed(_turn_of(name, timer), name)
            next_place = max(next_place, timer.place + 1)
        count = self._count + (timer is not None) - (former is not None)
        size_bytes = self.size_bytes + size_of(name, timer) - size_of(name, former)
        return TimerIndex(self.by_name.changed(name, timer), by_turn, count, size_bytes, next_place)


class UnreadTimers(Timers):
    """The timers in a log, except for the `dropped` ones. None of them is due before `first_us`."""

    def __init__(self, first_us: int, dropped: Sequence[str] = ()) -> None:
        self.first_us = first_us
        self.dropped = dropped

    def __bool__(self) -> bool:
        return True

    def __eq__(self, other: object) -> bool:
        return isinstance(other, UnreadTimers) and vars(self) == vars(other)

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
    """Number the timers in their order."""
    return {name: PlacedTimer(due_us, body, place) for place, (name, (due_us, body)) in enumerate(timers.items())}


def first_of(timers: Timers) -> str:
    """Return the name of the timer that fires next. Equal due times keep the order in which the timers were set."""
    if type(timers) is TimerIndex:
        return timers.first
    first_us = first_due_us(timers)
    tied = placed({name: (due_us, body) for name, (due_us, body) in timers.items() if due_us == first_us})
    return min(tied, key=lambda name: _turn_of(name, tied[name]))


def first_due_us(timers: Timers) -> int:
    """Return the time before which no timer is due, which is `NEVER_US` if there is none."""
    if type(timers) is UnreadTimers:
        return timers.first_us
    candidates: Iterable[Sequence[Any]] = [timers[timers.first]] if type(timers) is TimerIndex and timers else timers.values()
    return min((due_us for due_us, _ in candidates), default=NEVER_US)


def names_from(timers: Timers, prefix: str) -> list[str]:
    """Return the names that begin with `prefix`."""
    if type(timers) is TimerIndex:
        return [*takewhile(lambda name: name.startswith(prefix), (name for name, _ in timers.by_name.items_from(prefix)))]
    return [name for name in timers if name.startswith(prefix)]


def without(timers: Timers, name: str) -> Timers:
    """Return the timers without this one."""
    if type(timers) is UnreadTimers:
        return UnreadTimers(timers.first_us, (*timers.dropped, name))
    if type(timers) is TimerIndex:
        return timers.changed(name, None) or {}
    return {other: timer for other, timer in timers.items() if other != name}


def size_of(name: str, timer: Sequence[Any] | None) -> int:
    """Return about how many bytes a timer takes in a commit or in a log."""
    return 0 if timer is None else len(name.encode()) + len(timer[1]) + TIMER_OVERHEAD_BYTES


def size_of_all(timers: Timers) -> int:
    """Return the sum of `size_of`."""
    return timers.size_bytes if type(timers) is TimerIndex else sum(map(size_of, timers, timers.values()))
