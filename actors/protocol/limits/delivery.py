"""Limits on reads, subscriptions and handler workers."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB, MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _DeliveryLimits:
    __slots__ = ()

    # Reading
    history_messages_max: int = 10_000  # Maximum number of messages in a page of history.
    history_bytes_max: int = 4 * MIB  # Target size of a page of history. The last run may exceed it.
    heads_sessions_max: int = 10_000  # Maximum number of sessions in one request for last seqs.
    records_pages_at_once_max: int = 8  # Concurrent requests for pages of records to one store.
    records_sessions_max: int = 4_096  # Maximum number of sessions in a page of records or in a page of the session list.
    page_messages_max: int = 2_048  # Maximum number of messages in a page that a lagging subscription reads.
    page_bytes_max: int = 512 * KIB  # Target size of a page that a lagging subscription reads.
    page_again_ms: int = 200  # Delay before retrying a subscription's page that no store returned.
    credit_messages_max: int = 65_536  # Maximum credit in messages when a subscription is opened.
    credit_bytes_max: int = 4 * MIB  # Maximum credit in bytes that a subscription holds.
    subscribe_sessions_max: int = 2_000  # Maximum number of sessions in one subscribe request.
    subscriptions_per_connection_max: int = 65_536  # Maximum number of sessions that one connection follows.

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
    commit_sends_max: int = 4_096  # Maximum number of messages that one commit sends.
    commit_targets_max: int = 64  # Maximum number of target sessions for which a commit remembers the next number.
    commits_kept_max: int = 64  # Number of a session's commits after which older ones are trimmed.
    trims_at_once_max: int = 256  # Maximum number of sessions whose old commits are trimmed in one batch.
    parked_text_max: int = 4_000  # Maximum number of characters in a parked session's traceback.
    busy_sessions_max: int = 16_384  # Number of sessions with pending work above which the feed is paused.
    busy_bytes_max: int = 128 * MIB  # Memory for pending messages. The excess is read again when it is needed.
    idle_sessions_max: int = 16_384  # Maximum number of idle sessions whose latest commit stays in memory.
    idle_bytes_max: int = 32 * MIB  # Memory for the latest commits of idle sessions.
    checkpoint_ms: int = 1_000  # Interval between a worker's checkpoints.
    checkpoint_sessions_max: int = 2_048  # Maximum number of sessions that a checkpoint lists as busy.
    checkpoint_overdue_ms: int = 3_000  # Checkpoint age at which the feed is paused until a new checkpoint can be written.
    operator_ms: int = 300  # Time a busy session pauses so that an operator's commit can be written first.
    worker_turn_ms: int = 5  # Time after which a worker yields to its event loop.
    worker_end_ms: int = 10_000  # Time a stopping worker waits for its calls and commits.
    step_threads_max: int = 256  # Maximum number of threads for synchronous steps.
    status_sessions_max: int = 10_000  # Number of sessions after which `handlers status` stops reading.
    status_ms: int = 3_000  # Time after which `handlers status` stops reading.
