"""Limits, timeouts and intervals, and the constraints between them. Each name includes its unit.

The comments in `Limits` become the settings reference: a comment after an empty line is the title of a section, and any other
comment explains the field on its line or below it. A bound that concerns one module is a constant in that module,
unless a test needs another value: then it is a parameter, or a field of `FixedLimits`.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import partial
from itertools import pairwise
from typing import Final

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.plain_numbers import make_fields_plain

KIB = 1024
MIB = 1024 * KIB

# Constants that are the same in every process.
RAY_ANSWER_S = 30.0  # a client's timeout for looking up the system through Ray
RAY_HEDGE_S = 1.0  # how long a lookup through Ray waits before it also queries the second Supervisor
ABANDONED_OPENING_S = 1.0  # how long a SyncClient waits to be cleaned up if opening it failed or was interrupted
OUTBOX_LOCK_TRIES = 4
OUTBOX_LOCK_AGAIN_S = 0.05  # maximum delay between attempts to lock an outbox file; random, in case two processes compete
OUTBOX_DISK_TRIES = 4  # how many times a transaction may fail on a full disk before its messages are refused
OUTBOX_DELETABLE_MAX = 16_384  # how many acked or refused messages may await deletion from the outbox file
HEADS_KEPT_MAX = 131_072  # how many sessions' last seqs a client caches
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
SMALL_BODY_BYTES_MAX = 1 * MIB  # the default body limit if the other limits are too low for the usual one
TIME_END_US = 253_402_300_800_000_000  # the start of the year 10000; readers cannot display later timestamps
EARLY_MESSAGES = 1_024  # how many out-of-order messages a subscription buffers until the earlier ones arrive

# Upper bounds on a system's settings.
COPIES_MAX = 7
STORES_MAX = 64
WORKERS_MAX = 1_024  # per handler group

# Retry delays (``backoff``), indexed by the number of failures.
RETRY_MS = (1_000, 3_000, 5_000)  # for a message that got no response
RETRY_JITTER = 0.2
REGISTER_JITTER = 0.8  # randomizes the delay after a failed register round, so that two proposers do not collide again
# for connection attempts and all other retries
RECONNECT_MS = (0, 10, 10, 20, 20, 20, 20, 40, 40, 80, 80, 160, 160, 300, 500, 1_000)
RECONNECT_JITTER = 0.5
for _delays in (RETRY_MS, RECONNECT_MS):
    require(all(step <= longer for step, longer in pairwise(_delays)), "retry delays do not decrease")
require(RECONNECT_MS[-1] <= RETRY_MS[0], "a client reconnects before it resends messages")


class FixedLimits:
    """The limits and timeouts that no user can set. Tests use smaller values, through `tuned`."""

    # The wire protocol
    connections_max: int = 4096  # Maximum number of authenticated connections to one process.

    # Access control and rate limits
    strangers_max: int = 512  # Maximum number of unauthenticated connections.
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

    # Idempotency keys
    key_honoured_ms: int = 24 * 3600 * 1000  # Lifetime of an idempotency key, in log time.
    session_keys_hot_max: int = 1_024  # Maximum number of cached keys of one session.
    keys_hot_max: int = 131_072  # Maximum number of cached keys across all sessions.

    # Clocks
    clock_stands_ms: int = 600_000  # A store accepts a jump of its wall clock once the jump has persisted for this long.
    clock_tolerance_ms: int = 1_000  # Two clocks are considered equal if they differ by at most this much.
    clock_look_ms: int = 10_000  # Interval at which a writer polls its stores' clocks.
    clock_unset_before_ms: int = 1_735_689_600_000  # A clock that shows an earlier Unix time (before 2025) counts as unset.
    clock_leaps_max: int = 8  # Maximum number of clock jumps that a log remembers.

    # A partition's log
    frame_bytes_target: int = 1 * MIB  # Size at which a frame is full.
    frame_bytes_max: int = 6 * MIB  # Maximum size of a frame.
    frames_in_flight_max: int = 8  # Maximum number of frames that are proposed but not committed.
    waiting_bytes_max: int = 64 * MIB  # A SessionActor stops reading from clients while its queued submissions exceed this.
    idle_commit_ms: int = 200  # After being idle this long, a writer notifies its stores of the last commit.

    # A SessionActor's session cache
    sessions_hot_max: int = 65_536  # Maximum number of cached sessions.
    resting_bytes_max: int = 128 * MIB  # Memory for the last seqs of evicted sessions, which is enough for about 800,000.
    streams_hot_max: int = 65_536  # Maximum number of cached streams.
    senders_hot_max: int = 262_144  # Maximum number of cached senders across all sessions.
    session_senders_hot_max: int = 4_096  # Maximum number of cached senders of one session.
    loads_at_once_max: int = 8  # Maximum number of requests that may each wait for several uncached sessions to load.
    states_names_max: int = 8_192  # Maximum number of session and sender names in outstanding state lookups.
    states_wait_ms: int = 1_000  # Timeout for loading session states. The waiting requests are then refused temporarily.
    grants_kept_max: int = 8_000_000  # Maximum number of grants, and of read positions, that a SessionActor keeps in memory.
    result_waiters_max: int = 65_536  # Maximum number of calls that one connection waits for in a partition.

    # A partition's writer and its stores
    tick_ms: int = 50  # Interval at which a writer checks its replicas.
    writer_ping_ms: int = 200  # Interval of a writer's heartbeats to its stores.
    writer_rest_ping_ms: int = 500  # Heartbeat interval that replaces `writer_ping_ms` while the log is idle.
    writer_silent_ms: int = 700  # Heartbeat timeout after which a partition may be taken over.
    fence_wait_ms: int = 100  # How long a takeover waits for the slower replicas to accept its fence.
    # How long a new writer waits for a replica to connect. A stalled store also stays marked as such for this long.
    member_grace_ms: int = 3_000
    member_lag_ms: int = 1_000  # Minimum time for which a replica must block commits to count as stalled.
    # How long a store must be connected before a writer moves a copy to it just to spread the copies across machines.
    spread_after_ms: int = 10_000
    join_frames_max: int = 1_024  # A joining store is dropped if it has not caught up after this many new frames.
    copy_bytes_per_s: int = 64 * MIB  # Rate limit of a backfill.
    where_gather_ms: int = 50  # Time to wait for all stores to report the partitions' locations.
    store_find_ms: int = 100  # Interval at which a SessionActor tries to reconnect to a lost store's last address.
    store_ask_ray_ms: int = 3_200  # Interval at which a SessionActor queries Ray for a lost store's new address.
    store_again_ms: int = 100  # Delay before retrying a request that a store refused.
    takeover_tick_ms: int = 10  # Tick interval that replaces `tick_ms` during a takeover.
    refill_again_ms: int = 1_000  # Minimum interval between backfills of one store's damaged frames.
    fill_frames_max: int = 16  # Maximum number of frames per backfill batch.
    reads_at_once_max: int = 32  # Maximum number of a writer's reads that are in flight to its stores.

    # A division
    division_frames_max: int = 256  # A child copies this many of its parent's frames at a time.
    division_names_max: int = 256  # A child compares this many sessions with its parent at a time.
    division_look_ms: int = 20  # Interval at which a child that has caught up looks for new frames.
    division_switch_look_ms: int = 2  # Replaces `division_look_ms` during the switch.

    # Stores
    journal_file_bytes: int = 64 * MIB  # Size of a journal segment on disk.
    scrub_bytes_per_s: int = 4 * MIB  # Rate at which a store verifies its frames in the background.
    scrub_round_ms: int = 60_000  # Minimum interval between two verifications of all frames.
    directory_lock_wait_ms: int = 10_000  # Time to wait for another process to release a store's directory.
    redis_timeout_ms: int = 5_000  # Timeout for a Redis server's response.
    redis_segment_bytes: int = 8 * MIB  # Size of a journal segment on Redis.
    index_recent_bytes_max: int = 48 * MIB  # Memory for index entries that are not on disk yet.
    index_resting_bytes_max: int = 1 * MIB  # An idle store flushes its index at once if this many bytes are unflushed.
    index_merge_segments_max: int = 8  # This many on-disk index segments of the same level are merged into one.
    index_filters_bytes_max: int = 64 * MIB  # Memory for the index's Bloom filters: enough for 16 million sessions and keys.
    senders_answered_max: int = 64  # A store's STATES response lists all senders of a session if there are at most this many.
    store_check_ms: int = 1_000  # Interval at which a store checks its directory and its threads.
    store_look_ms: int = 100  # Interval at which a store that was recently busy looks for background work.
    compaction_deferred_ms: int = 20_000  # A busy store defers a compaction for at most this long.
    fold_pieces_max: int = 32_768  # A fold is full at this many pieces.
    sent_by_messages_max: int = 1_024  # Maximum number of seqs in a SENT_BY response.

    # A store's index
    index_searched_items_min: int = 16  # From this many entries or keys in memory on, a session keeps its search aids.
    index_step_entries_max: int = 4_096  # One step of a flush handles about this many names, entries or keys.
    index_step_rows_max: int = 1_024  # One step of a merge handles about this many rows other than bundles.
    index_step_bundles_max: int = 48  # One step handles about this many bundles.
    index_insert_rows_max: int = 128  # One statement inserts this many rows.
    index_bundle_bytes_max: int = 3_800  # Two bundles of about this size share a page.
    index_whole_keys_max: int = 16  # A STATES response lists all keys of a session that has at most this many.
    index_decoded_bytes_max: int = 16 * MIB  # Memory for decoded blocks and long runs.

    # Retention
    retention_look_ms: int = 10_000  # Interval at which a writer checks for messages beyond the age or size limit.
    erase_every_ms: int = 600_000  # Minimum interval between segment rewrites whose only purpose is to erase messages.

    # Gateways
    http_connections_max: int = 20_000  # Maximum number of connections to one gateway. The open file limit may lower it.
    http_head_bytes_max: int = 32 * KIB  # Maximum size of a request line and its headers.
    http_head_ms: int = 10_000  # Timeout for receiving a request line and its headers.
    http_body_ms: int = 30_000  # Timeout for receiving a request body.
    http_idle_ms: int = 75_000  # Keep-alive timeout between requests. It exceeds the idle timeouts of load balancers.
    http_refused_bytes_per_s: int = 16 * MIB  # Rate at which the rest of a refused request body is read and discarded.
    http_lingering_spare_max: int = 64  # How far lingering connections may exceed the connection limit.
    member_rooms_max: int = 200_000  # Maximum number of rooms in all sync streams of one member.
    request_members_max: int = 10_000  # Maximum number of members that one request lists or asks about.
    watched_members_max: int = 2_000_000  # Maximum number of members in all rooms whose presence a gateway watches.
    gateway_report_ms: int = 5_000  # Interval of a gateway's reports to the Supervisors.
    gateway_listed_ms: int = 600_000  # How long a gateway stays listed after a report.
    gateways_listed_max: int = 1_024  # Maximum number of gateways that a Supervisor lists.

    # The metadata quorum (the register)
    register_round_ms: int = 1_000  # Timeout for one request to a voter.
    register_wait_ms: int = 10_000  # Timeout for a read or write of the metadata quorum, including its retries.
    register_backoff_ms: int = 10  # Base delay after a failed quorum round.
    register_backoff_longest_ms: int = 300  # Longest delay between rounds.
    register_data_bytes_max: int = 64 * KIB  # Maximum size of one value in the metadata quorum.

    # The Supervisor
    supervisor_ping_ms: int = 300  # Interval at which a Supervisor pings each actor.
    supervisor_silent_ms: int = 700  # Heartbeat timeout after which a Supervisor considers an actor dead.
    supervisor_grace_ms: int = 1_000  # How long a newly started Supervisor waits for each actor's first response.
    supervisor_take_ms: int = 5_000  # Timeout for a spare to take over a partition.
    supervisor_again_ms: int = 200  # Delay before a spare is ordered to retry a failed takeover.
    supervisor_find_ms: int = 50  # Interval at which a Supervisor tries to reconnect to a lost actor's last address.
    supervisor_ask_ray_ms: int = 3_200  # Interval at which a Supervisor queries Ray for a lost actor's new address.
    supervisor_look_ms: int = 300  # If Ray does not know an actor, a Supervisor queries Ray again after this delay.
    supervisor_create_ms: int = 2_000  # Interval at which a Supervisor tries to create an actor that it cannot find.
    register_look_ms: int = 2_500  # Interval at which the voters of the metadata quorum are checked.
    register_gone_ms: int = 10_000  # A voter is replaced after it has not responded for this long.
    register_move_ms: int = 3_000  # Time limit for changing the voter set during one periodic check of the voters.

    # Failure detection: a peer that was recently late gets a longer heartbeat timeout
    silence_remembered_ms: int = 10_000  # After a late heartbeat, the peer's timeout stays lengthened for this long.
    silence_longest_ms: int = 5_000  # Upper bound on a lengthened heartbeat timeout.

    # The work in one event loop iteration: heartbeats and all other connections wait for that work
    turn_states_max: int = 512  # Maximum number of session lookup results that are processed per loop iteration.
    balance_busy_poll_ms: int = 1_000  # Interval at which the balancer polls the stores while replicas move.
    balance_idle_poll_ms: int = 10_000  # The same, at other times.
    balance_patience_ms: int = 60_000  # How long the balancer waits for a missing store, and keeps a leftover.

    # Reading
    records_pages_at_once_max: int = 8  # Maximum number of concurrent RECORDS requests to one store.
    page_again_ms: int = 200  # If no store returns a subscription's page, the read is retried after this delay.
    returned_items_max: int = 1_000_000  # Maximum number of messages or sessions that one call of a client returns.
    returned_bytes_max: int = 256 * MIB  # Maximum size of the bodies that a read without a limit returns.

    # A partition's feed
    feed_bytes_max: int = 32 * MIB  # Size of the newest runs that a SessionActor keeps in memory for workers.
    feed_wait_ms: int = 5_000  # A worker's feed request gets a response after this long, even if there are no new runs.
    feed_silent_ms: int = 3_000  # A worker loses its partition if it sends no new feed request for this long.
    # Interval at which a SessionActor checks its feed for timeouts. A paused worker sends heartbeats at the same interval.
    feed_tick_ms: int = 500
    feed_commits_behind_max: int = 4_096  # A pattern reader that lags by more batches of frames reads from a store.

    # A handler worker, per partition
    call_ms: int = 20  # After running this long, a handler call takes no further messages and commits its work.
    # A worker counts up to this many failed attempts at one message in memory, and then records them in the handler's commit.
    # It also tries a refused send this many times. The handler's `RetryPolicy` decides when a session is parked.
    call_tries_max: int = 3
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
    commit_results_max: int = 32  # A commit's results are archived when they reach this count.
    state_bytes_max: int = 256 * MIB  # Maximum size of a state, with its collections.
    cached_states_bytes_max: int = 512 * MIB  # Memory of a worker for the states and timers that have logs.
    timers_max: int = 250_000  # Maximum number of one session's timers.
    timers_bytes_max: int = 256 * MIB  # Maximum total size of one session's timers.
    inline_timers_bytes_max: int = 16 * KIB  # Larger timers move from the commit to a log. They return at half this size.
    held_pool_bytes: int = 64 * MIB  # Size of each pool for the large arguments and results of read-only calls.
    held_tick_ms: int = 1_000  # Interval at which those values age.
    transfers_bytes_max: int = 96 * MIB  # Size of the large values that a worker reads or waits to write at a time.
    unqueued_bytes_max: int = 256 * KIB  # Such a value was detached only because its commit was full, and is read at once.
    call_sweep_ms: int = 500  # A call that runs longer claims its session. A former owner renews claims at this interval.
    outcome_actors_at_once_max: int = 256  # Calls to this many actors are cancelled or looked up at a time.
    stop_hold_ms: int = 60_000  # A hold ends this long after the last notice of its stop.
    refusals_in_burst_max: int = 1_000  # This many refusals of one kind are kept in a burst.
    descriptions_bytes_max: int = 768 * KIB  # Beyond this size, the catalogue lists further classes without their schemas.

    # A worker's scheduler
    light_sessions_max: int = 8  # A source with fewer active sessions is served at once.
    starting_sessions_max: int = 256  # Other sources wait while this many sessions are starting.
    party_sessions_max: int = 256  # A party is held back while this many of its sessions are queued.
    waiting_sessions_max: int = 50_000  # Beyond this many waiting sessions, more work is held back.
    places_per_reserve_min: int = 64  # One in this many slots or threads is reserved for light parties.

    # A call's journal and its steps
    journal_requests_max: int = 100_000  # Maximum number of one call's steps and awaited calls.
    journal_bytes_max: int = 256 * MIB  # Maximum size of one call's journal.
    journal_inline_entries_max: int = 256  # A longer journal moves from the commit to a log.
    journal_end_bytes_max: int = 32 * KIB  # Maximum size of the entries that a call's last commit keeps.
    unrecorded_pause_ms: int = 5_000  # After such a pause, a request is committed before its work.
    idle_branches_ms: int = 60_000  # An unfinished compensation is parked after this long without a request.
    step_clean_up_ms: int = 60_000  # A step that still runs this long after its cancellation is cancelled again.
    earlier_run_warning_ms: int = 60_000  # A step that waits this long for its earlier run causes a warning.

    # A worker's upkeep
    values_collect_ms: int = 10_000  # Minimum interval between two collections of large values.
    value_quiet_ms: int = 5_000  # A large value is reviewed once it has been unchanged for this long.
    value_abandoned_ms: int = 60_000  # The same, for pieces without a note.
    listed_refusals_max: int = 10_000  # Maximum number of refusals in one list.
    listed_refusal_bytes_max: int = 64 * MIB  # Maximum total size of those.
    listed_errors_max: int = 200_000  # Maximum number of errors in one list.
    failures_first_review_ms: int = 15_000  # Delay before the first review of failed calls, and between checks of their space.
    failures_review_ms: int = 600_000  # Interval between two reviews.

    # Looking at calls
    hung_ms: int = 10_000  # A running call that has made no progress for this long is reported as hung.
    sleep_depth_calls_max: int = 16  # A search for what a call waits for follows awaited calls to this depth.
    sleep_first_calls_max: int = 64  # It first looks at this many of one actor's awaited calls.
    sleep_journal_bytes_max: int = 4 * MIB  # It reads a larger journal only as a last resort.
    failures_counted_max: int = 1_000  # A count of failures reads this many entries of a partition's lists.
    failures_count_ms: int = 30_000  # How long `handlers status` waits for that count.
    failures_notice_ms: int = 7 * 86_400_000  # A failure is reported as expiring this long in advance.
    console_failures_max: int = 10_000  # The console counts and selects this many failed calls of each kind.
    timeline_page_notes_max: int = 250  # A timeline reads this many notes of failures at a time.
    timeline_notes_max: int = 40_000  # Maximum number of notes that it reads from one shelf.
    timeline_work_bytes_max: int = 4 * MIB  # Maximum size of the failed work that a page with several calls shows.
    checked_sessions_max: int = 500  # A deploy's check reads this many sessions at a time.
    sent_replies_bytes_max: int = 256 * MIB  # Memory of a rebuild for the replies that actors have sent.
    worker_end_ms: int = 10_000  # How long a stopping worker waits for its handler calls and commits to finish.
    step_threads_max: int = 256  # Maximum number of threads that run synchronous `ctx.once` steps.
    status_sessions_max: int = 10_000  # `handlers status` stops reading after this many sessions.
    status_ms: int = 3_000  # `handlers status` stops reading after this long.
    frozen_ms: int = 20_000  # Workers that have been silent for this long count as frozen.

    # The logs of states, journals and timers
    chunk_bytes_max: int = 256 * KIB  # Maximum size of a chunk.
    chunk_ranges_max: int = 32  # A log begins again when its chunks form this many ranges.
    log_tail_bytes_max: int = 32 * KIB  # Maximum size of the tail that a commit holds.
    log_slack_bytes: int = 64 * KIB  # A log may exceed twice its contents by this, so that small ones rarely begin again.
    log_record_bytes: int = 64 * KIB  # A larger edit is cut into several records, so that a loader can pause between them.
    tail_snapshot_bytes_max: int = 2 * KIB  # A state up to this size needs no chunk: its tail becomes a snapshot instead.

    # A client's calls
    attached_bytes_high: int = 128 * MIB  # `drain` waits while the outbox has more bytes of large arguments.
    attached_bytes_max: int = 2048 * MIB  # Further calls with large arguments are refused at this size.
    original_kept_ms: int = 10_000  # How long an abandoned call is kept for its repeats.
    originals_kept_max: int = 65_536  # Maximum number of such calls.
    originals_bytes_max: int = 32 * MIB  # Maximum total size of their bodies and outcomes.
    early_results_bytes_max: int = 8 * MIB  # Memory for the results that arrive before anyone waits for them.
    stall_patience_ms: int = (
        3_500  # How long a client waits for a stalled call. It covers the default policy's first two retries.
    )
    signal_verdict_ms: int = 2_000  # How long a sender waits to learn whether a call refuses its signal.
    stop_verdict_ms: int = 10_000  # How long `cancel` waits to learn whether a running call has taken its stop.
    cancelled_calls_max: int = 4_096  # Maximum number of cancelled calls that an actor has not reached yet.
    value_piece_bytes_max: int = 256 * KIB  # Size of the pieces of a large value, unless it is long.
    value_pieces_at_once_max: int = 8  # A client writes at most this many of those at a time, and reads as many.
    result_lease_ms: int = 3_600_000  # How long a large result waits for the journal of a running call to refer to it.
    many_notes_min: int = 256  # Reading fewer notes of failures costs no more than checking that a cache of them is valid.

    # Datasets and exports: a "part" is a block of a dataset, or a row group of a Parquet file
    part_rows_max: int = 128 * KIB  # Maximum number of rows in a dataset block or Parquet row group.
    part_bytes: int = 16 * MIB  # Target size of the bodies in a block or row group. The last message may exceed it.
    export_file_rows_max: int = 2 * MIB  # An export starts a new file after this many rows.
    export_file_bytes: int = 256 * MIB  # Target size of the bodies in an export file.
    # Maximum number of seq ranges per export file. They are listed in its metadata, which Parquet readers limit to 100 MB.
    export_file_ranges_max: int = 128 * KIB
    export_file_items_max: int = 50_000  # A file of grants or of sessions' descriptions ends at this many.
    export_state_file_bytes: int = 8 * MIB  # Size of a file of states, before compression.
    export_takeover_ms: int = 2_000  # Without locks, an export waits this long for the previous one to write its manifest.
    import_outage_ms: int = 120_000  # An import gives up when the system has been down for this long.
    workers_leave_ms: int = 5_000  # How long a worker that has just ended may still be listed.

    # Timeouts for starting, querying and stopping a system
    wait_look_ms: int = 50  # Polling interval of a command that waits for a condition.
    ask_timeout_ms: int = 1_500  # Timeout for a command's request to an actor.
    ray_answer_ms: int = 5_000  # Timeout for a call to an actor through Ray.
    machine_answer_ms: int = 30_000  # Timeout for a task that inspects a machine's directories.
    machines_look_ms: int = 2_000  # Interval at which a Supervisor lists the machines and checks the progress of drains.
    machine_joined_ms: int = 120_000  # A new machine gets stores once it has been present for this long.
    machine_gone_ms: int = 900_000  # A machine is replaced once it has been absent for this long.
    ray_notice_ms: int = 120_000  # Time allowed for Ray to detect a lost machine and restart its actors elsewhere.
    ray_restart_ms: int = 10_000  # Timeout for Ray to restart or stop an actor.
    ray_connect_ms: int = 3_000  # Timeout for connecting to the port of an existing Ray cluster.
    ray_welcome_ms: int = 15_000  # Timeout for an existing Ray cluster to accept or reject this process.
    start_lock_wait_ms: int = 30_000  # How long a starting system waits for the start lock of its data directory.
    come_back_ms: int = 15_000  # If Ray is running but the actors do not respond, a command waits this long for them.
    raylet_end_ms: int = 6_000  # Grace period before the raylet is killed on shutdown.
    process_end_ms: int = 500  # Grace period before a Ray process other than the raylet is killed on shutdown.
    process_kill_ms: int = 10_000  # Time to wait for killed processes to exit.
    command_close_ms: int = 200  # How long a command waits for its client to close after a send has timed out.
    second_signal_ms: int = 10_000  # A second signal stops a command at once, if at least this long has passed since the first.

    # A `TestSystem`
    test_blocked_ms: int = 1_000  # After a method has waited this long, it checks that the workers' loop still responds.
    test_hint_ms: int = 2_000  # A blocking call that waits for the clock or a signal gets a hint after this long.


@dataclass(frozen=True, kw_only=True)
class Limits(FixedLimits):
    """The limits and timeouts of a client or a gateway. Raises `InvariantBroken` if they are inconsistent with each other."""

    # Sending
    body_bytes_max: int = 2 * MIB  # Maximum size of a message body.
    outbox_messages_max: int = 65_536  # Maximum number of unacknowledged messages in an outbox.
    outbox_bytes_max: int = 64 * MIB  # Maximum size of the unacknowledged messages in an outbox.
    send_linger_ms: int = 25  # A busy client batches `send` messages, and those with a deadline, for up to this long.
    # A busy client batches `post` messages for up to this long. If it keeps posting to N partitions, it batches for up
    # to N times as long, but at most 16 times.
    post_linger_ms: int = 100
    settle_ms: int = 1_000  # How long a client waits for an abandoned message's outcome before it raises `GivenUp`.
    # Target size of a submission.
    submit_bytes_max: int = 1 * MIB
    run_messages_max: int = 4096  # Maximum number of messages that are submitted or written together.
    turn_runs_max: int = 4_096  # Maximum number of messages in one submission.
    in_flight_messages_max: int = 16_384  # Maximum number of submitted messages without a response, per partition.
    in_flight_bytes_max: int = 16 * MIB  # Maximum size of the submitted messages without a response, per partition.
    writes_at_once_max: int = 8  # Concurrent WRITE requests to one partition.
    outbox_commit_bytes_max: int = 4 * MIB  # Target total size of the messages in one outbox file transaction.
    outbox_tidy_ms: int = 1_000  # An idle outbox deletes acked and refused messages from its file after this delay.
    lanes_max: int = 131_072  # Number of sessions, and of senders, whose checked names an outbox caches.

    # Reading
    history_messages_max: int = 10_000  # Maximum number of messages in a page of history.
    history_bytes_max: int = 4 * MIB  # Target size of a page of history. Its last messages may exceed it.
    heads_sessions_max: int = 10_000  # Maximum number of sessions in one request for last seqs.
    records_sessions_max: int = 4_096  # Maximum number of sessions in one request or response of a bulk read.
    subscribe_sessions_max: int = 2_000  # Maximum number of sessions in one subscribe request.
    credit_bytes_max: int = 4 * MIB  # Maximum flow-control credit, in bytes, that a subscription holds.
    hedge_ms: int = 500  # Time to wait for a store's response before also querying another store.

    # Read positions
    positions_sessions_max: int = 65_536  # Maximum number of sessions with a read position per user.
    positions_kept_max: int = 500_000  # Maximum number of read positions that a client caches across all users.
    positions_messages_max: int = 256  # After this many updates, a client compacts a user's read positions into a snapshot.
    # Maximum number of read positions per message. They must fit into a body, at six bytes per byte of a session's name.
    positions_message_sessions_max: int = 512

    # Connections
    request_timeout_ms: int = 10_000  # Default timeout for a request's response.
    handshake_timeout_ms: int = 5_000  # Timeout for connecting, and for the handshake.
    offline_ms: int = 2_000  # A client considers itself offline after it has reached no process for this long.
    dead_peer_ms: int = 10_000  # The kernel closes a connection after this long without a packet from the peer's machine.
    ping_ms: int = 2_000  # A connection that awaits a response is pinged after this long without traffic.
    ping_idle_ms: int = 10_000  # An idle connection is pinged after this long without traffic.
    pong_ms: int = 4_000  # A connection is considered dead if a ping gets no response for this long.
    look_ms: int = 300  # While a response is overdue, a client looks up the partition's writer again at this interval.
    old_route_ms: int = 100  # After losing a connection, a client waits this long for a new writer before it reconnects.
    link_tick_ms: int = 1_000  # Maximum interval at which a connection checks for messages to resubmit.
    link_tick_min_ms: int = 20  # Minimum interval at which a connection checks for messages to resubmit.
    link_proven_ms: int = 5_000  # A connection that stays open this long resets the client's reconnection backoff.
    where_gap_ms: int = 10  # Minimum interval between a client's lookups of where partitions are served.
    where_next_ms: int = 20  # A partition lookup waits this long for the first process before it also asks another.
    where_timeout_ms: int = 2_000  # Timeout for one process's response to a lookup of where partitions are served.
    questions_kept_ms: int = 5_000  # A connection that is used for queries is closed after it has been idle this long.
    wire_bytes_max: int = 8 * MIB  # Maximum size of a wire message.
    handshake_bytes_max: int = 4 * KIB  # Maximum size of a wire message from an unauthenticated peer.
    stranger_bytes_max: int = 64 * KIB  # Maximum bytes from an unauthenticated peer, including its certificates.
    turn_frames_max: int = 128  # Maximum number of wire frames handled from one connection per loop iteration.
    # Limit on the bytes handled per connection and loop iteration. The last wire frame may exceed the limit.
    turn_bytes: int = 256 * KIB

    # A gateway's limits for each user
    http_requests_per_s: int = 500  # Request rate limit per user, unless the user's token sets another.
    # For rate limiting, a request counts as one more request for every this many sessions that it names.
    http_request_sessions_max: int = 100
    http_bytes_per_s: int = 8 * MIB  # Byte rate limit per user, unless the token sets one.
    http_burst_ms: int = 5_000  # In one burst, a user may send as much as its rate limits allow in this time.
    # A user's default limit on open live reads. The same limit applies separately to the user's other open requests.
    http_open_max: int = 256
    http_queued_max: int = 1_024  # Maximum number of throttled requests per user.
    # Longest time for which a request is throttled. It is below 300 s, after which Node's `fetch` gives up.
    http_queue_ms: int = 240_000
    http_member_bodies_percent: int = 25  # One user's share of `http_bodies_bytes_max`.

    # A gateway's requests and streams
    http_answer_ms: int = 10_000  # A gateway responds with 503 if the system has not responded within this time.
    http_bodies_bytes_max: int = 64 * MIB  # Maximum total size of the bodies of all pending requests.
    http_tokens_kept_max: int = 16_384  # Number of verified tokens that a gateway caches.
    http_keys_poll_ms: int = 1_000  # Interval at which key files are checked for changes.
    http_repeated_gap_ms: int = 1_000  # Response delay for a repeated out-of-order request.
    sse_ms: int = 3_600_000  # Lifetime of an SSE stream, after which its reader reconnects.
    sse_comment_ms: int = 15_000  # Interval between keep-alive comments on an SSE stream.
    long_poll_ms: int = 20_000  # Time for which a long poll waits for new messages.
    live_bytes_max: int = 64 * KIB  # Buffer size for a followed session's newest messages. The last batch may exceed it.
    page_messages_max: int = 2_048  # Maximum number of messages in a page that a lagging subscription reads.
    page_bytes_max: int = 512 * KIB  # Target size of a page that a lagging subscription reads.
    credit_messages_max: int = 65_536  # Maximum flow-control credit, in messages, that one SUBSCRIBE request grants.
    subscriptions_per_connection_max: int = 65_536  # Maximum number of sessions that one connection follows.

    def __post_init__(self) -> None:
        make_fields_plain(self)
        if self.body_bytes_max == Limits.body_bytes_max and self.body_bytes_max > _room_for_body_bytes(self):
            object.__setattr__(self, "body_bytes_max", SMALL_BODY_BYTES_MAX)
        for description, holds in _CONSTRAINTS:
            require(holds(self), description)

    def __reduce__(self) -> tuple[Callable[[], Limits], tuple[()]]:
        """Pickle the fields by name, because Ray may send a program's limits to a machine with another release."""
        return partial(type(self), **vars(self)), ()

    @property
    def late_call_us(self) -> int:
        """A call that ends this long after it was stored is listed among its actor's late calls: 10 minutes by default."""
        return 1000 * self.key_honoured_ms // 144

    @property
    def key_kept_us(self) -> int:
        """How long the stores keep every idempotency key. That covers the lifetime of the key of a call that is not late."""
        return 1000 * self.key_honoured_ms + self.late_call_us

    @property
    def answer_s(self) -> float:
        """How many seconds a client keeps retrying a query before it raises `Unavailable`."""
        return 3 * self.request_timeout_ms / 1000


