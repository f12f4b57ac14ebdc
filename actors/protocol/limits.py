"""All bounds and waits. Units are in the names.

Everything that can grow has a bound. ``FITS`` says how the bounds must fit each other: it is checked for each `Limits`, also
for the small ones of tests.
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

# How long to wait before trying again (``backoff``), by the number of failures.
RETRY_MS = (1_000, 3_000, 5_000)  # a message that no answer came for
RETRY_JITTER = 0.2
REGISTER_JITTER = 0.8  # after a failed round of the register, so that two proposers do not collide again
RECONNECT_MS = (0, 10, 10, 20, 20, 20, 20, 40, 40, 80, 80, 160, 160, 300, 500, 1_000)  # anything else
RECONNECT_JITTER = 0.5
for _ladder in (RETRY_MS, RECONNECT_MS):
    require(all(step <= longer for step, longer in pairwise(_ladder)), "a wait is not shorter than the one before")
require(RECONNECT_MS[-1] <= RETRY_MS[0], "a connection is made again before messages are sent again")

# The same in every process.
RAY_ANSWER_S = 30.0  # so long a client waits for what Ray knows of the system
RAY_HEDGE_S = 1.0  # after so long without an answer it asks the other Supervisor, too
ABANDONED_OPENING_S = 1.0  # so long a SyncClient waits for the end of an opening that failed or was interrupted
OUTBOX_LOCK_TRIES = 4
OUTBOX_LOCK_AGAIN_S = 0.05  # two that open a file at the same moment refuse each other
OUTBOX_DISK_TRIES = 4  # after so many failed commits to a full disk, the waiting messages are refused
OUTBOX_DELETABLE_MAX = 16_384  # messages with an outcome that are still in the file
CONFLICTS_KEPT_MAX = 1_000  # that a client remembers
HEADS_KEPT_MAX = 131_072  # sessions of which a client knows the last seq
ANSWERS_KEPT_MAX = 4_096  # of each partition, whose times a client remembers for its retries
ADDRESSES_MAX = 4_096  # that a client remembers
WHERE_AT_ONCE = 3  # actors that a client asks at first where the partitions are
WINDOW_MESSAGES = 8_192  # that wait for the reader of a subscription, or are on their way to it
WINDOW_BYTES = 4 * MIB
SHARE_MESSAGES_MIN = 64  # of the window, for each partition
SHARE_BYTES_MIN = 64 * KIB
TOKENS_MAX = 2  # that are valid at once
GRANT_BYTES_MAX = 3 * KIB  # the rights in a token
LOG_FILE_BYTES = 1 * MIB  # an actor keeps two such files of events
LOG_REPEATS_MAX = 20  # events of one kind in a minute
LOG_TEXT_MAX = 600  # characters of an event
LOG_EVENTS_MAX = 2_000  # in an answer
LAGGING_PLACES_MAX = 10_000  # sessions of subscriptions that are looked at for the readers' lag
CONTENT_TYPE_BYTES_MAX = 127
SMALL_BODY_BYTES_MAX = 1 * MIB  # the body limit while a writer or one of its stores is older than wire version 6
TIME_END_US = 253_402_300_800_000_000  # the year 10000, which readers could not show
EARLY_MESSAGES = 1_024  # that came before those which they follow


class _Default(int):
    """The default of a deprecated field. Its type shows that no caller has passed it, also after `dataclasses.replace`."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The bounds of one process. The defaults serve production; tests shrink them.

    Pass fields by name. Their positional order is fixed, so new fields go at the end. Raises `InvariantBroken` unless the
    bounds fit each other.
    """

    # messages
    body_bytes_max: int = 2 * MIB
    run_messages_max: int = 4096

    # the wire
    wire_bytes_max: int = 8 * MIB
    handshake_bytes_max: int = 4 * KIB
    handshake_timeout_ms: int = 5_000
    connections_max: int = 4096
    request_timeout_ms: int = 10_000
    dead_peer_ms: int = 10_000  # after so long without a sign of the peer's machine, the kernel closes the connection

    # keeping others out
    strangers_max: int = 512  # connections that have not proved a token yet
    stranger_bytes_max: int = 64 * KIB  # that one of them may send, with its certificates
    failure_ms: int = 50  # so long a failed handshake counts against its machine, after those before it
    suspect_ms: int = 3_000  # a machine whose failures count for longer is suspect
    suspects_max: int = 64  # that a stranger waits behind, if its machine also has peers with a token
    suspect_gap_ms: int = 5  # between two handshakes of suspect machines
    tokens_look_ms: int = 1_000  # so often an actor looks whether the tokens of its peers have ended
    answers_max: int = 512  # that a SessionActor works on for one connection; further requests are not read meanwhile
    principal_answers_max: int = 8  # the same for a token with rights, in any actor
    principal_turns_max: int = 2  # reads of one principal that are under way at a store
    principal_burst_ms: int = 1_000  # a principal may use at once what its rates allow in this time
    principal_time_percent: int = 25  # of an actor's time, for reading and judging one principal's messages

    # watching
    watch_ms: int = 1_000  # so often `top`, `logs --follow` and the plain endpoint ask the actors, at most
    metrics_ms: int = 5_000  # so often an actor hands its metrics to Ray
    handlers_metrics_ms: int = 60_000  # so often those of handlers are found out

    # the client's submissions
    submit_bytes_max: int = 1 * MIB  # with one more body it is 3 MiB, the most that peers of wire version 5 accept
    in_flight_messages_max: int = 16_384
    in_flight_bytes_max: int = 16 * MIB
    keyed_run_messages_max: int = 128
    outbox_messages_max: int = 65_536
    outbox_bytes_max: int = 64 * MIB
    outbox_commit_bytes_max: int = 4 * MIB
    lanes_max: int = 131_072
    writes_at_once_max: int = 8  # WRITE requests to one partition
    outbox_tidy_ms: int = 1_000  # so long after their outcome, messages leave an outbox's file, if nothing else is committed
    settle_ms: int = 1_000  # so long `GivenUp` waits for the answer whether the message was stored

    # the client's connections
    ping_ms: int = 2_000  # a connection on which an answer is due is pinged after so much silence,
    ping_idle_ms: int = 10_000  # any other one after so much,
    pong_ms: int = 4_000  # and is dead if no answer comes for so long
    look_ms: int = 300  # so often others are asked where the partition is, while an answer is due and none comes
    old_route_ms: int = 100  # a lost connection is made again at the same address if no newer writer has appeared for so long
    link_tick_ms: int = 1_000  # so often a link looks whether to submit again, at least,
    link_tick_min_ms: int = 20  # and at most
    link_proven_ms: int = 5_000  # a connection that lasted so long was useful
    offline_ms: int = 2_000  # a client that has reached nobody for so long is offline
    where_gap_ms: int = 10  # between two look-ups of one client, however many partitions it has lost
    where_next_ms: int = 20  # so long the first actor that is asked may be silent before another one is asked, too
    where_timeout_ms: int = 2_000
    questions_kept_ms: int = 5_000  # a connection for questions stays open for so long after the last one

    # idempotency keys
    key_honoured_ms: int = 24 * 3600 * 1000  # of log time
    session_keys_hot_max: int = 1_024
    keys_hot_max: int = 131_072

    # clocks
    clock_stands_ms: int = 600_000  # so long a jump of a store's wall clock must last before it counts
    clock_tolerance_ms: int = 1_000  # clocks that differ by no more are the same
    clock_look_ms: int = 10_000  # so often a writer asks its stores what time it is
    clock_unset_before_ms: int = 1_735_689_600_000  # a clock that says less than 2025 was never set
    clock_leaps_max: int = 8  # that a log remembers

    # the log of a partition
    frame_bytes_target: int = 1 * MIB
    frame_bytes_max: int = 6 * MIB
    frames_in_flight_max: int = 8
    waiting_bytes_max: int = 64 * MIB
    idle_commit_ms: int = 200

    # the sessions that a SessionActor has in memory
    sessions_hot_max: int = 65_536
    senders_hot_max: int = 262_144  # of all these sessions together
    session_senders_hot_max: int = 4_096
    loads_at_once_max: int = 8  # requests that wait for cold sessions
    states_names_max: int = 8_192  # of sessions and senders whose states are asked for at any time
    states_wait_ms: int = 1_000  # if no store answers for so long, requests for cold sessions are refused for now

    # a partition's writer and its stores
    tick_ms: int = 50
    writer_ping_ms: int = 200
    writer_rest_ping_ms: int = 500  # instead of `writer_ping_ms` while the log is at rest
    writer_silent_ms: int = 700
    fence_wait_ms: int = 100
    member_grace_ms: int = 3_000
    member_lag_ms: int = 1_000
    spread_after_ms: int = 10_000  # so long a store must be connected before a copy moves to it only because of its machine
    join_frames_max: int = 1_024
    copy_bytes_per_s: int = 64 * MIB
    hedge_ms: int = 500  # so long a store that is asked may be silent before another one is asked, too
    where_gather_ms: int = 50  # so long the answers of all stores are waited for when they are asked where partitions are
    store_find_ms: int = 100  # so often a SessionActor tries to reach a lost store at its old address
    store_ask_ray_ms: int = 3_200  # so often it asks Ray for a new address meanwhile
    store_again_ms: int = 100  # a store that refused something is asked again after so long
    takeover_tick_ms: int = 10  # instead of `tick_ms` during a takeover
    refill_again_ms: int = 1_000
    fill_frames_max: int = 16  # that are copied from one store to another at a time

    # a store
    journal_file_bytes: int = 64 * MIB
    scrub_bytes_per_s: int = 4 * MIB
    scrub_round_ms: int = 60_000
    directory_lock_wait_ms: int = 10_000
    redis_timeout_ms: int = 5_000
    redis_segment_bytes: int = 8 * MIB
    index_recent_bytes_max: int = 48 * MIB
    index_resting_bytes_max: int = 1 * MIB
    index_merge_segments_max: int = 8  # segments of its catalogue
    index_filters_max: int = 64  # in memory; each takes less than 1/200 of the entries that it was made of
    senders_answered_max: int = 64

    # retention
    retention_look_ms: int = 10_000  # so often a writer looks for messages that are too old, or too many
    erase_every_ms: int = 600_000  # so often, at most, a store writes segments again only because of erased messages

    # read positions
    positions_sessions_max: int = 65_536  # of one member
    positions_kept_max: int = 500_000  # of all members, in a client's memory
    positions_messages_max: int = 256  # after so many, a client writes all of a member's positions again, and trims
    positions_message_sessions_max: int = 512  # JSON may take six bytes for each byte of a name

    # a gateway
    http_connections_max: int = 20_000
    http_head_bytes_max: int = 32 * KIB  # of a request's first line and headers
    http_head_ms: int = 10_000  # so long they may take
    http_body_ms: int = 30_000  # the same for its body
    http_idle_ms: int = 75_000  # between two requests: longer than load balancers wait
    http_answer_ms: int = 10_000  # so long the system is asked, before the answer is 503
    http_bodies_bytes_max: int = 64 * MIB  # of all requests that have no answer yet
    http_requests_per_s: int = 500  # of a member, unless its token says otherwise
    http_request_sessions_max: int = 100  # so many positions or counts are paid for as one request
    http_burst_ms: int = 5_000  # a member may use at once what its rates allow in this time
    http_open_max: int = 256  # live reads of a member, and as many other requests, unless its token says otherwise
    http_tokens_kept_max: int = 16_384  # whose signature was checked
    http_refused_bytes_per_s: int = 16 * MIB  # so fast the rest of a refused body is read
    sse_ms: int = 3_600_000  # after so long a stream ends, and its reader comes again
    long_poll_ms: int = 20_000
    sse_comment_ms: int = 15_000  # so often a stream says that it lives
    live_bytes_max: int = 64 * KIB  # of a followed session's newest messages; the last delivery may overfill it

    # the register
    register_round_ms: int = 1_000
    register_wait_ms: int = 10_000
    register_data_bytes_max: int = 64 * KIB

    # the Supervisor
    supervisor_ping_ms: int = 300
    supervisor_silent_ms: int = 700
    supervisor_grace_ms: int = 1_000  # one that has just started waits so long for actors that it has not heard yet
    supervisor_take_ms: int = 5_000  # a spare that has not taken its partition by then has failed
    supervisor_again_ms: int = 200  # so long a spare is not ordered again to take a partition that it has failed to take
    supervisor_find_ms: int = 50  # so often a Supervisor tries to reach a lost actor at its old address
    supervisor_ask_ray_ms: int = 3_200  # so often it asks Ray for a new address meanwhile
    supervisor_look_ms: int = 300  # so soon it asks again for an actor that Ray did not know
    supervisor_create_ms: int = 2_000  # so often it creates an actor that cannot be found, unless that exists
    register_look_ms: int = 2_500  # so often the stores that keep the register are looked at
    register_gone_ms: int = 10_000  # one that has been silent for so long is replaced
    register_move_ms: int = 3_000  # so long one look works on moving the register to other stores

    # silence: a peer that answered late during the last periods may be silent for longer
    silence_remembered_ms: int = 10_000
    silence_longest_ms: int = 5_000

    # one turn of an event loop: all other connections wait for its end, and so do signs of life
    turn_frames_max: int = 128  # of one connection
    turn_bytes: int = 256 * KIB  # of one connection; the last frame may overfill it
    turn_runs_max: int = 4_096  # in one submission
    turn_states_max: int = 512  # sessions that were looked up

    # reading
    history_messages_max: int = 10_000
    history_bytes_max: int = 4 * MIB
    heads_sessions_max: int = 10_000
    records_pages_at_once_max: int = 8  # of one store
    records_sessions_max: int = 4_096  # in a page of records, or in one of sessions
    page_messages_max: int = 2_048
    page_bytes_max: int = 512 * KIB
    page_again_ms: int = 200  # a page for a subscription that no store gave is asked for again after so long
    credit_messages_max: int = 65_536
    credit_bytes_max: int = 4 * MIB
    subscribe_sessions_max: int = 2_000
    subscriptions_per_connection_max: int = 65_536

    # the feed of a partition
    feed_bytes_max: int = 32 * MIB  # of the newest runs, in a SessionActor's memory
    feed_wait_ms: int = 5_000  # a worker's request is answered after so long, also without news
    feed_silent_ms: int = 3_000  # a worker that does not ask again for so long is passed over
    feed_tick_ms: int = 500  # so often a SessionActor looks for both, and a worker that wants no news says that it lives

    # a worker of handlers, for each of its partitions
    call_ms: int = 20  # after so long, a call takes no further message: what it has done is committed
    call_tries_max: int = 3  # after so many failures of one message its session is parked
    calls_at_once_max: int = 1_024  # of async handlers
    commit_bytes_max: int = 960 * KIB  # of a session's state, timers, steps and sends together
    commit_sends_max: int = 4_096
    commit_targets_max: int = 64  # sessions for which a commit remembers the next number
    commits_kept_max: int = 64  # after so many, the older ones are trimmed
    trims_at_once_max: int = 256
    parked_text_max: int = 4_000  # characters of a traceback
    busy_sessions_max: int = 16_384  # while more have something to do, no news are taken
    busy_bytes_max: int = 128 * MIB  # of their waiting messages; the others are read again when it is their turn
    idle_sessions_max: int = 16_384  # whose newest commit stays in memory
    idle_bytes_max: int = 32 * MIB
    checkpoint_ms: int = 1_000
    checkpoint_sessions_max: int = 2_048  # that it names as busy
    checkpoint_overdue_ms: int = 3_000  # so long after the last one, no news are taken until the next one can be written
    operator_ms: int = 300  # so long a busy session rests, so that an operator's commit can come first
    worker_turn_ms: int = 5  # after so long a worker lets its event loop do other things
    worker_end_ms: int = 10_000  # so long a worker that is stopped waits for its calls and commits
    step_threads_max: int = 256  # for steps that are plain functions
    status_sessions_max: int = 10_000  # `handlers status` reads no further when it has met so many sessions,
    status_ms: int = 3_000  # or after so long

    # histories for other programs: a part is a block of a dataset, or a row group of a Parquet file
    part_rows_max: int = 128 * KIB
    part_bytes: int = 16 * MIB  # of bodies; the last message may overfill it
    export_file_rows_max: int = 2 * MIB
    export_file_bytes: int = 256 * MIB  # of bodies
    export_file_ranges_max: int = 128 * KIB  # they stand in the metadata of a file, of which readers accept 100 MB

    # starting, asking and ending a system: how long to wait for what is named
    wait_look_ms: int = 50  # so often a command looks whether what it waits for has happened
    ask_timeout_ms: int = 1_500  # an actor that a command asks
    ray_answer_ms: int = 5_000  # an actor that is asked through Ray
    machine_answer_ms: int = 30_000  # a task that looks into a machine's directories
    machines_look_ms: int = 2_000  # so often a Supervisor looks which machines are there, and what is still on drained ones
    machine_joined_ms: int = 120_000  # a machine that has been there for so long gets stores
    machine_gone_ms: int = 900_000  # one that has been away for so long is replaced
    ray_notice_ms: int = 120_000  # until Ray has noticed that a machine is lost, and has restarted elsewhere what was there
    ray_restart_ms: int = 10_000  # an actor that Ray is restarting, or ending
    ray_connect_ms: int = 3_000  # the port of a Ray that is joined
    ray_welcome_ms: int = 15_000  # its answer whether it accepts this process
    start_lock_wait_ms: int = 30_000  # another start on the same data
    come_back_ms: int = 15_000  # a system of which no actor answers, while its Ray lives
    raylet_end_ms: int = 6_000
    process_end_ms: int = 500  # any other process of a Ray that is ended, before it is killed
    process_kill_ms: int = 10_000
    command_close_ms: int = 200  # the end of a command's client, after the time-out of its message
    second_signal_ms: int = 10_000  # after the first one, a signal ends a command at once

    # a gateway, continued
    http_bytes_per_s: int = field(default=8 * MIB, kw_only=True)  # of a member, unless its token sets another rate
    http_queued_max: int = field(default=1_024, kw_only=True)  # requests of a member that wait for its limits
    http_queue_ms: int = field(default=240_000, kw_only=True)  # the longest such wait; Node's fetch gives up after 300 s
    http_member_bodies_percent: int = field(default=25, kw_only=True)  # one member's share of `http_bodies_bytes_max`
    http_repeated_gap_ms: int = field(default=1_000, kw_only=True)  # delay of a producer that repeats the same gap
    http_keys_poll_ms: int = field(default=1_000, kw_only=True)  # interval at which key files are checked for changes
    gateway_report_ms: int = field(default=5_000, kw_only=True)  # interval of a gateway's reports to the Supervisors
    gateway_listed_ms: int = field(default=600_000, kw_only=True)  # how long a gateway stays listed after its last report
    gateways_listed_max: int = field(default=1_024, kw_only=True)

    # the client's submissions, continued
    send_linger_ms: int = field(default=25, kw_only=True)  # the longest that a busy client delays a message of `send`
    post_linger_ms: int = field(default=100, kw_only=True)  # the same while only messages of `post` are waiting

    # deprecated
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
        """Deprecated: the constructor checks. Raises `InvariantBroken` unless the bounds fit each other."""
        warn_deprecated("Limits.check()", "the constructor checks the bounds, so remove the call")
        self._check()

    def _check(self) -> None:
        for says, fits in FITS:
            require(fits(self), says)

    @property
    def answer_s(self) -> float:
        """How long a client's question is repeated before it fails with `Unavailable`."""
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
"""Fields whose default moves to the nearest value that fits the other bounds. A program that was written before such a field
existed cannot set it, and its limits must stay valid."""

