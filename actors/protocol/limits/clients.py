"""Limits on a client's submissions and connections."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _ClientLimits:
    __slots__ = ()

    # Client submissions
    # Target size of a submission. Even with one more body, a submission fits the 3 MiB limit of wire version 5.
    submit_bytes_max: int = 1 * MIB
    in_flight_messages_max: int = 16_384  # Maximum number of submitted messages without a response, per partition.
    in_flight_bytes_max: int = 16 * MIB  # Maximum size of the submitted messages without a response, per partition.
    keyed_run_messages_max: int = 128  # Maximum number of messages in a run with idempotency keys.
    outbox_messages_max: int = 65_536  # Maximum number of unacknowledged messages in an outbox.
    outbox_bytes_max: int = 64 * MIB  # Maximum size of the unacknowledged messages in an outbox.
    outbox_commit_bytes_max: int = 4 * MIB  # Target total size of the messages in one outbox file transaction.
    lanes_max: int = 131_072  # An outbox has one queue per session and sender. At this many, it evicts the idle ones.
    writes_at_once_max: int = 8  # Concurrent WRITE requests to one partition.
    outbox_tidy_ms: int = 1_000  # An idle outbox deletes acked and refused messages from its file after this delay.
    settle_ms: int = 1_000  # How long a client waits for an abandoned message's outcome before it raises `GivenUp`.

    # Client connections
    ping_ms: int = 2_000  # A connection that awaits a response is pinged after this long without traffic.
    ping_idle_ms: int = 10_000  # An idle connection is pinged after this long without traffic.
    pong_ms: int = 4_000  # A connection is considered dead if a ping gets no response for this long.
    look_ms: int = 300  # While a response is overdue, a client looks up the partition's writer again at this interval.
    old_route_ms: int = 100  # After losing a connection, a client waits this long for a new writer before it reconnects.
    link_tick_ms: int = 1_000  # Maximum interval at which a connection checks for messages to resubmit.
    link_tick_min_ms: int = 20  # Minimum interval at which a connection checks for messages to resubmit.
    link_proven_ms: int = 5_000  # A connection that stays open this long resets the client's reconnection backoff.
    offline_ms: int = 2_000  # A client considers itself offline after it has reached no actor for this long.
    where_gap_ms: int = 10  # Minimum interval between a client's lookups of where partitions are served.
    where_next_ms: int = 20  # A partition lookup waits this long for the first actor before it also queries another.
    where_timeout_ms: int = 2_000  # Timeout for one actor's response to a lookup of where partitions are served.
    questions_kept_ms: int = 5_000  # A connection that is used for queries is closed after it has been idle this long.
