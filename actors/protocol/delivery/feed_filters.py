"""Which sessions of the feed concern a worker: those that its handlers' patterns match, and the alarms of its group. Pure.

The alarms are the only internal sessions that a worker needs from the feed. Signals, cancellations and operators' commands
wake a session through an alarm, and the results of calls do not travel in the feed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.handler_sessions import alarms_prefix
from trilogue.actors.protocol.globs import compile_globs
from trilogue.actors.protocol.ids import HIDDEN

FILTERS_CACHED_MAX: Final = 32
VERDICTS_CACHED_MAX: Final = 4096  # for each filter

FeedFilter = Callable[[str], bool]
"""Returns whether a session concerns the worker."""


def pack_patterns(group: str, patterns: Sequence[str]) -> bytes:
    """Serialize the group and the patterns of a worker's handlers. They alone define its filter, whatever its slot is.

    Every FEED repeats them, so the SessionActor only compares these bytes.
    """
    packed: bytes = msgpack.packb([group, *sorted(patterns)], unicode_errors="surrogatepass")
    return packed


@lru_cache(FILTERS_CACHED_MAX)
def feed_filter(packed_patterns: bytes) -> FeedFilter:
    """Return the filter for the workers that have sent these bytes. Raises `ProtocolError` if they are malformed."""
    try:
        names = msgpack.unpackb(packed_patterns, unicode_errors="surrogatepass")
    except (ValueError, msgpack.UnpackException):
        names = None
    if type(names) is not list or {*map(type, names)} != {str}:
        raise ProtocolError("the patterns of a FEED request have an unknown shape")
    group, *patterns = names
    matches = compile_globs(patterns).matches
    alarms = alarms_prefix(group)

    @lru_cache(VERDICTS_CACHED_MAX)
    def concerns(session: str) -> bool:
        return session.startswith(alarms) if session.startswith(HIDDEN) else bool(matches(session))

    return concerns
