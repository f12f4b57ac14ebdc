"""The constraints on `Limits`, as (description, predicate) pairs. Even the reduced limits of tests must satisfy them."""

from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.limits.fields import _LimitFields
from trilogue.actors.protocol.limits.retry_delays import RETRY_MS
from trilogue.actors.protocol.limits.units import KIB, MIB

CONSTRAINTS: Final[tuple[tuple[str, Callable[[_LimitFields], bool]], ...]] = (
    ("every limit is positive", lambda x: all(getattr(x, name) > 0 for name in x.__dataclass_fields__)),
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
    ("a session's key cache holds the keys of two runs", lambda x: 2 * x.keyed_run_messages_max <= x.session_keys_hot_max),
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
    ("an outbox at its queue limit has idle queues to evict", lambda x: x.outbox_messages_max < x.lanes_max),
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
