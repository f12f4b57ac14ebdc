"""A session's timers during one handler call. A change costs constant time, however many timers there are. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from trilogue.client.durable.commits import Timers, pack

NEVER_US: Final = 1 << 62
VARIANT: Final = "\n"
"""A name that continues another one with this character is a *variant* of that name."""


class _Change(NamedTuple):
    timer: Sequence[Any] | None  # None if the timer is dropped.
    keeps_place: bool


class TimerTable:
    """The timers, in the order in which they were set. The current event's changes are kept apart until `finish_event`."""

    __slots__ = ("_changes", "_count", "_earliest_us", "_finished", "_is_shared", "_size_bytes", "_variants", "is_used")

    def __init__(self, committed: Timers) -> None:
        self._finished: Any = committed
        self._is_shared = True  # Whether a commit refers to `_finished`, which must then be copied before it changes.
        self._changes: dict[str, _Change] = {}
        self._count = len(committed)
        self.is_used = bool(committed)  # False as long as there was no timer, which spares most calls all further work.
        # These three are computed on first use.
        self._size_bytes: int | None = None
        self._earliest_us: int | None = None
        self._variants: dict[str, dict[str, None]] | None = None  # May still list dropped timers.

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return (name for name in {**self._finished, **self._changes} if self.get(name) is not None)

    def get(self, name: str) -> Sequence[Any] | None:
        """Return the timer's (due_us, body), or None."""
        return self._changes[name].timer if name in self._changes else self._finished.get(name)

    def set(self, name: str, due_us: int, body: bytes, *, keeps_place: bool = False) -> None:
        """Add or replace a timer. Among timers with equal due times it comes last, unless it `keeps_place`."""
        self._earliest_us = min(self.earliest_us, due_us)
        self._change(name, _Change((due_us, body), keeps_place))
        if self._variants is not None and VARIANT in name:
            self._variants.setdefault(name.partition(VARIANT)[0], {})[name] = None

    def drop_variants(self, name: str) -> None:
        """Remove the timers whose names are variants of this one."""
        if self._variants is None:
            self._variants = {}
            for variant in [one for one in (*self._finished, *self._changes) if VARIANT in one]:
                self._variants.setdefault(variant.partition(VARIANT)[0], {})[variant] = None
        for variant in self._variants.pop(name, ()):
            self.drop(variant)

    def drop(self, name: str) -> bool:
        """Remove a timer, and return whether it existed."""
        existed = self.get(name) is not None
        if existed:
            self._change(name, _Change(None, False))
        return existed

    @property
    def earliest_us(self) -> int:
        """No timer is due before this time."""
        if self._earliest_us is None:
            timers = filter(None, map(self.get, self)) if self._changes else self._finished.values()
            self._earliest_us = min((due_us for due_us, _ in timers), default=NEVER_US)
        return self._earliest_us

    @property
    def size_bytes(self) -> int:
        """The size of the timers in a commit."""
        if self._size_bytes is None:
            self._size_bytes = len(pack(self._finished))
        return self._size_bytes

    def finish_event(self) -> None:
        """Make the current event's changes part of `finished`."""
        if self._changes and self._is_shared:
            self._finished = dict(self._finished)
            self._is_shared = False
        for name, (timer, keeps_place) in self._changes.items():
            if not keeps_place:
                self._finished.pop(name, None)
            if timer is not None:
                self._finished[name] = timer
        self._changes.clear()

    def finished(self) -> Timers:
        """Return the timers before the current event. Until an event changes them, these are the committed object itself."""
        self._is_shared = True
        timers: Timers = self._finished
        return timers

    def _change(self, name: str, change: _Change) -> None:
        self.is_used = True
        before = self.get(name)
        self._size_bytes = self.size_bytes + _size_of(name, change.timer) - _size_of(name, before)
        self._count += (change.timer is not None) - (before is not None)
        self._changes.pop(name, None)
        self._changes[name] = change


def _size_of(name: str, timer: Sequence[Any] | None) -> int:
    return 0 if timer is None else len(pack(name)) + len(pack(timer))
