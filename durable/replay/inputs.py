"""Decides whether two uses of a step's name mean the same work: the same function with equal arguments.

A loop may rebind a captured variable, or change an argument in place. So the inputs' ``fingerprints`` are taken when a step is
requested. The comparison ignores changes that a step makes to its own inputs, such as appending to a log.
After many steps, only the length and the ends of a long container are read, so that a growing argument costs linear time.

Nothing can change the inputs of *bare* work (`is_bare`), so they are read only if its name is used again.
"""

from __future__ import annotations

import sys
from functools import cached_property, partial
from types import CodeType
from typing import Any, Final, NamedTuple

from trilogue.values.comparing.argument_digests import ITEMS_MAX, ArgumentDigest
from trilogue.values.comparing.fingerprints import KEPT_BYTES_MAX, Fingerprint, Fingerprints, is_bare, parts_of
from trilogue.values.value_format import PRIMITIVES

WHOLE_READINGS_STEPS_MAX: Final = 100
LATER_ITEMS_MAX: Final = 128
_IMMUTABLE: Final = PRIMITIVES | {CodeType}


class _Observed(NamedTuple):
    """An object keeps its `version` while only steps change it."""

    fingerprint: Fingerprint
    version: object


Input = _Observed | str | bytes | float | CodeType | partial[Any] | None
"""A step's argument or captured variable. A small constant stands for itself, and bare work for all its inputs."""


class Inputs:
    """The inputs of the steps of one attempt."""

    def __init__(self) -> None:
        self._latest: dict[int, _Observed] = {}  # By address. An equal object at the address of a freed one counts as that one.
        self._steps = 0

    @cached_property
    def _fingerprints(self) -> Fingerprints:
        return Fingerprints()

    def observe(self, work: partial[Any]) -> list[Input]:
        """Return the inputs of a step that is requested now."""
        self._steps += 1
        if is_bare(work):
            return [work]
        return [
            value if type(value) in _IMMUTABLE and sys.getsizeof(value) <= KEPT_BYTES_MAX else self._observed(value)
            for value in parts_of(work)
        ]

    def digest(self, work: partial[Any]) -> ArgumentDigest:
        """Read the inputs of a step that is about to run, for a comparison in later attempts."""
        return ArgumentDigest(work, ITEMS_MAX if self._steps <= WHOLE_READINGS_STEPS_MAX else LATER_ITEMS_MAX)

    def _observed(self, value: Any) -> _Observed:
        fingerprint = self._fingerprints.of(value, is_whole=self._steps <= WHOLE_READINGS_STEPS_MAX)
        last = self._latest.get(id(value))
        observed = _Observed(fingerprint, last.version if last and last.fingerprint.matches(fingerprint) else object())
        if type(value) not in _IMMUTABLE:
            self._latest[id(value)] = observed
        return observed

    def accept_changes(self, work: partial[Any]) -> None:
        """Record the changes that a step has just made to its own inputs."""
        for value in parts_of(work) if self._latest else ():
            if type(value) not in _IMMUTABLE and (last := self._latest.get(id(value))) is not None:
                fingerprint = self._fingerprints.of(value, is_whole=self._steps <= WHOLE_READINGS_STEPS_MAX)
                self._latest[id(value)] = _Observed(fingerprint, last.version)


def are_same(first: list[Input], second: list[Input]) -> bool:
    """Whether two steps have the same function and equal arguments."""
    first, second = (parts_of(one[0]) if type(one[0]) is partial else one for one in (first, second))
    return len(first) == len(second) and all(
        one.version is other.version or one.fingerprint.matches(other.fingerprint)
        for one, other in zip(map(_as_observed, first), map(_as_observed, second), strict=True)
    )


def _as_observed(one: Input) -> _Observed:
    return one if isinstance(one, _Observed) else _Observed(Fingerprints().of(one, is_whole=False), object())
