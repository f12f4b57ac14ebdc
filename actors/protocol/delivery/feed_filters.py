"""Which sessions of the feed concern a worker: those that its handlers' patterns match, and the alarms of its group. Pure.

The alarms are the only internal sessions that a worker needs from the feed. Signals, cancellations and operators' commands
wake a session through an alarm, and the results of calls do not travel in the feed.

A *filter* is a worker's packed patterns. All filters of a partition are matched together, once for each session, so that the
cost of a message does not grow with the number of apps.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.handler_sessions import alarms_prefix
from trilogue.actors.protocol.globs import Automaton, Predicate, are_cheap, compile_globs
from trilogue.actors.protocol.ids import HIDDEN

VERDICTS_CACHED_MAX: Final = 65_536
SHARED_PATTERNS_MAX: Final = 256
"""A filter with more names and prefixes than this is matched alone, because it would slow the shared `Automaton`."""


def pack_patterns(group: str, patterns: Sequence[str]) -> bytes:
    """Serialize what defines a worker's filter. Every FEED repeats it, so the SessionActor only compares these bytes."""
    packed: bytes = msgpack.packb([group, *sorted(patterns)], unicode_errors="surrogatepass")
    return packed


def unpack_patterns(packed: bytes) -> list[str]:
    """Return the group, followed by the patterns. Raises `ProtocolError` if the bytes are malformed."""
    try:
        names = msgpack.unpackb(packed, unicode_errors="surrogatepass")
    except ValueError, msgpack.UnpackException:
        names = None
    if type(names) is not list or {*map(type, names)} != {str}:
        raise ProtocolError("the patterns of a FEED request have an unknown shape")
    return names


class FeedFilters(dict[str, tuple[bytes, ...]]):
    """Maps any session to those of the filters that it concerns. It is a `dict`, so a known session costs no Python call."""

    def __init__(self, filters: Iterable[bytes]) -> None:
        self._alarms: list[tuple[str, bytes]] = []
        self._alone: list[tuple[Predicate, bytes]] = []
        forward: dict[str, list[bytes]] = {}
        backward: dict[str, list[bytes]] = {}
        for packed in filters:
            group, *patterns = unpack_patterns(packed)
            self._alarms.append((alarms_prefix(group), packed))
            if len(patterns) > SHARED_PATTERNS_MAX and are_cheap(patterns):
                self._alone.append((compile_globs(patterns).matches, packed))
                continue
            for pattern in patterns:
                (backward if "*" in pattern and not pattern.endswith("*") else forward).setdefault(pattern, []).append(packed)
        self._shared = [
            (Automaton(users, is_backward=users is backward), [*users.values()]) for users in (forward, backward) if users
        ]

    def __missing__(self, session: str) -> tuple[bytes, ...]:
        if session.startswith(HIDDEN):
            found = [packed for prefix, packed in self._alarms if session.startswith(prefix)]
        else:
            found = [packed for matches, packed in self._alone if matches(session)]
            for automaton, users in self._shared:
                for number in automaton.matching(session):
                    found += users[number]
        if len(self) >= VERDICTS_CACHED_MAX:
            self.clear()
        verdict = self[session] = tuple(dict.fromkeys(found))
        return verdict
