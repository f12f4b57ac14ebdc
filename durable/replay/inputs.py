"""Decides whether two uses of a step's name mean the same work: the same function with equal arguments.

A loop may rebind a captured variable, or change an argument in place. So the inputs' ``fingerprints`` are taken when a step is
requested. The comparison ignores changes that a step makes to its own inputs, such as appending to a log.
After many steps, only the length and the ends of a long container are read, so that a growing argument costs linear time.
"""

from __future__ import annotations

from functools import partial
from types import CodeType
from typing import Any, Final, NamedTuple

from trilogue.client.values.fingerprints import Fingerprint, Fingerprints, parts_of
from trilogue.client.values.value_format import PRIMITIVES

WHOLE_READINGS_STEPS_MAX: Final = 100
_IMMUTABLE: Final = PRIMITIVES | {CodeType}


class Input(NamedTuple):
    """A step's argument or captured variable. An object keeps its `version` while only steps change it."""

    fingerprint: Fingerprint
    version: object


class Inputs:
    """The inputs of the steps of one attempt."""

    def __init__(self) -> None:
        self._fingerprints = Fingerprints()
        self._latest: dict[int, Input] = {}  # By address. An equal object at the address of a freed one counts as that one.
        self._steps = 0

    def observe(self, work: partial[Any]) -> list[Input]:
        """Return the inputs of a step that is requested now."""
        found = []
        self._steps += 1
        for value in parts_of(work):
            fingerprint = self._fingerprints.of(value, is_whole=self._steps <= WHOLE_READINGS_STEPS_MAX)
            last = self._latest.get(id(value))
            found.append(Input(fingerprint, last.version if last and last.fingerprint.matches(fingerprint) else object()))
            if type(value) not in _IMMUTABLE:
                self._latest[id(value)] = found[-1]
        return found

    def accept_changes(self, work: partial[Any]) -> None:
        """Record the changes that a step has just made to its own inputs."""
        for value in parts_of(work):
            if type(value) not in _IMMUTABLE and (last := self._latest.get(id(value))) is not None:
                fingerprint = self._fingerprints.of(value, is_whole=self._steps <= WHOLE_READINGS_STEPS_MAX)
                self._latest[id(value)] = Input(fingerprint, last.version)


def are_same(first: list[Input], second: list[Input]) -> bool:
    """Whether two steps have the same function and equal arguments."""
    return len(first) == len(second) and all(
        one.version is other.version or one.fingerprint.matches(other.fingerprint)
        for one, other in zip(first, second, strict=True)
    )
