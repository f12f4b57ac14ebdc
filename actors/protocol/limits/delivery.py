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
    records_pages_at_once_max: int = 8  # Maximum number of concurrent RECORDS requests to one store.
    records_sessions_max: int = 4_096  # Maximum number of sessions in one page of a RECORDS or SESSIONS request.
    page_messages_max: int = 2_048  # Maximum number of messages in a page that a lagging subscription reads.
    page_bytes_max: int = 512 * KIB  # Target size of a page that a lagging subscription reads.
    page_again_ms: int = 200  # If no store returns a subscription's page, the read is retried after this delay.
    credit_messages_max: int = 65_536  # Maximum flow-control credit, in messages, that one SUBSCRIBE request grants.
    credit_bytes_max: int = 4 * MIB  # Maximum flow-control credit, in bytes, that a subscription holds.
    subscribe_sessions_max: int = 2_000  # Maximum number of sessions in one subscribe request.
    subscriptions_per_connection_max: int = 65_536  # Maximum number of sessions that one connection follows.

    # A partition's feed
    feed_bytes_max: int = 32 * MIB  # Size of the newest runs that a SessionActor keeps in memory for workers.
    feed_wait_ms: int = 5_000  # A worker's feed request gets a response after this long, even if there are no new runs.
    feed_silent_ms: int = 3_000  # A worker loses its partition if it sends no new feed request for this long.
    # Interval at which a SessionActor checks its feed for timeouts. A paused worker sends heartbeats at the same interval.
    feed_tick_ms: int = 500

    # A handler worker, per partition
    call_ms: int = 20  # After running this long, a handler call takes no further messages and commits its work.
    call_tries_max: int = 3  # A session is parked after its handler has failed this many times on one message.
    calls_at_once_max: int = 1_024  # Maximum number of concurrent calls of async handlers.
    commit_bytes_max: int = 960 * KIB  # Maximum size of a handler's commit: state, timers, step results and sends.
    commit_sends_max: int = 4_096  # Maximum number of messages that one commit sends.
    commit_targets_max: int = 64  # A commit remembers the next message number for at most this many target sessions.
    commits_kept_max: int = 64  # Once a session has this many handler commits, the older ones are trimmed.
    trims_at_once_max: int = 256  # Maximum number of sessions whose old commits are trimmed in one batch.
    parked_text_max: int = 4_000  # Maximum number of characters in a parked session's traceback.
    busy_sessions_max: int = 16_384  # A worker pauses its feed while more than this many sessions have pending work.
    busy_bytes_max: int = 128 * MIB  # Memory for unhandled messages. Messages that do not fit are read again later.
    idle_sessions_max: int = 16_384  # Maximum number of idle sessions whose latest commit stays in memory.
    idle_bytes_max: int = 32 * MIB  # Memory for the latest commits of idle sessions.
    checkpoint_ms: int = 1_000  # Interval between a worker's checkpoints.
    checkpoint_sessions_max: int = 2_048  # Maximum number of sessions with pending work that a checkpoint lists.
    checkpoint_overdue_ms: int = 3_000  # If the last checkpoint is this old, the feed pauses until a new one can be written.
    operator_ms: int = 300  # How long a worker pauses a busy session, so that an operator's commit can be written first.
    worker_turn_ms: int = 25  # A worker writes its commits and yields to its event loop after running for this long.
    worker_end_ms: int = 10_000  # How long a stopping worker waits for its handler calls and commits to finish.
    step_threads_max: int = 256  # Maximum number of threads that run synchronous `ctx.once` steps.
    status_sessions_max: int = 10_000  # `handlers status` stops reading after this many sessions.
    status_ms: int = 3_000  # `handlers status` stops reading after this long.
