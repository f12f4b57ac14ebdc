"""Compares two shell globs by the names that they match, as `fnmatch.fnmatchcase` defines them. Pure."""

from bisect import bisect_right
from functools import lru_cache
from typing import Final

from trilogue.actors.protocol.globs import codes_of, matches, tokens_of

COMPARISONS_CACHED_MAX: Final = 4096


@lru_cache(COMPARISONS_CACHED_MAX)
def covers(wide: str, narrow: str) -> bool:
    """Return True only if `wide` matches every name that `narrow` matches.

    In rare cases, such as nested character ranges, it returns False although `wide` does match them all.
    """
    tokens = tokens_of(narrow)
    places: dict[str, int] = {}  # Bit k is set if `tokens[k]` is this token.
    for k, token in enumerate(tokens):
        places[token] = places.get(token, 0) | 1 << k
    reached = 1  # Bit k is set if `wide` so far covers the first k tokens.
    for token in tokens_of(wide):
        if token == "*":
            reached = (2 << len(tokens)) - (reached & -reached)
        elif not (reached := (reached & _covered(token, places)) << 1):
            return False
    return bool(reached >> len(tokens))


@lru_cache(COMPARISONS_CACHED_MAX)
def may_overlap(one: str, other: str) -> bool:
    """Return False only if no name matches both patterns."""
    first, second = tokens_of(one), tokens_of(other)
    if all(map(_is_literal, first)):
        return matches(one, other)
    if all(map(_is_literal, second)):
        return matches(other, one)
    return _may_begin_alike(first, second) and _may_begin_alike(first[::-1], second[::-1])


def _may_begin_alike(first: list[str], second: list[str]) -> bool:
    for one, other in zip(first, second, strict=False):
        if "*" in (one, other):
            break
        if _excludes(other, one) or _excludes(one, other):
            return False
    return True


def _excludes(token: str, other: str) -> bool:
    return _is_literal(other) and not bisect_right(codes_of(token), ord(other)) % 2


def _covered(wide: str, places: dict[str, int]) -> int:
    """Return the places of the tokens that the token `wide` covers."""
    if wide == "?":
        return sum(places.values()) - places.get("*", 0)
    if _is_literal(wide):
        return places.get(wide, 0)
    codes = codes_of(wide)
    return sum(bits for one, bits in places.items() if one == wide or (_is_literal(one) and bisect_right(codes, ord(one)) % 2))


def _is_literal(token: str) -> bool:
    return len(token) == 1 and token not in "*?"
