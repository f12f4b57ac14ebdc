"""Limits on a partition's log, its writer and its stores."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _PartitionLimits:
    __slots__ = ()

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
