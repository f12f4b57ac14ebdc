"""Comparisons of shell globs, and the watermarks that rely on them, checked against the names that the globs match."""

from fnmatch import fnmatchcase
from itertools import product
from random import Random

import pytest

from trilogue.actors.protocol.format.records import ExpiryRule
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS
from trilogue.actors.protocol.globs import covers, may_overlap

pytestmark = pytest.mark.quick

NAMES = ["".join(letters) for size in range(5) for letters in product("ab]", repeat=size)]
TOKENS = "a", "b", "*", "*", "?", "[ab]", "[!a]", "[]a]", "[", "]"


def test_checks_for_covering_and_overlapping_patterns_agree_with_matching_actual_names() -> None:
    dice = Random(1)
    patterns = {"".join(dice.choices(TOKENS, k=dice.randint(1, 3))) for _ in range(150)}
    matched = {pattern: {name for name in NAMES if fnmatchcase(name, pattern)} for pattern in patterns}
    for one, other in product(patterns, repeat=2):
        assert not covers(one, other) or matched[one] >= matched[other], (one, other)
        assert may_overlap(one, other) or not matched[one] & matched[other], (one, other)


def test_dropping_a_retention_rule_never_restores_deleted_messages() -> None:
    dice, patterns = Random(2), ("a*", "ab*", "*b", "b*", "a", "*")
    for _ in range(200):
        watermarks, records = NO_WATERMARKS, []
        for _ in range(4):
            rules = [ExpiryRule(one, dice.randrange(4), dice.randrange(2)) for one in dice.sample(patterns, dice.randint(1, 3))]
            watermarks, records = watermarks.raised(rules), [*records, rules]
        for name in ("a", "ab", "aa", "b", "ba", "c", "cb"):
            applied = [next((one for one in rules if fnmatchcase(name, one.pattern)), None) for rules in records]
            for rule in (one for one in applied if one is not None and one.upto):
                assert any(one.upto >= rule.upto and one.kept <= rule.kept for one in watermarks.rules_of(name))


def test_watermarks_keep_no_entries_for_superseded_retention_rules() -> None:
    watermarks = NO_WATERMARKS
    for upto in range(1, 100):
        watermarks = watermarks.raised([ExpiryRule("order-*", 0), ExpiryRule(f"test-{upto}-*", upto), ExpiryRule("*", upto)])
    assert len(watermarks.expiries) == 1