FITS: Final[tuple[tuple[str, Callable[[Limits], bool]], ...]] = (
    ("every limit is positive", lambda x: all(getattr(x, name) > 0 for name in x.__slots__)),
    # what fits what
    ("one body fits the outbox", lambda x: x.body_bytes_max < x.outbox_bytes_max),
    (
        "a submission that one last body overfills fits a wire frame",
        lambda x: x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.wire_bytes_max,
    ),
    (
        "a frame that one last run overfills stays within its bound",
        lambda x: x.frame_bytes_target + x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.frame_bytes_max,
    ),
    ("a frame fits an append on the wire", lambda x: x.frame_bytes_max + 64 * KIB <= x.wire_bytes_max),
    ("a frame fits an empty journal file", lambda x: x.frame_bytes_max + 64 * KIB <= x.journal_file_bytes),
    ("a frame fits an empty segment on Redis", lambda x: x.frame_bytes_max + 64 * KIB <= x.redis_segment_bytes),
    (
        "a page of history that one last run overfills fits a wire frame",
        lambda x: x.history_bytes_max + x.submit_bytes_max + x.body_bytes_max + 64 * KIB <= x.wire_bytes_max,
    ),
    ("a page of sessions fits a wire frame", lambda x: x.records_sessions_max * 288 + 64 * KIB <= x.wire_bytes_max),
    ("an entry of a store's index has 24 bits for a place inside a frame", lambda x: x.frame_bytes_max < 16 * MIB),
    ("names that are asked for fit a wire frame", lambda x: x.states_names_max * 264 + 64 * KIB <= x.wire_bytes_max),
    (
        "a page of states that one last session overfills fits a wire frame",
        lambda x: x.history_bytes_max + x.states_names_max * 320 + 64 * KIB <= x.wire_bytes_max,
    ),
    ("a handshake is a frame", lambda x: x.handshake_bytes_max <= x.wire_bytes_max),
    ("a value of the register fits a wire frame", lambda x: x.register_data_bytes_max + 4 * KIB <= x.wire_bytes_max),
    # clocks and keys
    ("clocks that count as the same do not let a key expire", lambda x: x.clock_tolerance_ms < x.key_honoured_ms),
    ("two leaps can be joined", lambda x: x.clock_leaps_max >= 2),
    ("the keys of a run fit what its bounds leave", lambda x: x.keyed_run_messages_max * 256 <= 32 * KIB),
    ("a run's keys stay until it is numbered", lambda x: 2 * x.keyed_run_messages_max <= x.session_keys_hot_max),
    ("a session's keys are some of all", lambda x: x.session_keys_hot_max <= x.keys_hot_max),
    # a store
    ("a merge makes fewer segments of them", lambda x: x.index_merge_segments_max >= 2),
    ("what stays in memory is recent", lambda x: x.index_resting_bytes_max <= x.index_recent_bytes_max),
    # reading
    ("a subscription's page is a page", lambda x: x.page_messages_max <= x.history_messages_max),
    ("a subscription's page is a page", lambda x: x.page_bytes_max <= x.history_bytes_max),
    (
        "what goes out live at once is no larger than a page: it fits the wire",
        lambda x: x.credit_bytes_max <= x.history_bytes_max,
    ),
    # sessions in memory
    ("one session leaves room for the senders of others", lambda x: 2 * x.session_senders_hot_max <= x.senders_hot_max),
    (
        "the sessions that readers wait for fit into memory",
        lambda x: x.loads_at_once_max * x.subscribe_sessions_max <= x.sessions_hot_max,
    ),
    ("a session can be asked for with a sender", lambda x: x.states_names_max >= 2),
    # the client
    ("others are asked where a partition is before its connection is in doubt", lambda x: x.look_ms < x.ping_ms),
    ("a silence is noticed when it has lasted long enough", lambda x: x.link_tick_min_ms < x.look_ms),
    ("a connection is made again before its writer counts as silent", lambda x: x.old_route_ms < x.look_ms),
    ("a connection that is used is the first to be found dead", lambda x: x.ping_ms + x.pong_ms <= x.ping_idle_ms),
    ("a message's retry is not missed", lambda x: x.link_tick_ms <= RETRY_MS[0]),
    ("somebody else is asked before the next look-up", lambda x: x.where_next_ms < x.look_ms),
    ("a connection outlives the question that it was made for", lambda x: x.where_timeout_ms <= x.questions_kept_ms),
    ("what is in flight is in the outbox", lambda x: x.in_flight_messages_max <= x.outbox_messages_max),
    ("what is in flight is in the outbox", lambda x: x.in_flight_bytes_max <= x.outbox_bytes_max),
    ("some lanes are idle and may be forgotten", lambda x: x.outbox_messages_max < x.lanes_max),
    ("one submission may be in flight", lambda x: x.submit_bytes_max <= x.in_flight_bytes_max),
    ("a machine that is back with another address gets no new stores", lambda x: x.machine_joined_ms >= x.ray_notice_ms),
    # a writer and its stores
    ("one frame may travel while another one is being stored", lambda x: x.frames_in_flight_max >= 2),
    ("a writer is not silent because two pings were late", lambda x: 3 * x.writer_ping_ms < x.writer_silent_ms),
    ("a wait is longer than a tick", lambda x: 2 * x.tick_ms <= x.fence_wait_ms),
    ("a member is not slow because of a few ticks", lambda x: x.member_lag_ms >= 10 * x.tick_ms),
    ("a log at rest says less", lambda x: x.writer_ping_ms <= x.writer_rest_ping_ms),
    (
        "a writer at rest is not silent because a heartbeat was late",
        lambda x: x.writer_rest_ping_ms + x.writer_ping_ms <= x.writer_silent_ms,
    ),
    ("who asks a store waits no longer for it than its writer does", lambda x: 2 * x.hedge_ms <= x.member_lag_ms),
    ("a store that joins may be a window behind", lambda x: x.join_frames_max >= 2 * x.frames_in_flight_max),
    ("a slow server is first a slow member, then a lost one", lambda x: 2 * x.member_lag_ms <= x.redis_timeout_ms),
    # the Supervisor
    ("one late answer to a ping is no silence", lambda x: 2 * x.supervisor_ping_ms < x.supervisor_silent_ms),
    (
        "a late peer is given more time, and its delay is remembered for longer than that",
        lambda x: max(x.supervisor_silent_ms, x.writer_silent_ms) <= x.silence_longest_ms <= x.silence_remembered_ms,
    ),
    ("a spare that falls silent is noticed before its time is over", lambda x: x.supervisor_silent_ms < x.supervisor_take_ms),
    ("a spare that refused is ordered again before others give up", lambda x: x.supervisor_again_ms < x.supervisor_take_ms),
    ("a lost actor is first looked for where it was", lambda x: x.supervisor_find_ms <= x.supervisor_ask_ray_ms),
    ("a lost store is first looked for where it was", lambda x: x.store_find_ms <= x.store_ask_ray_ms),
    # the register
    ("a store of the register is not gone because of a late look", lambda x: 2 * x.register_look_ms < x.register_gone_ms),
    ("the first back-off is the shortest", lambda x: x.register_backoff_ms <= x.register_backoff_longest_ms),
    ("no back-off is longer than a silent round", lambda x: x.register_backoff_longest_ms <= x.register_round_ms),
    ("an operation outlives a silent round", lambda x: 2 * x.register_round_ms <= x.register_wait_ms),
    ("a move outlives a silent round", lambda x: x.register_round_ms < x.register_move_ms),
    # handlers
    ("a worker that waits for room is not silent", lambda x: 2 * x.feed_tick_ms < x.feed_silent_ms),
    ("a call does not make its worker silent", lambda x: x.call_ms + x.worker_turn_ms < x.feed_tick_ms),
    ("a checkpoint with all its names is a message", lambda x: x.checkpoint_sessions_max * 272 <= MIB - 64 * KIB),
    (
        "a commit with its numbers and a traceback is a message",
        lambda x: x.commit_bytes_max + x.commit_targets_max * 272 + 4 * x.parked_text_max + 4 * KIB <= MIB,
    ),
    # gateways
    ("a part of a member's positions is a message", lambda x: x.positions_message_sessions_max * (6 * 255 + 32) <= MIB),
    ("one member's positions fit into memory", lambda x: x.positions_sessions_max <= x.positions_kept_max),
    ("one member leaves room for the bodies of others", lambda x: x.http_member_bodies_percent <= 50),
    ("a stream that lives is not silent for the 25 s that the page waits", lambda x: x.sse_comment_ms <= 20_000),
    # exports and commands
    ("a part fits a file", lambda x: x.part_rows_max <= x.export_file_rows_max),
    ("a part fits a file", lambda x: x.part_bytes <= x.export_file_bytes),
    ("who waits looks more than once", lambda x: x.wait_look_ms < x.ask_timeout_ms),
    ("an actor that is only slow answers a command", lambda x: x.supervisor_silent_ms < x.ask_timeout_ms),
    ("a command that was stopped has time to end Ray", lambda x: x.raylet_end_ms + x.process_end_ms < x.second_signal_ms),
)
"""What must be true of every `Limits`, in words and as a test."""

DEFAULT_LIMITS = Limits()
require(
    DEFAULT_LIMITS.strangers_max * DEFAULT_LIMITS.suspect_gap_ms < DEFAULT_LIMITS.handshake_timeout_ms,
    "a stranger that waits is greeted in time",
)

# a system: what one set of settings may ask for
COPIES_MAX = 7
STORES_MAX = 64
WORKERS_MAX = 1_024  # of one group of handlers
