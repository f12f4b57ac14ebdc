"""Globs mean what they mean to fnmatch, and the worst ones that the limits allow cost little."""

import itertools
import random
import re
from fnmatch import fnmatchcase

import pytest

from page_rows import rows_of
from trilogue.actors.protocol.delivery.excerpts import Excerpt
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageBuilder, PageQuery
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.format.watermarks import ExpiryRule, Watermarks
from trilogue.actors.protocol.globs import Automaton, covers, matcher, may_overlap
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.actors.protocol.rights import Rights

pytestmark = pytest.mark.quick

WORST = {
    "wide ranges": (["[a-\uffee]" * 1600], "b" * 1600),
    "few wide ranges": (["[a-\uffee]" * 50], "b" * 50),
    "unclosed classes": (["[" * 8192], "[" * 8192),
    "stars": (["*a" * 4096], "a" * 4096),
    "searches": ([f"*{'a' * 27}{k:03}*" for k in range(256)], "a" * 200 + "255"),
}


def test_every_short_class_matches_the_characters_that_fnmatch_matches() -> None:
    for size in range(6):
        for inside in itertools.product("!-]az", repeat=size):
            automaton = Automaton([pattern := f"[{''.join(inside)}]"])
            for name in (*" !,-]^abz{", "a]", "[]", "[!]"):
                assert automaton.matches(name) == fnmatchcase(name, pattern), (pattern, name)


def test_lists_of_patterns_match_the_names_that_fnmatch_matches() -> None:
    chance, matched = random.Random(1), 0
    parts = [*"aab**?[]!-^\\\né", "[a-b]", "[!a]", "[*]", "[é-\U0010ffff]"]
    for _ in range(400):
        patterns = ["".join(chance.choices(parts, k=chance.randint(0, 6))) for _ in range(chance.choice([1, 2, 9]))]
        patterns += [f"b{k}{'*' * (k % 2)}" for k in range(chance.choice([0, 100]))]
        automaton = Automaton(patterns)
        for _ in range(30):
            name = "".join(chance.choices("aaabb12*[]!-^\\\né\U0010ffff", k=chance.randint(0, 4)))
            matched += (expected := any(fnmatchcase(name, one) for one in patterns))
            assert bool(matcher((*patterns,))(name)) == automaton.matches(name) == expected, (patterns, name)
    assert 1000 < matched < 11_000


@pytest.mark.parametrize(("patterns", "name"), WORST.values(), ids=WORST)
def test_the_worst_patterns_never_reach_the_regex_compiler(
    patterns: list[str], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled, original = list[str](), re.compile
    monkeypatch.setattr(re, "compile", lambda text, *flags: compiled.append(text) or original(text, *flags))
    last = patterns[-1]
    assert Rights("ann", read=patterns).may("read")(name)
    assert not Rights("ann", read=patterns).may("read")("0")
    assert NameFilter(last, readable=(*patterns,)).predicate()(name)
    assert Watermarks().raised([ExpiryRule(last, 7, 0)]).floor_of(name) == 7
    assert covers(last, last)
    assert may_overlap(last, name)
    PageBuilder(PageQuery(LogPosition(), [patterns], 1000), lambda: True)
    assert max(map(len, compiled), default=0) < 20


def test_a_page_with_costly_patterns_ends_inside_an_excerpt_when_its_time_is_over() -> None:
    patterns, name = WORST["searches"]
    excerpt = Excerpt([Run(1, name if k == 200 else f"other-{k}", "ann", 1, 1, 0, [0], [b""]) for k in range(256)])
    positions, entries = [LogPosition()], []
    while not positions[-1].frame:
        builder = PageBuilder(PageQuery(positions[-1], [patterns], 1 << 20), lambda: False)
        builder.add(1, excerpt)
        positions.append(builder.position)
        entries += builder.entries
    assert len(positions) > 100
    assert [(row.passed, row.session) for row in rows_of(entries)] == [(200, name)]
