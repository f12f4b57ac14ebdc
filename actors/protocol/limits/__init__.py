"""All limits, timeouts and intervals. Each name includes its unit.

Everything that can grow has a limit. Each topic has its own module, which defines some fields of `Limits`. ``fields`` combines
them, and ``constraints`` checks them against each other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from trilogue.actors.protocol.deprecation import warn_deprecated
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits.constraints import CONSTRAINTS
from trilogue.actors.protocol.limits.fields import DeprecatedDefault, _LimitFields
from trilogue.actors.protocol.limits.units import KIB as KIB
from trilogue.actors.protocol.limits.units import MIB as MIB

# Constants that are the same in every process.
RAY_ANSWER_S = 30.0  # a client's timeout for looking up the system through Ray
RAY_HEDGE_S = 1.0  # how long a lookup through Ray waits before it also queries the second Supervisor
ABANDONED_OPENING_S = 1.0  # how long a SyncClient waits to be cleaned up if opening it failed or was interrupted
OUTBOX_LOCK_TRIES = 4
OUTBOX_LOCK_AGAIN_S = 0.05  # maximum delay between attempts to lock an outbox file; random, in case two processes compete
OUTBOX_DISK_TRIES = 4  # how many times a transaction may fail on a full disk before its messages are refused
OUTBOX_DELETABLE_MAX = 16_384  # how many acked or refused messages may await deletion from the outbox file
CONFLICTS_KEPT_MAX = 1_000  # how many conflict errors a client remembers
HEADS_KEPT_MAX = 131_072  # how many sessions' last seqs a client caches
ANSWERS_KEPT_MAX = 4_096  # how many response times a client remembers per partition, to schedule retries
ADDRESSES_MAX = 4_096  # how many actor addresses a client remembers
WHERE_AT_ONCE = 3  # how many actors a client queries initially when it looks up the partitions' writers
WINDOW_MESSAGES = 8_192  # maximum messages per subscription that are in flight or buffered for its reader
WINDOW_BYTES = 4 * MIB
SHARE_MESSAGES_MIN = 64  # each partition may use at least this many messages of a subscription's buffer
SHARE_BYTES_MIN = 64 * KIB
TOKENS_MAX = 2  # how many full-access system tokens may be valid at the same time
GRANT_BYTES_MAX = 3 * KIB  # the maximum encoded size of a token's rights
LOG_FILE_BYTES = 1 * MIB  # the size of each of an actor's two event log files
LOG_REPEATS_MAX = 20  # how many events of one kind are logged per minute, at most
LOG_TEXT_MAX = 600  # characters per logged event
LOG_EVENTS_MAX = 2_000  # maximum number of logged events in one response
LAGGING_PLACES_MAX = 10_000  # how many subscribed sessions are examined, at most, to measure reader lag
CONTENT_TYPE_BYTES_MAX = 127
SMALL_BODY_BYTES_MAX = 1 * MIB  # the body limit while a writer or one of its stores is older than wire version 6
TIME_END_US = 253_402_300_800_000_000  # the start of the year 10000; readers cannot display later timestamps
EARLY_MESSAGES = 1_024  # how many out-of-order messages a subscription buffers until the earlier ones arrive

# Upper bounds on a system's settings.
COPIES_MAX = 7
STORES_MAX = 64
WORKERS_MAX = 1_024  # per handler group


@dataclass(frozen=True, slots=True)
class Limits(_LimitFields):
    """The limits and timeouts of one process. The defaults are meant for production; tests use smaller values.

    Pass fields by name. Their positional order is fixed, so new fields are added at the end. Raises `InvariantBroken` if the
    limits are inconsistent with each other.
    """

    def __post_init__(self) -> None:
        for name, advice in _DEPRECATED.items():
            if not isinstance(getattr(self, name), DeprecatedDefault):
                warn_deprecated(f"Limits.{name}", advice)
        for name, fitted in _DEPENDENT_DEFAULTS.items():
            if getattr(self, name) == self.__dataclass_fields__[name].default:
                object.__setattr__(self, name, fitted(self, getattr(self, name)))
        self._check()

    def check(self) -> None:
        """Deprecated, because the constructor checks the limits. Raises `InvariantBroken` if they are inconsistent."""
        warn_deprecated("Limits.check()", "the constructor checks the bounds, so remove the call")
        self._check()

    def _check(self) -> None:
        for description, holds in CONSTRAINTS:
            require(holds(self), description)

    @property
    def answer_s(self) -> float:
        """How many seconds a client keeps retrying a query before it raises `Unavailable`."""
        return 3 * self.request_timeout_ms / 1000


_DEPRECATED: Final = {
    "redis_page_bytes": "a store reads its log from Redis in segments, so it has no effect",
    "register_backoff_ms": "only the actors use it, so leave it out of a client's limits",
    "register_backoff_longest_ms": "only the actors use it, so leave it out of a client's limits",
}


def _fitted_body_bytes(x: Limits, default: int) -> int:
    """Return the default body limit, or `SMALL_BODY_BYTES_MAX` if the other limits are too low for the default."""
    submission_bytes = min(x.wire_bytes_max - x.history_bytes_max, x.frame_bytes_max - x.frame_bytes_target)
    room_bytes = min(submission_bytes - x.submit_bytes_max, x.outbox_bytes_max) - 64 * KIB
    return default if default <= room_bytes else SMALL_BODY_BYTES_MAX


_DEPENDENT_DEFAULTS: Final[dict[str, Callable[[Limits, int], int]]] = {
    "body_bytes_max": _fitted_body_bytes,
    "redis_segment_bytes": lambda x, default: max(default, x.frame_bytes_max + 64 * KIB),
    "clock_tolerance_ms": lambda x, default: min(default, x.key_honoured_ms - 1),
    "writer_rest_ping_ms": lambda x, default: max(x.writer_ping_ms, min(default, x.writer_silent_ms - x.writer_ping_ms)),
    "silence_longest_ms": lambda x, default: max(default, x.supervisor_silent_ms, x.writer_silent_ms),
    "silence_remembered_ms": lambda x, default: max(default, x.silence_longest_ms),
    "supervisor_ping_ms": lambda x, default: min(default, (x.supervisor_silent_ms - 1) // 2),
    "supervisor_take_ms": lambda x, default: max(default, x.supervisor_silent_ms + 1),
    "ask_timeout_ms": lambda x, default: max(default, x.supervisor_silent_ms + 1),
    "register_move_ms": lambda x, default: max(default, x.register_round_ms + 1),
}
"""The fields whose defaults adapt to the other limits. Each function returns the valid value that is nearest to the default.

A program written for an earlier release does not set these fields, so fixed defaults could conflict with the limits it sets.
"""

DEFAULT_LIMITS = Limits()
require(
    DEFAULT_LIMITS.strangers_max * DEFAULT_LIMITS.suspect_gap_ms < DEFAULT_LIMITS.handshake_timeout_ms,
    "a throttled handshake starts before it times out",
)
