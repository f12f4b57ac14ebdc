"""Compares the shell-style patterns with which handlers select their sessions."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase

_TOKEN = re.compile(r"\[!?+\]?+[^\]]*\]|.", re.DOTALL)


def covers(wide: str, narrow: str) -> bool:
    """Return whether `wide` matches every name that `narrow` matches.

    A result of True is always correct. In rare cases, the result is False although `wide` does match all those names.
    """
    tokens = _TOKEN.findall(narrow)
    reached = {0}  # Lengths of the prefixes of `tokens` that `wide` covers so far.
    for token in _TOKEN.findall(wide):
        if token == "*":
            reached = {*range(min(reached), len(tokens) + 1)}
        else:
            reached = {at + 1 for at in reached if at < len(tokens) and _covers_character(token, tokens[at])}
        if not reached:
            return False
    return len(tokens) in reached


def _covers_character(wide: str, narrow: str) -> bool:
    if narrow == "*":
        return False
    return wide in ("?", narrow) or (len(narrow) == 1 and narrow != "?" and fnmatchcase(narrow, wide))
