"""Decides which session names a listing includes, and which ranges of the sorted names it must scan. Pure.

- A name is selected if it matches the pattern and starts with the prefix. If `readable` patterns are given, the name must also
  match one of them. Patterns are case-sensitive shell globs. The prefix is literal.
- Internal sessions (`HIDDEN`) are never selected. The ranges exclude them, so a scan skips them entirely.
- Names are ordered by code point, which is also the order of their UTF-8 bytes.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidSession
from trilogue.actors.protocol.globs import matcher as matcher
from trilogue.actors.protocol.ids import HIDDEN, SESSION_BYTES_MAX

ABOVE_ALL_NAMES: Final = chr(0x10FFFF) * 64
PATTERN_BYTES_MAX: Final = 4 * SESSION_BYTES_MAX
"""The maximum size of a pattern. It fits the longest session name, even if every character is escaped."""
_LITERAL_START: Final = re.compile(r"(?:[^*?\[]|\[[^!]\])*")
_ESCAPED: Final = re.compile(r"\[(.)\]", re.DOTALL)

type NameRange = tuple[str, str]


class NameFilter(NamedTuple):
    """The criteria by which a listing selects names. `readable` is None for a caller that may read everything."""

    pattern: str
    prefix: str = ""
    readable: tuple[str, ...] | None = None

    def predicate(self) -> Callable[[str], object]:
        matches = matcher((self.pattern,))
        if self.readable is None:
            return matches
        may_read = matcher(self.readable)
        return lambda name: matches(name) and may_read(name)

    def ranges(self, start: str) -> list[NameRange]:
        """Return disjoint, ascending ranges that contain all selected names from `start` on."""
        own = (start, ABOVE_ALL_NAMES), _range_of(self.pattern), _starting_with(self.prefix)
        low = max(first for first, _ in own)
        high = min(end for _, end in own)
        readable = [(low, high)] if self.readable is None else sorted(map(_range_of, self.readable))
        found: list[NameRange] = []
        for first, end in readable:
            if (low := max(low, first)) < (end := min(end, high)):
                found += _without_hidden(low, end)
                low = end
        return found


def just_after(name: str) -> str:
    return name + "\0"


def check_listing(pattern: object, prefix: object, after: object) -> None:
    """Raise `InvalidSession` unless the arguments of a listing are valid. `prefix` and `after` may be empty."""
    for what, text in (("pattern", pattern), ("prefix", prefix), ("after", after)):
        if not isinstance(text, str):
            raise InvalidSession(f"{what} must be a str, not {type(text).__name__}")
        try:
            size = len(text.encode())
            most = PATTERN_BYTES_MAX if what == "pattern" else SESSION_BYTES_MAX
        except UnicodeEncodeError:
            raise InvalidSession(f"{what} is not valid UTF-8: {text[:80]!r} holds a lone surrogate") from None
        if size > most:
            raise InvalidSession(f"{what} has {size} bytes in UTF-8: {most} at most")
    if not pattern:
        raise InvalidSession("the pattern is empty: use * for all sessions")


def _starting_with(prefix: str) -> NameRange:
    return prefix, prefix + ABOVE_ALL_NAMES


def _range_of(pattern: str) -> NameRange:
    start = _LITERAL_START.match(pattern)
    assert start is not None
    literal = _ESCAPED.sub(r"\1", start[0])
    return (literal, just_after(literal)) if start[0] == pattern else _starting_with(literal)


def _without_hidden(low: str, high: str) -> Iterable[NameRange]:
    for first, end in map(_starting_with, sorted(HIDDEN)):
        if low < min(first, high):
            yield low, min(first, high)
        low = max(low, end)
    if low < high:
        yield low, high
