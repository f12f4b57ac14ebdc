"""Limits on a partition's log, its writer and its stores."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _PartitionLimits:
    __slots__ = ()

    # Idempotency keys
    key_honoured_ms: int = 24 * 3600 * 1000  # Lifetime of an idempotency key, in log time.
    session_keys_hot_max: int = 1_024  # Maximum number of cached keys of one session.
    keys_hot_max: int = 131_072  # Maximum number of cached keys across all sessions.

    # Clocks
    clock_stands_ms: int = 600_000  # Time that a jump of a store's wall clock must persist before it is accepted.
    clock_tolerance_ms: int = 1_000  # Largest difference at which two clocks are considered equal.
    clock_look_ms: int = 10_000  # Interval at which a writer polls its stores' clocks.
    clock_unset_before_ms: int = 1_735_689_600_000  # Unix time (the start of 2025) before which a clock is considered unset.
    clock_leaps_max: int = 8  # Maximum number of clock jumps that a log remembers.

    # A partition's log
    frame_bytes_target: int = 1 * MIB  # Size at which a frame is full.
    frame_bytes_max: int = 6 * MIB  # Maximum size of a frame.
    frames_in_flight_max: int = 8  # Maximum number of frames that are proposed but not committed.
    waiting_bytes_max: int = 64 * MIB  # Size of the queued submissions above which a SessionActor stops reading from clients.
    idle_commit_ms: int = 200  # Idle time after which a writer notifies its stores of the last commit.

    # A SessionActor's session cache
    sessions_hot_max: int = 65_536  # Maximum number of cached sessions.
    senders_hot_max: int = 262_144  # Maximum number of cached senders across all sessions.
    session_senders_hot_max: int = 4_096  # Maximum number of cached senders of one session.
    loads_at_once_max: int = 8  # Concurrent requests that wait for uncached sessions to load.
    states_names_max: int = 8_192  # Maximum number of session and sender names in outstanding state lookups.
    states_wait_ms: int = 1_000  # Timeout for a state lookup, after which its requests are refused temporarily.

    # A partition's writer and its stores
    tick_ms: int = 50  # Interval at which a writer checks its replicas.
    writer_ping_ms: int = 200  # Interval of a writer's heartbeats to its stores.
    writer_rest_ping_ms: int = 500  # Heartbeat interval that replaces `writer_ping_ms` while the log is idle.
    writer_silent_ms: int = 700  # Heartbeat timeout after which a partition may be taken over.
    fence_wait_ms: int = 100  # Time for which a takeover waits for the slower replicas to accept its fence.
    member_grace_ms: int = 3_000  # Time allowed for a replica's first connection, and for which a store counts as slow.
    member_lag_ms: int = 1_000  # Time for which a replica may delay commits before it is marked as slow.
    spread_after_ms: int = 10_000  # Time a store must be connected before a copy moves to it merely to use another machine.
    join_frames_max: int = 1_024  # Number of new frames within which a joining store must catch up, or it is dropped.
    copy_bytes_per_s: int = 64 * MIB  # Rate limit of a backfill.
    hedge_ms: int = 500  # Time to wait for a store's response before also querying another store.
    where_gather_ms: int = 50  # Time to wait for all stores to report the partitions' locations.
    store_find_ms: int = 100  # Interval at which a SessionActor tries to reconnect to a lost store's last address.
    store_ask_ray_ms: int = 3_200  # Interval at which a SessionActor queries Ray for a lost store's new address.
    store_again_ms: int = 100  # Delay before retrying a request that a store refused.
    takeover_tick_ms: int = 10  # Tick interval that replaces `tick_ms` during a takeover.
    refill_again_ms: int = 1_000  # Minimum interval between backfills of one store's damaged frames.
    fill_frames_max: int = 16  # Maximum number of frames per backfill batch.

    # Stores
    journal_file_bytes: int = 64 * MIB  # Size of a journal segment on disk.
    scrub_bytes_per_s: int = 4 * MIB  # Rate at which a store verifies its frames in the background.
    scrub_round_ms: int = 60_000  # Minimum interval between two verifications of all frames.
    directory_lock_wait_ms: int = 10_000  # Time to wait for another process to release a store's directory.
    redis_timeout_ms: int = 5_000  # Timeout for a Redis server's response.
    redis_segment_bytes: int = 8 * MIB  # Size of a journal segment on Redis.
    index_recent_bytes_max: int = 48 * MIB  # Memory for index entries that are not on disk yet.
    index_resting_bytes_max: int = 1 * MIB  # Size of unflushed index entries at which an idle store flushes immediately.
    index_merge_segments_max: int = 8  # Number of on-disk index segments of one level that are merged into one.
    index_filters_max: int = 64  # Bloom filters kept in memory. Each is under 1/200 of the size of the entries it covers.
    senders_answered_max: int = 64  # Number of senders up to which a state lookup returns all senders of a session.

    # Retention
    retention_look_ms: int = 10_000  # Interval at which a writer checks for messages beyond the age or size limit.
    erase_every_ms: int = 600_000  # Minimum interval between segment rewrites whose only purpose is to erase messages.
