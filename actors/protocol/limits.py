"""All limits, timeouts and intervals. Each name includes its unit.

Everything that can grow has a limit. ``FITS`` lists the constraints between limits. They are checked for every `Limits`
instance, including the small ones in tests.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from trilogue.actors.protocol.deprecation import warn_deprecated
from trilogue.actors.protocol.invariants import require

KIB = 1024
MIB = 1024 * KIB

# Retry delays (``backoff``), indexed by the number of failures.
RETRY_MS = (1_000, 3_000, 5_000)  # for a message that got no response
RETRY_JITTER = 0.2
REGISTER_JITTER = 0.8  # after a failed round of the register, so that two proposers do not collide again
RECONNECT_MS = (0, 10, 10, 20, 20, 20, 20, 40, 40, 80, 80, 160, 160, 300, 500, 1_000)  # for all other retries
RECONNECT_JITTER = 0.5
for _ladder in (RETRY_MS, RECONNECT_MS):
    require(all(step <= longer for step, longer in pairwise(_ladder)), "retry delays do not decrease")
require(RECONNECT_MS[-1] <= RETRY_MS[0], "a client reconnects before it resends messages")

# Constants that are the same in every process.
RAY_ANSWER_S = 30.0  # a client's timeout for looking up the system through Ray
RAY_HEDGE_S = 1.0  # the delay after which that lookup also queries the other Supervisor
ABANDONED_OPENING_S = 1.0  # how long a SyncClient waits for a failed or interrupted open to finish
OUTBOX_LOCK_TRIES = 4
OUTBOX_LOCK_AGAIN_S = 0.05  # retry delay, because two processes that open a file simultaneously block each other
OUTBOX_DISK_TRIES = 4  # failed commits to a full disk before the waiting messages are refused
OUTBOX_DELETABLE_MAX = 16_384  # finished messages that may remain in the outbox file
CONFLICTS_KEPT_MAX = 1_000  # conflicts that a client remembers
HEADS_KEPT_MAX = 131_072  # sessions whose last seq a client caches
ANSWERS_KEPT_MAX = 4_096  # response times that a client remembers per partition, to schedule retries
ADDRESSES_MAX = 4_096  # addresses that a client remembers
WHERE_AT_ONCE = 3  # actors that a client initially queries for the partitions' locations
WINDOW_MESSAGES = 8_192  # messages per subscription that are buffered for its reader or in flight
WINDOW_BYTES = 4 * MIB
SHARE_MESSAGES_MIN = 64  # each partition's minimum share of the window
SHARE_BYTES_MIN = 64 * KIB
TOKENS_MAX = 2  # system tokens that are valid at the same time
GRANT_BYTES_MAX = 3 * KIB  # the encoded size of a token's rights
LOG_FILE_BYTES = 1 * MIB  # the size of each of an actor's two event log files
LOG_REPEATS_MAX = 20  # logged events of one kind per minute
LOG_TEXT_MAX = 600  # characters per logged event
LOG_EVENTS_MAX = 2_000  # events per response
LAGGING_PLACES_MAX = 10_000  # subscribed sessions that are examined to measure reader lag
CONTENT_TYPE_BYTES_MAX = 127
SMALL_BODY_BYTES_MAX = 1 * MIB  # the body limit while a writer or one of its stores is older than wire version 6
TIME_END_US = 253_402_300_800_000_000  # the year 10000, which readers could not display
EARLY_MESSAGES = 1_024  # messages that a subscription buffers because they arrived before their predecessors


class _Default(int):
    """Marks the default of a deprecated field, to show that no caller passed it, even after `dataclasses.replace`."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits and timeouts of one process. The defaults are meant for production; tests use smaller values.

    Pass fields by name. Their positional order is fixed, so new fields are added at the end. Raises `InvariantBroken` if the
    limits are inconsistent with each other.
    """

    # Messages
    body_bytes_max: int = 2 * MIB
    run_messages_max: int = 4096

    # The wire protocol
    wire_bytes_max: int = 8 * MIB
    handshake_bytes_max: int = 4 * KIB
    handshake_timeout_ms: int = 5_000
    connections_max: int = 4096
    request_timeout_ms: int = 10_000
    dead_peer_ms: int = 10_000  # Time without a packet from the peer's machine before the kernel closes the connection.

    # Access control and rate limits
    strangers_max: int = 512  # Maximum number of unauthenticated connections.
    stranger_bytes_max: int = 64 * KIB  # Maximum bytes from an unauthenticated peer, including its certificates.
    failure_ms: int = 50  # Penalty time that each failed handshake adds to the peer's machine.
    suspect_ms: int = 3_000  # Accumulated penalty time above which a machine's TLS handshakes are throttled.
    suspects_max: int = 64  # Queue limit for throttled handshakes from a machine that also has authenticated peers.
    suspect_gap_ms: int = 5  # Interval between throttled handshakes.
    tokens_look_ms: int = 1_000  # Interval at which an actor checks its peers' tokens for expiry.
    answers_max: int = 512  # Concurrent requests per connection in a SessionActor. At this limit it stops reading requests.
    principal_answers_max: int = 8  # Concurrent requests per connection, in any actor, for a token with restricted rights.
    principal_turns_max: int = 2  # Concurrent reads of one principal at a store.
    principal_burst_ms: int = 1_000  # Burst allowance of a principal, expressed as time at its full rates.
    principal_time_percent: int = 25  # Share of an actor's time for reading and authorizing one principal's messages.

    # Monitoring
    watch_ms: int = 1_000  # Minimum polling interval of `top`, `logs --follow` and the plain metrics endpoint.
    metrics_ms: int = 5_000  # Interval at which an actor exports its metrics to Ray.
    handlers_metrics_ms: int = 60_000  # Interval at which handler metrics are collected.

    # Client submissions
    submit_bytes_max: int = 1 * MIB  # Size of a submission. One more body makes it 3 MiB, the most that wire version 5 accepts.
    in_flight_messages_max: int = 16_384
    in_flight_bytes_max: int = 16 * MIB
    keyed_run_messages_max: int = 128
    outbox_messages_max: int = 65_536
    outbox_bytes_max: int = 64 * MIB
    outbox_commit_bytes_max: int = 4 * MIB
    lanes_max: int = 131_072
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
    link_proven_ms: int = 5_000  # Lifetime after which a connection counts as having been healthy.
    offline_ms: int = 2_000  # Time without reaching any actor before a client considers itself offline.
    where_gap_ms: int = 10  # Minimum interval between a client's location lookups, across all partitions.
    where_next_ms: int = 20  # Time to wait for the first actor in a location lookup before also querying another.
    where_timeout_ms: int = 2_000
    questions_kept_ms: int = 5_000  # Idle time before a connection used for queries is closed.

    # Idempotency keys
    key_honoured_ms: int = 24 * 3600 * 1000  # Lifetime of an idempotency key, in log time.
    session_keys_hot_max: int = 1_024
    keys_hot_max: int = 131_072

    # Clocks
    clock_stands_ms: int = 600_000  # Time that a jump of a store's wall clock must persist before it is accepted.
    clock_tolerance_ms: int = 1_000  # Largest difference at which two clocks are considered equal.
    clock_look_ms: int = 10_000  # Interval at which a writer polls its stores' clocks.
    clock_unset_before_ms: int = 1_735_689_600_000  # Unix time (the start of 2025) before which a clock is considered unset.
    clock_leaps_max: int = 8  # Maximum number of clock jumps that a log remembers.

    # A partition's log
    frame_bytes_target: int = 1 * MIB
    frame_bytes_max: int = 6 * MIB
    frames_in_flight_max: int = 8
    waiting_bytes_max: int = 64 * MIB
    idle_commit_ms: int = 200

    # A SessionActor's session cache
    sessions_hot_max: int = 65_536
    senders_hot_max: int = 262_144  # Maximum number of cached senders across all sessions.
    session_senders_hot_max: int = 4_096
    loads_at_once_max: int = 8  # Concurrent requests that wait for uncached sessions to load.
    states_names_max: int = 8_192  # Maximum number of session and sender names in outstanding state lookups.
    states_wait_ms: int = 1_000  # Timeout for a state lookup, after which its requests are refused temporarily.

    # A partition's writer and its stores
    tick_ms: int = 50
    writer_ping_ms: int = 200
    writer_rest_ping_ms: int = 500  # Heartbeat interval that replaces `writer_ping_ms` while the log is idle.
    writer_silent_ms: int = 700
    fence_wait_ms: int = 100
    member_grace_ms: int = 3_000
    member_lag_ms: int = 1_000
    spread_after_ms: int = 10_000  # Time a store must be connected before a copy moves to it merely to use another machine.
    join_frames_max: int = 1_024
    copy_bytes_per_s: int = 64 * MIB
    hedge_ms: int = 500  # Time to wait for a store's response before also querying another store.
    where_gather_ms: int = 50  # Time to wait for all stores to report the partitions' locations.
    store_find_ms: int = 100  # Interval at which a SessionActor tries to reconnect to a lost store's last address.
    store_ask_ray_ms: int = 3_200  # Interval at which a SessionActor queries Ray for a lost store's new address.
    store_again_ms: int = 100  # Delay before retrying a request that a store refused.
    takeover_tick_ms: int = 10  # Tick interval that replaces `tick_ms` during a takeover.
    refill_again_ms: int = 1_000
    fill_frames_max: int = 16  # Maximum number of frames per backfill batch.

    # Stores
    journal_file_bytes: int = 64 * MIB
    scrub_bytes_per_s: int = 4 * MIB
    scrub_round_ms: int = 60_000
    directory_lock_wait_ms: int = 10_000
    redis_timeout_ms: int = 5_000
    redis_segment_bytes: int = 8 * MIB
    index_recent_bytes_max: int = 48 * MIB
    index_resting_bytes_max: int = 1 * MIB
    index_merge_segments_max: int = 8  # Number of on-disk index segments of one level that are merged into one.
    index_filters_max: int = 64  # Bloom filters kept in memory. Each is under 1/200 of the size of the entries it covers.
    senders_answered_max: int = 64

    # Retention
    retention_look_ms: int = 10_000  # Interval at which a writer checks for messages beyond the age or size limit.
    erase_every_ms: int = 600_000  # Minimum interval between segment rewrites whose only purpose is to erase messages.

    # Read positions
    positions_sessions_max: int = 65_536  # Maximum number of sessions with a read position per user.
    positions_kept_max: int = 500_000  # Maximum number of read positions that a client caches across all users.
    positions_messages_max: int = 256  # Updates after which a client rewrites all of a user's positions and trims older ones.
    positions_message_sessions_max: int = 512  # Sessions per positions message. JSON may need six bytes per byte of a name.

    # Gateways
    http_connections_max: int = 20_000
    http_head_bytes_max: int = 32 * KIB  # Maximum size of a request line and its headers.
    http_head_ms: int = 10_000  # Timeout for receiving a request line and its headers.
    http_body_ms: int = 30_000  # Timeout for receiving a request body.
    http_idle_ms: int = 75_000  # Keep-alive timeout between requests. It exceeds the idle timeouts of load balancers.
    http_answer_ms: int = 10_000  # Time to wait for the system before responding with 503.
    http_bodies_bytes_max: int = 64 * MIB  # Maximum total size of the bodies of all pending requests.
    http_requests_per_s: int = 500  # Request rate limit per user, unless the user's token sets another.
    http_request_sessions_max: int = 100  # Number of positions or counts that are charged as one request.
    http_burst_ms: int = 5_000  # Burst allowance of a user, expressed as time at the user's full rates.
    http_open_max: int = 256  # Open live reads per user, and separately other open requests, unless the token sets a limit.
    http_tokens_kept_max: int = 16_384  # Number of verified tokens that a gateway caches.
    http_refused_bytes_per_s: int = 16 * MIB  # Rate at which the rest of a refused request body is read and discarded.
    sse_ms: int = 3_600_000  # Lifetime of an SSE stream, after which its reader reconnects.
    long_poll_ms: int = 20_000
    sse_comment_ms: int = 15_000  # Interval between keep-alive comments on an SSE stream.
    live_bytes_max: int = 64 * KIB  # Buffer for a followed session's newest messages. The last delivery may exceed it.

    # The metadata quorum (the register)
    register_round_ms: int = 1_000
    register_wait_ms: int = 10_000
    register_data_bytes_max: int = 64 * KIB

    # The Supervisor
    supervisor_ping_ms: int = 300
    supervisor_silent_ms: int = 700
    supervisor_grace_ms: int = 1_000  # Time a newly started Supervisor waits for actors that have not responded yet.
    supervisor_take_ms: int = 5_000  # Timeout for a spare to take over a partition.
    supervisor_again_ms: int = 200  # Delay before a spare is ordered to retry a failed takeover.
    supervisor_find_ms: int = 50  # Interval at which a Supervisor tries to reconnect to a lost actor's last address.
    supervisor_ask_ray_ms: int = 3_200  # Interval at which a Supervisor queries Ray for a lost actor's new address.
    supervisor_look_ms: int = 300  # Delay before a Supervisor queries Ray again for an actor that Ray did not know.
    supervisor_create_ms: int = 2_000  # Interval at which a Supervisor tries to create an actor that it cannot find.
    register_look_ms: int = 2_500  # Interval at which the voters of the metadata quorum are checked.
    register_gone_ms: int = 10_000  # Time without a response before a voter is replaced.
    register_move_ms: int = 3_000  # Time budget per check for moving the metadata quorum to other stores.

    # Failure detection: a peer that was recently late gets a longer heartbeat timeout
    silence_remembered_ms: int = 10_000
    silence_longest_ms: int = 5_000

    # Work per event loop iteration, during which heartbeats and all other connections wait
    turn_frames_max: int = 128  # Maximum frames handled from one connection per loop iteration.
    turn_bytes: int = 256 * KIB  # Bytes handled from one connection per loop iteration. The last frame may exceed it.
    turn_runs_max: int = 4_096  # Maximum number of runs in one submission.
    turn_states_max: int = 512  # Maximum number of looked-up sessions processed per loop iteration.

    # Reading
    history_messages_max: int = 10_000
    history_bytes_max: int = 4 * MIB
    heads_sessions_max: int = 10_000
    records_pages_at_once_max: int = 8  # Concurrent requests for pages of records to one store.
    records_sessions_max: int = 4_096  # Maximum number of sessions in a page of records or in a page of the session list.
    page_messages_max: int = 2_048
    page_bytes_max: int = 512 * KIB
    page_again_ms: int = 200  # Delay before retrying a subscription's page that no store returned.
    credit_messages_max: int = 65_536
    credit_bytes_max: int = 4 * MIB
    subscribe_sessions_max: int = 2_000
    subscriptions_per_connection_max: int = 65_536

    # A partition's feed
    feed_bytes_max: int = 32 * MIB  # Size of the newest runs that a SessionActor keeps in memory for workers.
    feed_wait_ms: int = 5_000  # Time after which a worker's feed request gets a response even without new runs.
    feed_silent_ms: int = 3_000  # Time without a new feed request before a worker loses its partition.
    feed_tick_ms: int = 500  # Interval of a SessionActor's feed timeout checks, and of a paused worker's heartbeats.

    # A handler worker, per partition
    call_ms: int = 20  # Time after which a handler call takes no further messages and commits its work.
    call_tries_max: int = 3  # Failures of one message after which its session is parked.
    calls_at_once_max: int = 1_024  # Maximum number of concurrent calls of async handlers.
    commit_bytes_max: int = 960 * KIB  # Maximum combined size of a session's state, timers, steps and sends.
    commit_sends_max: int = 4_096
    commit_targets_max: int = 64  # Maximum number of target sessions for which a commit remembers the next number.
    commits_kept_max: int = 64  # Number of a session's commits after which older ones are trimmed.
    trims_at_once_max: int = 256
    parked_text_max: int = 4_000  # Maximum number of characters in a parked session's traceback.
    busy_sessions_max: int = 16_384  # Number of sessions with pending work above which the feed is paused.
    busy_bytes_max: int = 128 * MIB  # Memory for pending messages. The excess is read again when it is needed.
    idle_sessions_max: int = 16_384  # Maximum number of idle sessions whose latest commit stays in memory.
    idle_bytes_max: int = 32 * MIB
    checkpoint_ms: int = 1_000
    checkpoint_sessions_max: int = 2_048  # Maximum number of sessions that a checkpoint lists as busy.
    checkpoint_overdue_ms: int = 3_000  # Checkpoint age at which the feed is paused until a new checkpoint can be written.
    operator_ms: int = 300  # Time a busy session pauses so that an operator's commit can be written first.
    worker_turn_ms: int = 5  # Time after which a worker yields to its event loop.
    worker_end_ms: int = 10_000  # Time a stopping worker waits for its calls and commits.
    step_threads_max: int = 256  # Maximum number of threads for synchronous steps.
    status_sessions_max: int = 10_000  # Number of sessions after which `handlers status` stops reading.
    status_ms: int = 3_000  # Time after which `handlers status` stops reading.

    # Datasets and exports: a part is a block of a dataset, or a row group of a Parquet file
    part_rows_max: int = 128 * KIB
    part_bytes: int = 16 * MIB  # Target size of the bodies in a part. The last message may exceed it.
    export_file_rows_max: int = 2 * MIB
    export_file_bytes: int = 256 * MIB  # Target size of the bodies in an export file.
    export_file_ranges_max: int = 128 * KIB  # Maximum seq ranges in a file's metadata, which readers limit to 100 MB.

    # Timeouts for starting, querying and stopping a system
    wait_look_ms: int = 50  # Polling interval of a command that waits for a condition.
    ask_timeout_ms: int = 1_500  # Timeout for a command's request to an actor.
    ray_answer_ms: int = 5_000  # Timeout for a call to an actor through Ray.
    machine_answer_ms: int = 30_000  # Timeout for a task that inspects a machine's directories.
    machines_look_ms: int = 2_000  # Interval at which a Supervisor checks which machines exist and what drained ones hold.
    machine_joined_ms: int = 120_000  # Time a new machine must be present before it gets stores.
    machine_gone_ms: int = 900_000  # Time a machine must be absent before it is replaced.
    ray_notice_ms: int = 120_000  # Time for Ray to detect a lost machine and restart its actors elsewhere.
    ray_restart_ms: int = 10_000  # Timeout for Ray to restart or stop an actor.
    ray_connect_ms: int = 3_000  # Timeout for connecting to the port of an existing Ray cluster.
    ray_welcome_ms: int = 15_000  # Timeout for an existing Ray cluster to accept or reject this process.
    start_lock_wait_ms: int = 30_000  # Time to wait for another start on the same data directory.
    come_back_ms: int = 15_000  # Time to wait for a system whose actors do not respond while its Ray cluster is running.
    raylet_end_ms: int = 6_000
    process_end_ms: int = 500  # Grace period before a Ray process other than the raylet is killed on shutdown.
    process_kill_ms: int = 10_000
    command_close_ms: int = 200  # Timeout for closing a command's client after its message has timed out.
    second_signal_ms: int = 10_000  # Time after the first signal from which another signal stops a command immediately.

    # Gateways, continued
    http_bytes_per_s: int = field(default=8 * MIB, kw_only=True)  # Byte rate limit per user, unless the token sets one.
    http_queued_max: int = field(default=1_024, kw_only=True)  # Maximum rate-limited requests queued per user.
    http_queue_ms: int = field(default=240_000, kw_only=True)  # Maximum queue time. Node's fetch times out at 300 s.
    http_member_bodies_percent: int = field(default=25, kw_only=True)  # One user's share of `http_bodies_bytes_max`.
    http_repeated_gap_ms: int = field(default=1_000, kw_only=True)  # Delay for a producer that repeats the same gap.
    http_keys_poll_ms: int = field(default=1_000, kw_only=True)  # Interval at which key files are checked for changes.
    gateway_report_ms: int = field(default=5_000, kw_only=True)  # Interval of a gateway's reports to the Supervisors.
    gateway_listed_ms: int = field(default=600_000, kw_only=True)  # Time a gateway stays listed after its last report.
    gateways_listed_max: int = field(default=1_024, kw_only=True)

    # Client submissions, continued
    send_linger_ms: int = field(default=25, kw_only=True)  # Maximum time a busy client delays a message from `send`.
    post_linger_ms: int = field(default=100, kw_only=True)  # Maximum delay while only messages from `post` are waiting.

    # Deprecated
    redis_page_bytes: int = field(default=_Default(2 * MIB), kw_only=True)
    register_backoff_ms: int = field(default=_Default(10), kw_only=True)
    register_backoff_longest_ms: int = field(default=_Default(300), kw_only=True)

    def __post_init__(self) -> None:
        for name, advice in _DEPRECATED.items():
            if not isinstance(getattr(self, name), _Default):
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
        for says, fits in FITS:
            require(fits(self), says)

    @property
    def answer_s(self) -> float:
        """The time in seconds for which a client retries a query before it raises `Unavailable`."""
        return 3 * self.request_timeout_ms / 1000


_DEPRECATED: Final = {
    "redis_page_bytes": "a store reads its log from Redis in segments, so it has no effect",
    "register_backoff_ms": "only the actors use it, so leave it out of a client's limits",
    "register_backoff_longest_ms": "only the actors use it, so leave it out of a client's limits",
}


def _fitted_body_bytes(x: Limits, default: int) -> int:
    """Return the default body limit, or the small one if the other bounds leave no room for it."""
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
"""Fields whose default is adjusted to the nearest value consistent with the other limits. A program written before such a field
existed cannot set it, and its limits must stay valid."""

FITS: Final[tuple[tuple[str, Callable[[Limits], bool]], ...]] = (
    ("every limit is positive", lambda x: all(getattr(x, name) > 0 for name in x.__slots__)),
    # Sizes
    ("one body fits the outbox", lambda x: x.body_bytes_max < x.outbox_bytes_max),
    (
        "a full submission plus one more body fits a wire frame",
        lambda x: x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.wire_bytes_max,
    ),
    (
        "a full frame plus one more run stays within the frame limit",
        lambda x: x.frame_bytes_target + x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.frame_bytes_max,
    ),
    ("a frame fits an append on the wire", lambda x: x.frame_bytes_max + 64 * KIB <= x.wire_bytes_max),
    ("a frame fits an empty journal file", lambda x: x.frame_bytes_max + 64 * KIB <= x.journal_file_bytes),
    ("a frame fits an empty segment on Redis", lambda x: x.frame_bytes_max + 64 * KIB <= x.redis_segment_bytes),
    (
        "a page of history plus one more run fits a wire frame",
        lambda x: x.history_bytes_max + x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.wire_bytes_max,
    ),
    ("a page of sessions fits a wire frame", lambda x: x.records_sessions_max * 288 + 64 * KIB <= x.wire_bytes_max),
    ("an offset within a frame fits the 24 bits of an index entry", lambda x: x.frame_bytes_max < 16 * MIB),
    ("the names in a state lookup fit a wire frame", lambda x: x.states_names_max * 264 + 64 * KIB <= x.wire_bytes_max),
    (
        "a page of states plus one more session fits a wire frame",
        lambda x: x.history_bytes_max + x.states_names_max * 320 + 64 * KIB <= x.wire_bytes_max,
    ),
    ("a handshake fits a wire frame", lambda x: x.handshake_bytes_max <= x.wire_bytes_max),
    ("a value of the register fits a wire frame", lambda x: x.register_data_bytes_max + 4 * KIB <= x.wire_bytes_max),
    # Clocks and keys
    ("the clock tolerance is below a key's lifetime", lambda x: x.clock_tolerance_ms < x.key_honoured_ms),
    ("at least two clock jumps are kept, so that they can be merged", lambda x: x.clock_leaps_max >= 2),
    ("the keys of a run fit in 32 KiB", lambda x: x.keyed_run_messages_max * 256 <= 32 * KIB),
    ("the key cache holds two runs", lambda x: 2 * x.keyed_run_messages_max <= x.session_keys_hot_max),
    ("a session's keys fit the key cache", lambda x: x.session_keys_hot_max <= x.keys_hot_max),
    # Stores
    ("an index merge combines at least two segments", lambda x: x.index_merge_segments_max >= 2),
    ("an idle index fits the index memory", lambda x: x.index_resting_bytes_max <= x.index_recent_bytes_max),
    # Reading
    ("a subscription's page fits a history page", lambda x: x.page_messages_max <= x.history_messages_max),
    ("a subscription's page fits a history page", lambda x: x.page_bytes_max <= x.history_bytes_max),
    ("a live delivery fits a history page, and therefore a wire frame", lambda x: x.credit_bytes_max <= x.history_bytes_max),
    # The session cache
    ("one session leaves room for the senders of others", lambda x: 2 * x.session_senders_hot_max <= x.senders_hot_max),
    (
        "the sessions that readers wait for fit into memory",
        lambda x: x.loads_at_once_max * x.subscribe_sessions_max <= x.sessions_hot_max,
    ),
    ("a state lookup fits a session and a sender", lambda x: x.states_names_max >= 2),
    # Clients
    ("a partition is looked up before its connection is pinged", lambda x: x.look_ms < x.ping_ms),
    ("a connection ticks more often than it looks up its partition", lambda x: x.link_tick_min_ms < x.look_ms),
    ("the old address is retried before the next lookup", lambda x: x.old_route_ms < x.look_ms),
    ("a busy connection times out before an idle one is pinged", lambda x: x.ping_ms + x.pong_ms <= x.ping_idle_ms),
    ("a connection ticks within the shortest retry delay", lambda x: x.link_tick_ms <= RETRY_MS[0]),
    ("a second actor is queried before the next lookup", lambda x: x.where_next_ms < x.look_ms),
    ("a connection outlives the query that it was opened for", lambda x: x.where_timeout_ms <= x.questions_kept_ms),
    ("the messages in flight fit the outbox", lambda x: x.in_flight_messages_max <= x.outbox_messages_max),
    ("the bytes in flight fit the outbox", lambda x: x.in_flight_bytes_max <= x.outbox_bytes_max),
    ("some sender queues are idle and can be evicted", lambda x: x.outbox_messages_max < x.lanes_max),
    ("one submission may be in flight", lambda x: x.submit_bytes_max <= x.in_flight_bytes_max),
    ("a machine that returns with a new address gets no new stores", lambda x: x.machine_joined_ms >= x.ray_notice_ms),
    # A writer and its stores
    ("one frame can be sent while another is being stored", lambda x: x.frames_in_flight_max >= 2),
    ("a writer does not time out after two late heartbeats", lambda x: 3 * x.writer_ping_ms < x.writer_silent_ms),
    ("the wait for a fence spans at least two ticks", lambda x: 2 * x.tick_ms <= x.fence_wait_ms),
    ("the replica lag limit spans at least ten ticks", lambda x: x.member_lag_ms >= 10 * x.tick_ms),
    ("an idle writer sends no more heartbeats than a busy one", lambda x: x.writer_ping_ms <= x.writer_rest_ping_ms),
    ("an idle writer survives one late heartbeat", lambda x: x.writer_rest_ping_ms + x.writer_ping_ms <= x.writer_silent_ms),
    ("a read is hedged well before its store counts as slow", lambda x: 2 * x.hedge_ms <= x.member_lag_ms),
    ("a joining store may lag by a full window", lambda x: x.join_frames_max >= 2 * x.frames_in_flight_max),
    ("a slow Redis server lags before it times out", lambda x: 2 * x.member_lag_ms <= x.redis_timeout_ms),
    # The Supervisor
    ("one late response to a ping is not a timeout", lambda x: 2 * x.supervisor_ping_ms < x.supervisor_silent_ms),
    (
        "a late peer gets a longer timeout, and its delay is remembered for at least that long",
        lambda x: max(x.supervisor_silent_ms, x.writer_silent_ms) <= x.silence_longest_ms <= x.silence_remembered_ms,
    ),
    ("a dead spare is detected before its takeover times out", lambda x: x.supervisor_silent_ms < x.supervisor_take_ms),
    ("a failed takeover is retried within its timeout", lambda x: x.supervisor_again_ms < x.supervisor_take_ms),
    ("a lost actor's last address is tried before Ray", lambda x: x.supervisor_find_ms <= x.supervisor_ask_ray_ms),
    ("a lost store's last address is tried before Ray", lambda x: x.store_find_ms <= x.store_ask_ray_ms),
    # The register
    ("a voter is not replaced after one late check", lambda x: 2 * x.register_look_ms < x.register_gone_ms),
    ("the first back-off is the shortest", lambda x: x.register_backoff_ms <= x.register_backoff_longest_ms),
    ("no back-off exceeds a round's timeout", lambda x: x.register_backoff_longest_ms <= x.register_round_ms),
    ("an operation outlasts two timed-out rounds", lambda x: 2 * x.register_round_ms <= x.register_wait_ms),
    ("a change of voters outlasts a timed-out round", lambda x: x.register_round_ms < x.register_move_ms),
    # Handlers
    ("a paused worker does not time out", lambda x: 2 * x.feed_tick_ms < x.feed_silent_ms),
    ("a handler call does not delay its worker's heartbeat", lambda x: x.call_ms + x.worker_turn_ms < x.feed_tick_ms),
    ("a checkpoint with all its names fits a message", lambda x: x.checkpoint_sessions_max * 272 <= MIB - 64 * KIB),
    (
        "a commit with its numbers and a traceback fits a message",
        lambda x: x.commit_bytes_max + x.commit_targets_max * 272 + 4 * x.parked_text_max + 4 * KIB <= MIB,
    ),
    # Gateways
    ("a batch of read positions fits a message", lambda x: x.positions_message_sessions_max * (6 * 255 + 32) <= MIB),
    ("one user's positions fit into memory", lambda x: x.positions_sessions_max <= x.positions_kept_max),
    ("one user leaves room for the bodies of others", lambda x: x.http_member_bodies_percent <= 50),
    ("SSE keep-alives arrive within the web page's 25 s timeout", lambda x: x.sse_comment_ms <= 20_000),
    # Exports and commands
    ("a part fits a file", lambda x: x.part_rows_max <= x.export_file_rows_max),
    ("a part fits a file", lambda x: x.part_bytes <= x.export_file_bytes),
    ("a waiting command polls more than once", lambda x: x.wait_look_ms < x.ask_timeout_ms),
    ("a command waits longer than the heartbeat timeout", lambda x: x.supervisor_silent_ms < x.ask_timeout_ms),
    ("an interrupted command has time to stop Ray", lambda x: x.raylet_end_ms + x.process_end_ms < x.second_signal_ms),
)
"""The constraints that every `Limits` must satisfy, as (description, predicate) pairs."""

DEFAULT_LIMITS = Limits()
require(
    DEFAULT_LIMITS.strangers_max * DEFAULT_LIMITS.suspect_gap_ms < DEFAULT_LIMITS.handshake_timeout_ms,
    "a throttled handshake starts before it times out",
)

# Upper bounds on a system's settings.
COPIES_MAX = 7
STORES_MAX = 64
WORKERS_MAX = 1_024  # per handler group
