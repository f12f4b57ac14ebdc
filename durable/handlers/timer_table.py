"""A session's timers during one handler call. A change costs at most logarithmic time. Pure."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.limits import Limits
from trilogue.commits import timers
from trilogue.commits.timers import PlacedTimer, TimerIndex, Timers, names_from, size_of

VARIANT: Final = "\n"
"""A name that continues another one with this character is a *variant* of that name."""


class _Change(NamedTuple):
    timer: Sequence[Any] | None  # None if the timer is dropped.
    keeps_place: bool


class TimerTable:
    """The timers, in the order in which they were set. The current event's changes are kept apart until `finish_event`."""

    __slots__ = (
        "_changes",
        "_count",
        "_earliest_us",
        "_finished",
        "_is_shared",
        "_limits",
        "_size_bytes",
        "_variants",
        "is_used",
    )

    def __init__(self, committed: Timers, limits: Limits) -> None:
        self._limits = limits
        self._finished: Any = committed
        self._is_shared = True  # Whether a commit refers to `_finished`, which must then be copied before it changes.
        self._changes: dict[str, _Change] = {}
        self._count = len(committed)
        self.is_used = bool(committed)  # False as long as there was no timer, which spares most calls all further work.
        # These three are computed on first use.
        self._size_bytes: int | None = None
        self._earliest_us: int | None = None
        self._variants: dict[str, dict[str, None]] | None = None  # May list dropped timers, and omit indexed ones.

    def __len__(self) -> int:
        return self._count

    def names_from(self, prefix: str) -> list[str]:
        names = [*names_from(self._finished, prefix), *(name for name in self._changes if name.startswith(prefix))]
        return [name for name in dict.fromkeys(names) if self.get(name) is not None]

    def get(self, name: str) -> Sequence[Any] | None:
        """Return the timer's (due_us, body), or None."""
        return self._changes[name].timer if name in self._changes else self._finished.get(name)

    def set(self, name: str, due_us: int, body: bytes, *, keeps_place: bool = False, is_limited: bool = True) -> None:
        """Add or replace a timer. Among timers with equal due times it comes last, unless it `keeps_place`.

        If it `is_limited` and the timers would exceed a limit, raise `MessageTooLarge` and change nothing.
        """
        if is_limited:
            before = self.get(name)
            count = self._count + (before is None)
            size_bytes = self.size_bytes + size_of(name, (due_us, body)) - size_of(name, before)
            limits = self._limits
            if count > limits.timers_max or size_bytes > limits.timers_bytes_max:
                text = f"{count:,} schedules or timers of {size_bytes:,} bytes exceed one session's limit"
                advice = "cancel some, or spread them over several actors"
                raise MessageTooLarge(f"{text} of {limits.timers_max:,} with {limits.timers_bytes_max:,} bytes: {advice}")
        self._earliest_us = min(self.earliest_us, due_us)
        self._change(name, _Change((due_us, body), keeps_place))
        if self._variants is not None and VARIANT in name:
            self._variants.setdefault(name.partition(VARIANT)[0], {})[name] = None

    def drop_variants(self, name: str) -> None:
        indexed = names_from(self._finished, name + VARIANT) if self._is_indexed else ()
        unindexed = () if self._is_indexed else self._finished
        if self._variants is None:
            self._variants = {}
            for variant in [one for one in (*unindexed, *self._changes) if VARIANT in one]:
                self._variants.setdefault(variant.partition(VARIANT)[0], {})[variant] = None
        for variant in (*self._variants.pop(name, ()), *indexed):
            self.drop(variant)

    def drop(self, name: str) -> bool:
        existed = self.get(name) is not None
        if existed:
            self._change(name, _Change(None, False))
        return existed

    def has_changes(self, fired: str) -> bool:
        """Return whether the current event has set a timer, or dropped another than the one that has `fired`."""
        return any(name != fired or change.timer is not None for name, change in self._changes.items())

    @property
    def earliest_us(self) -> int:
        """No timer is due before this time."""
        if self._earliest_us is None:
            self._earliest_us = timers.first_due_us(self._finished)
        return self._earliest_us

    @property
    def size_bytes(self) -> int:
        if self._size_bytes is None:
            self._size_bytes = timers.size_of_all(self._finished)
        return self._size_bytes

    @property
    def commit_bytes(self) -> int:
        """How much of a commit's room the timers take."""
        return 0 if not self.is_used or self._needs_log else self.size_bytes

    @property
    def restricted_limits(self) -> tuple[int, int]:
        """The count and the size up to which restricted callers may add timers."""
        return self._limits.timers_max // 2, self._limits.timers_bytes_max // 2

    @property
    def _is_indexed(self) -> bool:
        return type(self._finished) is TimerIndex

    @property
    def _needs_log(self) -> bool:
        if self._is_indexed:
            return 2 * self.size_bytes > self._limits.inline_timers_bytes_max
        return self.size_bytes > self._limits.inline_timers_bytes_max

    def finish_event(self) -> None:
        """Make the current event's changes part of `finished`, in the form that fits their size."""
        if self._is_indexed:
            self._change_index()
        elif self._changes:
            self._change_dict()
        self._changes.clear()
        if self._needs_log != self._is_indexed:
            self._finished = dict(self._finished) if self._is_indexed else TimerIndex.of(timers.placed(self._finished))
            self._variants = None

    def _change_index(self) -> None:
        for name, (timer, keeps_place) in self._changes.items():
            place = self._finished.place_for(name, keeps_place=keeps_place)
            self._finished = self._finished.changed(name, None if timer is None else PlacedTimer._make((*timer, place)))

    def _change_dict(self) -> None:
        if self._is_shared:
            self._finished = dict(self._finished)
            self._is_shared = False
        for name, (timer, keeps_place) in self._changes.items():
            if not keeps_place:
                self._finished.pop(name, None)
            if timer is not None:
                self._finished[name] = timer

    def finished(self) -> Timers:
        """Return the timers before the current event. Until an event changes them, these are the committed object itself."""
        self._is_shared = True
        finished: Timers = self._finished
        return finished

    def _change(self, name: str, change: _Change) -> None:
        self.is_used = True
        before = self.get(name)
        self._size_bytes = self.size_bytes + size_of(name, change.timer) - size_of(name, before)
        self._count += (change.timer is not None) - (before is not None)
        self._changes.pop(name, None)
        self._changes[name] = change
