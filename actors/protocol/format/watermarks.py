"""What retention has removed from one partition, according to its FLOOR and EXPIRY records (``records``). Rules:

1. A FLOOR record applies to every session. In an EXPIRY record, the first rule whose pattern matches a session applies to it.
2. Removed messages stay removed: a message is gone if any record so far removes it.
3. Records with the same patterns are merged, so the state grows only when the list of patterns changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.records import ExpiryRule

Rules = tuple[ExpiryRule, ...]


class Watermarks(NamedTuple):
    """The highest FLOOR, and the highest watermarks of each distinct list of EXPIRY rules."""

    floor: int = 0
    expiries: tuple[Rules, ...] = ()

    @classmethod
    def of(cls, floor: int, expiries: Iterable[Iterable[Sequence[Any]]]) -> Watermarks:
        """Rebuild watermarks from plain arrays."""
        return cls(floor, tuple(tuple(map(ExpiryRule._make, rules)) for rules in expiries))

    def raised(self, rules: Sequence[ExpiryRule]) -> Watermarks:
        """Return the watermarks after an EXPIRY record with these rules."""
        known = {_shape(one): one for one in self.expiries}
        before = known.get(_shape(rules), rules)
        known[_shape(rules)] = tuple(map(max, before, rules))
        return Watermarks(self.floor, tuple(known.values()))

    def rules_of(self, session: str) -> list[ExpiryRule]:
        """Return the EXPIRY rules that remove messages of this session."""
        found = (next((one for one in rules if fnmatchcase(session, one.pattern)), None) for rules in self.expiries)
        return [rule for rule in found if rule is not None and rule.upto > self.floor]

    def floor_of(self, session: str) -> int:
        """Return the last frame up to which all of the session's messages are removed."""
        if not self.expiries:
            return self.floor
        return max((rule.upto for rule in self.rules_of(session) if not rule.kept), default=self.floor)

    def upto_of(self, pattern: str) -> int:
        """Return the frame that the rules with exactly this pattern have reached."""
        return max([self.floor, *(rule.upto for rules in self.expiries for rule in rules if rule.pattern == pattern)])

    def frames_since(self, earlier: Watermarks) -> list[range]:
        """Return the frames above the FLOOR that some EXPIRY rule has passed since `earlier`, as disjoint ascending ranges."""
        known = {_shape(rules): rules for rules in earlier.expiries}
        moves = sorted(
            (known[_shape(rules)][k].upto if _shape(rules) in known else 0, rule.upto)
            for rules in self.expiries
            for k, rule in enumerate(rules)
        )
        found, reached = list[range](), self.floor
        for before, upto in moves:
            if frames := range(max(before, reached) + 1, upto + 1):
                found.append(frames)
                reached = upto
        return found


NO_WATERMARKS: Final = Watermarks()


def _shape(rules: Sequence[ExpiryRule]) -> tuple[tuple[str, int], ...]:
    return tuple((rule.pattern, rule.kept) for rule in rules)