@dataclass(frozen=True, kw_only=True)
class _TunedLimits(Limits):
    """Limits in which the fixed ones are fields too. Their defaults are the inherited attributes."""

    __annotations__ = dict.fromkeys(FixedLimits.__annotations__, int)


def tuned(base: Limits | None = None, **changes: int) -> Limits:
    """Return `base`, or else the defaults, with these changes. Fixed limits may change too, so this is not for users."""
    return _TunedLimits(**(vars(base) if base else {}) | changes)


def _room_for_body_bytes(x: Limits) -> int:
    submission_bytes = min(x.wire_bytes_max - x.history_bytes_max, x.frame_bytes_max - x.frame_bytes_target)
    return min(submission_bytes - x.submit_bytes_max, x.outbox_bytes_max) - 64 * KIB


_CONSTRAINTS: Final[tuple[tuple[str, Callable[[Limits], bool]], ...]] = (
    ("every limit is positive", lambda x: all(getattr(x, one.name) > 0 for one in fields(Limits))),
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
    ("a session's keys fit the key cache", lambda x: x.session_keys_hot_max <= x.keys_hot_max),
    # Stores
    ("an index merge combines at least two segments", lambda x: x.index_merge_segments_max >= 2),
    ("an idle store's unflushed index fits the index memory", lambda x: x.index_resting_bytes_max <= x.index_recent_bytes_max),
    # Reading
    ("a subscription's page fits a history page", lambda x: x.page_messages_max <= x.history_messages_max),
    ("a subscription's page fits a history page", lambda x: x.page_bytes_max <= x.history_bytes_max),
    ("a live delivery fits a history page, and therefore a wire frame", lambda x: x.credit_bytes_max <= x.history_bytes_max),
    # The session cache
    ("one session fills at most half the sender cache", lambda x: 2 * x.session_senders_hot_max <= x.senders_hot_max),
    (
        "the sessions that readers wait for fit into memory",
        lambda x: x.loads_at_once_max * x.subscribe_sessions_max <= x.sessions_hot_max,
    ),
    ("a state lookup has room for one session name and one sender name", lambda x: x.states_names_max >= 2),
    # Clients
    ("a partition is looked up before its connection is pinged", lambda x: x.look_ms < x.ping_ms),
    ("a connection's timer can fire more often than its partition is looked up", lambda x: x.link_tick_min_ms < x.look_ms),
    ("the old address is retried before the next lookup", lambda x: x.old_route_ms < x.look_ms),
    ("a busy connection times out before an idle one is pinged", lambda x: x.ping_ms + x.pong_ms <= x.ping_idle_ms),
    ("a connection's timer fires within the shortest retry delay", lambda x: x.link_tick_ms <= RETRY_MS[0]),
    ("a second actor is queried before the next lookup", lambda x: x.where_next_ms < x.look_ms),
    ("a connection outlives the query that it was opened for", lambda x: x.where_timeout_ms <= x.questions_kept_ms),
    ("the messages in flight fit the outbox", lambda x: x.in_flight_messages_max <= x.outbox_messages_max),
    ("the bytes in flight fit the outbox", lambda x: x.in_flight_bytes_max <= x.outbox_bytes_max),
    ("a full submission fits the limit on bytes in flight", lambda x: x.submit_bytes_max <= x.in_flight_bytes_max),
    ("a machine that returns with a new address gets no new stores", lambda x: x.machine_joined_ms >= x.ray_notice_ms),
    # A writer and its stores
    ("one frame can be sent while another is being stored", lambda x: x.frames_in_flight_max >= 2),
    ("a writer does not time out after two late heartbeats", lambda x: 3 * x.writer_ping_ms < x.writer_silent_ms),
    ("the wait for a fence spans at least two ticks", lambda x: 2 * x.tick_ms <= x.fence_wait_ms),
    ("the replica lag limit spans at least ten ticks", lambda x: x.member_lag_ms >= 10 * x.tick_ms),
    ("an idle writer sends no more heartbeats than a busy one", lambda x: x.writer_ping_ms <= x.writer_rest_ping_ms),
    ("an idle writer survives one late heartbeat", lambda x: x.writer_rest_ping_ms + x.writer_ping_ms <= x.writer_silent_ms),
    ("a read is hedged well before its store counts as slow", lambda x: 2 * x.hedge_ms <= x.member_lag_ms),
    ("a joining store may lag by twice the frames in flight", lambda x: x.join_frames_max >= 2 * x.frames_in_flight_max),
    ("a Redis store is marked as slow well before it times out", lambda x: 2 * x.member_lag_ms <= x.redis_timeout_ms),
    # The Supervisor
    ("one late response to a ping is not a timeout", lambda x: 2 * x.supervisor_ping_ms < x.supervisor_silent_ms),
    (
        "a late peer gets a longer timeout, and its delay is remembered for at least that long",
        lambda x: max(x.supervisor_silent_ms, x.writer_silent_ms) <= x.silence_longest_ms <= x.silence_remembered_ms,
    ),
    ("a dead spare is detected before its takeover times out", lambda x: x.supervisor_silent_ms < x.supervisor_take_ms),
    ("a failed takeover is retried within its timeout", lambda x: x.supervisor_again_ms < x.supervisor_take_ms),
    ("a lost actor's last address is tried before Ray is queried", lambda x: x.supervisor_find_ms <= x.supervisor_ask_ray_ms),
    ("a lost store's last address is tried before Ray is queried", lambda x: x.store_find_ms <= x.store_ask_ray_ms),
    # The register
    ("a voter is not replaced after one late check", lambda x: 2 * x.register_look_ms < x.register_gone_ms),
    ("the first back-off is the shortest", lambda x: x.register_backoff_ms <= x.register_backoff_longest_ms),
    ("no back-off exceeds a round's timeout", lambda x: x.register_backoff_longest_ms <= x.register_round_ms),
    ("a quorum operation has time for two rounds that time out", lambda x: 2 * x.register_round_ms <= x.register_wait_ms),
    ("a change of voters has time for a round that times out", lambda x: x.register_round_ms < x.register_move_ms),
    # Handlers
    ("a paused worker does not time out", lambda x: 2 * x.feed_tick_ms < x.feed_silent_ms),
    ("a handler call does not delay its worker's heartbeat", lambda x: x.call_ms + x.worker_turn_ms < x.feed_tick_ms),
    ("a checkpoint with all its session names fits a message", lambda x: x.checkpoint_sessions_max * 272 <= MIB - 64 * KIB),
    (
        "a handler's commit, including its sender numbers and a traceback, fits a message",
        lambda x: x.commit_bytes_max + x.commit_targets_max * 272 + 4 * x.parked_text_max + 4 * KIB <= MIB,
    ),
    # Gateways
    ("a batch of read positions fits a message", lambda x: x.positions_message_sessions_max * (6 * 255 + 32) <= MIB),
    ("one user's positions fit into memory", lambda x: x.positions_sessions_max <= x.positions_kept_max),
    ("one user gets at most half of the memory for request bodies", lambda x: x.http_member_bodies_percent <= 50),
    ("SSE keep-alives arrive within the web page's 25 s timeout", lambda x: x.sse_comment_ms <= 20_000),
    # Exports and commands
    ("a part fits a file", lambda x: x.part_rows_max <= x.export_file_rows_max),
    ("a part fits a file", lambda x: x.part_bytes <= x.export_file_bytes),
    ("a waiting command polls more than once", lambda x: x.wait_look_ms < x.ask_timeout_ms),
    ("a command waits longer than the heartbeat timeout", lambda x: x.supervisor_silent_ms < x.ask_timeout_ms),
    ("an interrupted command has time to stop Ray", lambda x: x.raylet_end_ms + x.process_end_ms < x.second_signal_ms),
)
"""The constraints on `Limits`, as (description, predicate) pairs. Even the reduced limits of tests must satisfy them."""

DEFAULT_LIMITS = Limits()
require(
    DEFAULT_LIMITS.strangers_max * DEFAULT_LIMITS.suspect_gap_ms < DEFAULT_LIMITS.handshake_timeout_ms,
    "a throttled handshake starts before it times out",
)
