"""Limits on read positions and HTTP gateways."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB, MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _GatewayLimits:
    __slots__ = ()

    # Read positions
    positions_sessions_max: int = 65_536  # Maximum number of sessions with a read position per user.
    positions_kept_max: int = 500_000  # Maximum number of read positions that a client caches across all users.
    positions_messages_max: int = 256  # After this many updates, a client compacts a user's read positions into a snapshot.
    # Maximum number of read positions per message. They must fit even if JSON needs six bytes for each byte of a session name.
    positions_message_sessions_max: int = 512

    # Gateways
    http_connections_max: int = 20_000  # Maximum number of connections to one gateway. The open file limit may lower it.
    http_head_bytes_max: int = 32 * KIB  # Maximum size of a request line and its headers.
    http_head_ms: int = 10_000  # Timeout for receiving a request line and its headers.
    http_body_ms: int = 30_000  # Timeout for receiving a request body.
    http_idle_ms: int = 75_000  # Keep-alive timeout between requests. It exceeds the idle timeouts of load balancers.
    http_answer_ms: int = 10_000  # A gateway responds with 503 if the system has not responded within this time.
    http_bodies_bytes_max: int = 64 * MIB  # Maximum total size of the bodies of all pending requests.
    http_requests_per_s: int = 500  # Request rate limit per user, unless the user's token sets another.
    # For rate limiting, a request counts once more for each group of this many sessions that it names.
    http_request_sessions_max: int = 100
    http_burst_ms: int = 5_000  # In one burst, a user may send as much as its rate limits allow in this time.
    # A user's default limit on open live reads. The same limit applies separately to the user's other open requests.
    http_open_max: int = 256
    http_tokens_kept_max: int = 16_384  # Number of verified tokens that a gateway caches.
    http_refused_bytes_per_s: int = 16 * MIB  # Rate at which the rest of a refused request body is read and discarded.
    sse_ms: int = 3_600_000  # Lifetime of an SSE stream, after which its reader reconnects.
    long_poll_ms: int = 20_000  # Time for which a long poll waits for new messages.
    sse_comment_ms: int = 15_000  # Interval between keep-alive comments on an SSE stream.
    live_bytes_max: int = 64 * KIB  # Buffer size for a followed session's newest messages. The last batch may exceed it.
