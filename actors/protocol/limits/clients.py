"""Limits on a client's submissions and connections."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _ClientLimits:
    __slots__ = ()

    # Client submissions
    submit_bytes_max: int = 1 * MIB  # Target submission size. With one more body it is 3 MiB, wire version 5's limit.
    in_flight_messages_max: int = 16_384  # Maximum number of submitted messages without a response, per partition.
    in_flight_bytes_max: int = 16 * MIB  # Maximum size of the submitted messages without a response, per partition.
    keyed_run_messages_max: int = 128  # Maximum number of messages in a run with idempotency keys.
    outbox_messages_max: int = 65_536  # Maximum number of unacknowledged messages in an outbox.
    outbox_bytes_max: int = 64 * MIB  # Maximum size of the unacknowledged messages in an outbox.
    outbox_commit_bytes_max: int = 4 * MIB  # Size of the messages that one transaction saves to an outbox file.
    lanes_max: int = 131_072  # Number of sender queues in an outbox at which idle ones are evicted.
    writes_at_once_max: int = 8  # Concurrent WRITE requests to one partition.
    outbox_tidy_ms: int = 1_000  # Delay before finished messages are deleted from an otherwise idle outbox file.
    settle_ms: int = 1_000  # Time to wait to learn whether an abandoned message was stored, before raising `GivenUp`.

    # Client connections
    ping_ms: int = 2_000  # Time without traffic before a connection with an outstanding response is pinged.
    ping_idle_ms: int = 10_000  # Time without traffic before an idle connection is pinged.
    pong_ms: int = 4_000  # Time without a response to a ping before the connection is considered dead.
    look_ms: int = 300  # Interval at which other actors are queried for a partition's location while a response is overdue.
    old_route_ms: int = 100  # Time to wait for a newer writer before reconnecting to a lost connection's address.
    link_tick_ms: int = 1_000  # Maximum interval at which a connection checks for messages to resubmit.
    link_tick_min_ms: int = 20  # Minimum interval at which a connection checks for messages to resubmit.
    link_proven_ms: int = 5_000  # Time a connection must stay open to count as a successful attempt.
    offline_ms: int = 2_000  # Time without reaching any actor before a client considers itself offline.
    where_gap_ms: int = 10  # Minimum interval between a client's location lookups, across all partitions.
    where_next_ms: int = 20  # Time to wait for the first actor in a location lookup before also querying another.
    where_timeout_ms: int = 2_000  # Timeout for one actor's response to a location lookup.
    questions_kept_ms: int = 5_000  # Idle time before a connection used for queries is closed.
