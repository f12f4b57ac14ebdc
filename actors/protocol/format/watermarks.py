"""Tracks which messages retention has removed from one partition.

Retention logs *watermarks*: frame indexes up to which messages are removed. A FLOOR record has one watermark. An EXPIRY record
has a list of rules, each with a session pattern and its own watermark (``records``).

- A FLOOR record applies to every session. In an EXPIRY record, each session is subject only to the first rule whose pattern
  matches its name.
- Removed messages stay removed: a message is gone if any record so far removes it.
- EXPIRY records with the same list of patterns are merged, so `Watermarks` grows only when that list changes. An earlier list
  of rules is dropped once the current list removes every message that the earlier one removed.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.records import ExpiryRule
from trilogue.actors.protocol.globs import covers, matches, may_overlap
from trilogue.actors.protocol.ids import RESERVED

type Rules = tuple[ExpiryRule, ...]


class Watermarks(NamedTuple):
    """`floor` is the highest FLOOR watermark. `expiries` has each distinct list of EXPIRY rules, with its highest ones."""

    floor: int = 0
    expiries: tuple[Rules, ...] = ()

    @classmethod
    def of(cls, floor: int, expiries: Iterable[Iterable[Sequence[Any]]]) -> Watermarks:
        return cls(floor, tuple(tuple(map(ExpiryRule._make, rules)) for rules in expiries))

    def raised(self, rules: Sequence[ExpiryRule]) -> Watermarks:
        known = {_shape(one): one for one in self.expiries}
        before = known.get(_shape(rules), rules)
        known[_shape(rules)] = now = tuple(map(max, before, rules))
        return Watermarks(self.floor, tuple(one for one in known.values() if one is now or not _supersedes(now, one)))

    def without_spared(self) -> Watermarks:
        """Return the watermarks of all sessions but the spared actors."""
        return Watermarks(self.floor, tuple(rules[len(sparing_rules(rules)) :] for rules in self.expiries))

    def rules_of(self, session: str) -> list[ExpiryRule]:
        found = (next((one for one in rules if matches(session, one.pattern)), None) for rules in self.expiries)
        return [rule for rule in found if rule is not None and rule.upto > self.floor]

    def floor_of(self, session: str) -> int:
        if not self.expiries:
            return self.floor
        return max((rule.upto for rule in self.rules_of(session) if not rule.kept), default=self.floor)

    def upto_of(self, shape: Sequence[Sequence[Any]]) -> int:
        """Return the watermark of one EXPIRY rule.

        `shape` is the list of rules up to and including that rule, each as (pattern, number of newest messages kept). The
        preceding rules are needed because they affect which messages the rule removes.
        """
        wanted = tuple(map(tuple, shape))
        count = len(shape)
        return max(
            [self.floor, *(rules[count - 1].upto for rules in self.expiries if count and _shape(rules[:count]) == wanted)]
        )

    def frames_since(self, earlier: Watermarks) -> list[range]:
        """Return the ascending ranges above the FLOOR in which EXPIRY rules may have removed messages since `earlier`."""
        known = {_shape(rules): rules for rules in earlier.expiries}
        moves = sorted(
            (known[_shape(rules)][k].upto if _shape(rules) in known else 0, rule.upto)
            for rules in self.expiries
            for k, rule in enumerate(rules)
        )
        found: list[range] = []
        reached = self.floor
        for before, upto in moves:
            if frames := range(max(before, reached) + 1, upto + 1):
                found.append(frames)
                reached = upto
        return found


NO_WATERMARKS: Final = Watermarks()


def sparing_rules(rules: Rules) -> Rules:
    """Return the rules that spare single actors (``store.spared_actors``). Only those precede the internal sessions' rules."""
    return rules[: next((at for at, rule in enumerate(rules) if rule.pattern.startswith(RESERVED)), 0)]


def _shape(rules: Sequence[ExpiryRule]) -> tuple[tuple[str, int], ...]:
    return tuple((rule.pattern, rule.kept) for rule in rules)


def removes_all_of(new: Rules, old: Rules) -> bool:
    """Return True only if an EXPIRY record with the rules `new` makes one with the rules `old` unnecessary."""
    if _shape(new) == _shape(old):
        return all(one.upto >= other.upto for one, other in zip(new, old, strict=True))
    return _supersedes(new, old)


def _supersedes(new: Rules, old: Rules) -> bool:
    """Return True only if `new` removes every message that `old` removes."""
    return all(_removes_as_much(new, rule, old[:k]) for k, rule in enumerate(old) if rule.upto)


def _removes_as_much(new: Rules, rule: ExpiryRule, before_it: Rules) -> bool:
    for one in new:
        is_weaker = (one.upto < rule.upto or one.kept > rule.kept) and may_overlap(one.pattern, rule.pattern)
        if is_weaker and not any(covers(earlier.pattern, one.pattern) for earlier in before_it):
            return False
        if covers(one.pattern, rule.pattern):
            return True
    return False
