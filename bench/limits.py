"""All bounds and waits of the benchmarks, with their units in the names. What is measured by default stands in ``cli``."""

from typing import Final

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB

# what may be asked for
MESSAGES_MAX: Final = 20_000_000
SESSIONS_MAX: Final = 1_000_000
IDLE_SESSIONS_MIN: Final = 100
BODY_BYTES_MIN: Final = 8  # a message's number is inside
BODY_BYTES_MAX: Final = DEFAULT_LIMITS.body_bytes_max
RATE_PER_S_MAX: Final = 1_000_000
READERS_MAX: Final = 100_000
READER_PROCESSES_MAX: Final = 256
KILLS_MAX: Final = 500
NODES_MAX: Final = 16
REPLICAS_MAX: Final = 4

# the system
COPIES: Final = 3
UP_TIMEOUT_S: Final = 180.0
DIE_TIMEOUT_S: Final = 30.0
WHOLE_TIMEOUT_S: Final = 60.0  # until every actor and every copy is there (again)
POLL_S: Final = 0.05

# a process that works for the benchmark
TELL_S: Final = 0.25
STUCK_S: Final = 60.0  # so long nothing may move
END_TIMEOUT_S: Final = 20.0

# handing messages over
WARM_UP_MESSAGES: Final = 20_000
BURST_MESSAGES: Final = 256  # between two turns of the event loop
FUTURES_MAX: Final = 600_000  # that are kept: more than the default `throughput` has, which spends no time on them
TICK_S: Final = 0.001
TIMED_MESSAGES: Final = 20_000  # of about so many the time is taken, whatever the load
NOISE_BYTES_MAX: Final = 32 * MIB

# reading
PAGE_MESSAGES: Final = 2_000
HEADS_SESSIONS: Final = DEFAULT_LIMITS.heads_sessions_max
READ_AT_ONCE_SESSIONS: Final = 16
ROWS_READY_MAX: Final = 50_000  # that wait in memory for what is read
READERS_TELL_S: Final = 0.02
READERS_AHEAD_MESSAGES: Final = 2_048  # that the writer may have more than the slowest reader
READERS_PATIENCE_S: Final = 20.0
LAGS_MAX: Final = 50_000  # of one process
ALONE_S: Final = 5.0  # the writer of `catchup`, before the reader begins
MEANWHILE_S: Final = 120  # so long that writer may go on while the reader catches up,
MEANWHILE_MESSAGES_MAX: Final = 5_000_000  # and so many messages
STORES_REST_TIMEOUT_S: Final = 120.0
TABLES: Final = 5

# failover
PAUSE_S: Final = 3.0
STEADY_S: Final = (0.5, 1.0)  # from when the system is whole until the next fault, drawn anew: nothing runs in step with them
OFFERED_PER_S: Final = 4_000
IN_FLIGHT_MAX: Final = 16_384  # four seconds' worth: more than a stall should hold up, and a quarter of the outbox

# idle sessions
ROUND_SESSIONS: Final = 10_000  # that get their messages in turn
ASKED_SESSIONS: Final = 1_000
READ_BACK_SESSIONS: Final = 20_000
QUIET_S: Final = 3.0
QUIET_CORES: Final = 0.05  # an actor that uses less is idle
IDLE_TIMEOUT_S: Final = 600.0

# handlers
SLOW_MESSAGES: Final = 1_000  # of half a second each: more than the probes beside them take
PROBES_IN_A_TURN: Final = 50
PROBES_BEFORE_A_KILL: Final = 200
ALONE_SHARE: Final = 0.25  # so many more messages are timed alone,
ALONE_GAP_S: Final = 0.01  # each this long after the last one

# the gateway
CROWD_MESSAGES: Final = 100  # to the readers of one session, through a gateway
CROWD_GAP_S: Final = 0.1
UNREAD_TIMES: Final = 100

# the floor
FLOOR_PART_S: Final = 0.5
FLOOR_ALONE_S: Final = 1.0
FLOOR_FILE_BYTES: Final = 16 * MIB
FLOOR_ANSWER_TIMEOUT_S: Final = 30

# the Redis recipe
CONNECTIONS: Final = 4
LONELY_MESSAGES: Final = 2_000
WAIT_TIMEOUT_MS: Final = 10_000
CRASH_ANSWERS_MAX: Final = 12  # before a kill
CRASH_DELAY_S_MAX: Final = 0.002
SERVER_TIMEOUT_S: Final = 20.0
REPLICAS_TIMEOUT_S: Final = 30.0

# callers that wait for each response (`chat`, `peers`)
CALLER_PROCESSES_MAX: Final = 64
WORKLOAD_S_MAX: Final = 600
START_NOTICE_NS: Final = 5_000_000  # between the announcement of a start and the start
OPEN_LOOP_REQUESTS_MAX: Final = 16_384  # in flight; later ones wait, and that counts as their latency
PEER_POLL_S: Final = 0.25  # while a peer's servers start
