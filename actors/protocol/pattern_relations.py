"""Compares two shell globs by the names that they match, as `fnmatch.fnmatchcase` defines them. Pure."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

COMPARISONS_CACHED_MAX: Final = 4096
_TOKEN: Final = re.compile(r"\[!?+\]?+[^\]]*\]|.", re.DOTALL)  # a character class, or any single character


@lru_cache(COMPARISONS_CACHED_MAX)
def covers(wide: str, narrow: str) -> bool:
    """Return True only if `wide` matches every name that `narrow` matches.

    In rare cases, such as nested character ranges, it returns False although `wide` does match them all.
    """
    tokens = _TOKEN.findall(narrow)
    reached = {0}  # the lengths of the prefixes of `tokens` that `wide` covers so far
    for token in _TOKEN.findall(wide):
        if token == "*":
            reached = {*range(min(reached), len(tokens) + 1)}
        elif not (reached := {k + 1 for k in reached if k < len(tokens) and _covers_token(token, tokens[k])}):
            return False
    return len(tokens) in reached


@lru_cache(COMPARISONS_CACHED_MAX)
def may_overlap(one: str, other: str) -> bool:
    """Return False only if no name matches both patterns."""
    first, second = _TOKEN.findall(one), _TOKEN.findall(other)
    if all(map(_is_literal, first)):
        return fnmatchcase(one, other)
    if all(map(_is_literal, second)):
        return fnmatchcase(other, one)
    return _may_begin_alike(first, second) and _may_begin_alike(first[::-1], second[::-1])


def _may_begin_alike(first: list[str], second: list[str]) -> bool:
    for one, other in zip(first, second, strict=False):
        if "*" in (one, other):
            break
        if (_is_literal(one) and not fnmatchcase(one, other)) or (_is_literal(other) and not fnmatchcase(other, one)):
            return False
    return True


def _covers_token(wide: str, narrow: str) -> bool:
    return narrow != "*" and (wide in ("?", narrow) or (_is_literal(narrow) and fnmatchcase(narrow, wide)))


def _is_literal(token: str) -> bool:
    return len(token) == 1 and token not in "*?"
