"""Limits on message sizes, connections, access and monitoring."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB, MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _NetworkLimits:
    __slots__ = ()

    # Messages
    body_bytes_max: int = 2 * MIB  # Maximum size of a message body.
    run_messages_max: int = 4096  # Maximum number of messages in a run.

    # The wire protocol
    wire_bytes_max: int = 8 * MIB  # Maximum size of a wire message.
    handshake_bytes_max: int = 4 * KIB  # Maximum size of a wire message from an unauthenticated peer.
    handshake_timeout_ms: int = 5_000  # Timeout for connecting, and for the handshake.
    connections_max: int = 4096  # Maximum number of authenticated connections to one actor.
    request_timeout_ms: int = 10_000  # Default timeout for a request's response.
    dead_peer_ms: int = 10_000  # The kernel closes a connection after this long without a packet from the peer's machine.

    # Access control and rate limits
    strangers_max: int = 512  # Maximum number of unauthenticated connections.
    stranger_bytes_max: int = 64 * KIB  # Maximum bytes from an unauthenticated peer, including its certificates.
    failure_ms: int = 50  # The penalty that a peer's machine gets for each failed handshake (see `suspect_ms`).
    suspect_ms: int = 3_000  # A machine's TLS handshakes are throttled while its accumulated penalty exceeds this time.
    # When this many throttled handshakes are queued, machines that already have an authenticated connection bypass the queue.
    suspects_max: int = 64
    suspect_gap_ms: int = 5  # Interval between throttled handshakes.
    tokens_look_ms: int = 1_000  # Interval at which an actor checks its peers' tokens for expiry.
    answers_max: int = 512  # A SessionActor stops reading from a connection that has this many requests in progress.
    # Maximum number of concurrent requests per connection for a token with restricted rights. It applies in every actor.
    principal_answers_max: int = 8
    principal_turns_max: int = 2  # Maximum number of concurrent reads at a store for one principal (a token's name).
    principal_burst_ms: int = 1_000  # In one burst, a principal may send as much as its rate limits allow in this time.
    # An actor spends at most this share of its time on reading and authorizing one principal's input.
    principal_time_percent: int = 25

    # Monitoring
    watch_ms: int = 1_000  # Minimum polling interval of `top`, `logs --follow` and the plain metrics endpoint.
    metrics_ms: int = 5_000  # Interval at which an actor exports its metrics to Ray.
    handlers_metrics_ms: int = 60_000  # Interval at which handler metrics are collected.
