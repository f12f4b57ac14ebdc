"""Matches names against shell globs, in time that is linear in the name's length, and compares globs. Pure.

- A glob means what it means to `fnmatch.fnmatchcase`, and no glob is refused.
- `re` is fastest for short globs. But it takes milliseconds to compile one wide character range, and it tries a glob at each
  position of a name. So it gets only globs for which both costs are small.
- Many plain names and prefixes need only a set and a binary search. They may have escapes, such as `[*]`. All other globs share
  one `Automaton`.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from fnmatch import translate
from functools import lru_cache
from typing import Final, NamedTuple

from trilogue.actors.protocol.limits import DEFAULT_LIMITS

REGEX_CHARACTERS_MAX: Final = 256
REGEX_SEARCHED_CHARACTERS_MAX: Final = 24
"""How many of those characters may follow a `*`."""
PREFIXES_MAX: Final = 16
AUTOMATA_CACHED_MAX: Final = 256
MASKS_CACHED_MAX: Final = 128
_CHANGES_PER_MASK: Final = 64
_CODE_END: Final = 0x110000
_BIT_BITS: Final = 32
_TOKEN: Final = re.compile(r"\[!?+\]?+[^\]]*+\]|.", re.DOTALL)
_CLASS_ITEM: Final = re.compile(r"(.)(?:-(.))?", re.DOTALL)
_PLAIN: Final = re.compile(r"(?:[^*?\[]++|\[[*?\[]\])*+\*?")
_ESCAPED: Final = re.compile(r"\[(.)\]")

type Predicate = Callable[[str], object]
COMPARISONS_CACHED_MAX: Final = 4096


class Globs(NamedTuple):
    """`matches` tests whether a name matches any of some globs. If `is_costly`, that may take a millisecond."""

    matches: Predicate
    is_costly: bool
    prefixes: tuple[str, ...] = ()  # Some of the texts with which only matching names begin.

    def share_prefix(self, names: str) -> bool:
        """Return True only if all these names, which have a NUL between each two, match. This finds a common prefix."""
        prefix = next(filter(names.startswith, self.prefixes), None)
        return prefix is not None and names.count("\0") == names.count(f"\0{prefix}")


def matcher(patterns: tuple[str, ...]) -> Predicate:
    """Return a function that tests whether a name matches any of the patterns. It is cached."""
    return _cached_if_cheap(patterns) or _cached_automaton(patterns).matches


def matches(name: str, pattern: str) -> bool:
    return bool(matcher((pattern,))(name))


def compile_globs(patterns: Sequence[str]) -> Globs:
    """Like `matcher`, for a caller that has its own cache."""
    cheap = _if_cheap(patterns)
    prefixes = [_unescaped(one[:-1]) for one in patterns[:PREFIXES_MAX] if one.endswith("*") and _PLAIN.fullmatch(one)]
    return Globs(cheap or Automaton(patterns).matches, cheap is None, tuple(prefixes))


def are_cheap(patterns: Sequence[str]) -> bool:
    """Return whether the patterns need no `Automaton`."""
    return _suit_regex(not_plain(patterns))


def not_plain(patterns: Sequence[str]) -> list[str]:
    """Return the patterns that are neither a name nor a prefix."""
    return [one for one in patterns if not _PLAIN.fullmatch(one)] if _has_specials("".join(patterns)) else []


def literal_parts(pattern: str) -> list[str]:
    """Split a glob at each token that matches several texts. A glob that matches only one name gives that name alone."""
    if not _has_specials(pattern):
        return [pattern]
    parts = [""]
    for token in tokens_of(pattern):
        if token in ("*", "?") or len(token) > len("[x]"):
            parts.append("")
        else:
            parts[-1] += token[len(token) // 2]
    return parts


def _has_specials(text: str) -> bool:
    return "*" in text or "?" in text or "[" in text


def tokens_of(pattern: str) -> list[str]:
    end = pattern.rfind("]") + 1  # Each `[` after it would search the rest of the pattern in vain.
    return [*_TOKEN.findall(pattern, 0, end), *pattern[end:]]


def codes_of(token: str) -> list[int]:
    """Return the ascending code points at which a token other than `*` begins, and ceases, to match a character."""
    if len(token) == 1:
        return [0, _CODE_END] if token == "?" else [ord(token), ord(token) + 1]
    is_negated = token[1] == "!"
    items = [(low, high) for low, high in _CLASS_ITEM.findall(token[1 + is_negated : -1]) if not high or low <= high]
    if not is_negated and items and items[0][0] == "!":  # fnmatch drops empty ranges before it looks for the `!`.
        is_negated, (_, high) = True, items.pop(0)
        items += [("-", ""), (high, "")] if high else []
    codes: list[int] = []
    for low, high in sorted(items):
        end = ord(high or low) + 1
        if codes and ord(low) <= codes[-1]:
            codes[-1] = max(codes[-1], end)
        else:
            codes += ord(low), end
    return [0, *codes, _CODE_END] if is_negated else codes


def _if_cheap(patterns: Sequence[str]) -> Predicate | None:
    if not _has_specials("".join(patterns)):
        return frozenset(patterns).__contains__
    if _suit_regex(patterns):
        return _regex(patterns)
    if not _suit_regex(others := not_plain(patterns)):
        return None
    plain = {*patterns}.difference(others)
    names = {_unescaped(one) for one in plain if not one.endswith("*")}
    prefixes: list[str] = []  # None begins with another, so only the last one up to a name can match it.
    for prefix in sorted(_unescaped(one[:-1]) for one in plain if one.endswith("*")):
        if not (prefixes and prefix.startswith(prefixes[-1])):
            prefixes.append(prefix)
    matches_other = _regex(others)

    def matches_any(name: str) -> object:
        end = bisect_right(prefixes, name)
        return name in names or (end > 0 and name.startswith(prefixes[end - 1])) or matches_other(name)

    return matches_any


def _unescaped(plain: str) -> str:
    return _ESCAPED.sub(r"\1", plain) if "[" in plain else plain


def _suit_regex(patterns: Sequence[str]) -> bool:
    return (
        sum(map(len, patterns)) <= REGEX_CHARACTERS_MAX
        and sum(len(one.partition("*")[2]) for one in patterns) <= REGEX_SEARCHED_CHARACTERS_MAX
        and all(one.isascii() or "[" not in one for one in patterns)
    )


def _regex(patterns: Iterable[str]) -> Predicate:
    return re.compile("|".join(map(translate, patterns)) or "(?!)").match


class Automaton:
    """Follows all positions in all globs at once, as the bits of one integer (the Shift-And algorithm).

    A glob has one bit for its start, and one for each token other than `*`. A bit is set if the glob matches the characters so
    far up to that token. A character's *mask* has the bits of the tokens that match it. If `is_backward`, names are read from
    their end, which sooner excludes globs that begin with `*`.
    """

    def __init__(self, patterns: Iterable[str], *, is_backward: bool = False) -> None:
        self._step = -1 if is_backward else 1
        self._numbers: dict[int, int] = {}  # The position of each glob among the patterns, by its last bit.
        self._starts = self._ends = self._stars = 0
        changes: list[int] = []  # Each is a code point and a bit: from that code point on, the masks differ in that bit.
        known: dict[str, list[int]] = {}
        bit = 0
        for pattern in patterns:
            self._starts |= 1 << bit
            for token in tokens_of(pattern)[:: self._step]:
                if token == "*":
                    self._stars |= 1 << bit
                    continue
                bit += 1
                if token not in known:
                    known[token] = codes_of(token)
                changes += [code << _BIT_BITS | bit for code in known[token]]
            self._ends |= 1 << bit
            self._numbers[bit] = len(self._numbers)
            bit += 1
        self._changes = array("Q", sorted(changes))
        self._masks: dict[str, int] = {}
        self._checkpoints = [0]  # A mask for every code point would take quadratic memory.
        for first in range(0, len(changes), _CHANGES_PER_MASK):
            self._checkpoints.append(self._mask_after(first, first + _CHANGES_PER_MASK))

    def matches(self, name: str) -> bool:
        return bool(self._state_after(name) & self._ends)

    def matching(self, name: str) -> list[int]:
        """Return the positions of all patterns that match the name."""
        found = []
        ends = self._state_after(name) & self._ends
        while ends:
            found.append(self._numbers[bit := ends.bit_length() - 1])
            ends ^= 1 << bit
        return found

    def may_continue(self, prefix: str) -> bool:
        """Return whether any glob matches the prefix, and has a token or a `*` left for more characters."""
        return bool(self._state_after(prefix) & (~self._ends | self._stars))

    def _state_after(self, text: str) -> int:
        state, stars, masks = self._starts, self._stars, self._masks
        for character in text[:: self._step]:
            if (mask := masks.get(character)) is None:
                if len(masks) >= MASKS_CACHED_MAX:
                    masks.clear()
                end = bisect_left(self._changes, (ord(character) + 1) << _BIT_BITS)
                mask = masks[character] = self._mask_after(end - end % _CHANGES_PER_MASK, end)
            if not (state := (state << 1) & mask | state & stars):
                break
        return state

    def _mask_after(self, checkpoint: int, end: int) -> int:
        mask = self._checkpoints[checkpoint // _CHANGES_PER_MASK]
        for change in self._changes[checkpoint:end]:
            mask ^= 1 << (change & (1 << _BIT_BITS) - 1)
        return mask


_cached_if_cheap: Final = lru_cache(DEFAULT_LIMITS.http_tokens_kept_max)(_if_cheap)
_cached_automaton: Final = lru_cache(AUTOMATA_CACHED_MAX)(Automaton)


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
