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
    senders_hot_max: int = 262_144  # Maximum number of cached senders across all sessions.
    session_senders_hot_max: int = 4_096  # Maximum number of cached senders of one session.
    loads_at_once_max: int = 8  # Maximum number of requests that may wait at the same time for uncached sessions to load.
    states_names_max: int = 8_192  # Maximum number of session and sender names in outstanding state lookups.
    states_wait_ms: int = 1_000  # Timeout for loading session states. The waiting requests are then refused temporarily.

    # A partition's writer and its stores
    tick_ms: int = 50  # Interval at which a writer checks its replicas.
    writer_ping_ms: int = 200  # Interval of a writer's heartbeats to its stores.
    writer_rest_ping_ms: int = 500  # Heartbeat interval that replaces `writer_ping_ms` while the log is idle.
    writer_silent_ms: int = 700  # Heartbeat timeout after which a partition may be taken over.
    fence_wait_ms: int = 100  # How long a takeover waits for the slower replicas to accept its fence.
    # How long a new writer waits for a replica to connect. A slow store also stays marked as slow for this long.
    member_grace_ms: int = 3_000
    member_lag_ms: int = 1_000  # A replica is marked as slow once it has delayed commits for this long.
    # How long a store must be connected before a writer moves a copy to it just to spread the copies across machines.
    spread_after_ms: int = 10_000
    join_frames_max: int = 1_024  # A joining store is dropped if it has not caught up after this many new frames.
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
    index_resting_bytes_max: int = 1 * MIB  # An idle store flushes its index at once if this many bytes are unflushed.
    index_merge_segments_max: int = 8  # This many on-disk index segments of the same level are merged into one.
    # Maximum number of Bloom filters in memory. Each filter takes less than 1/200 of the size of the index entries that it
    # covers.
    index_filters_max: int = 64
    senders_answered_max: int = 64  # A store's STATES response lists all senders of a session if there are at most this many.

    # Retention
    retention_look_ms: int = 10_000  # Interval at which a writer checks for messages beyond the age or size limit.
    erase_every_ms: int = 600_000  # Minimum interval between segment rewrites whose only purpose is to erase messages.
