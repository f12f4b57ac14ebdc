"""The bounds and timeouts of the benchmarks, with units in their names. Option defaults are in ``cli``."""

from typing import Final

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, STORES_MAX

# bounds of command-line options
MESSAGES_MAX: Final = 20_000_000
SESSIONS_MAX: Final = 1_000_000
IDLE_SESSIONS_MIN: Final = 100
BODY_BYTES_MIN: Final = 8  # a body starts with its message number
BODY_BYTES_MAX: Final = DEFAULT_LIMITS.body_bytes_max
RATE_PER_S_MAX: Final = 1_000_000
KILLS_MAX: Final = 500
MACHINES_MAX: Final = STORES_MAX
MACHINE_CORES_MIN: Final = 0.05  # the kernel's smallest quota is 1 ms per period
ROUNDS_MAX: Final = 100
SKEW_MAX: Final = 5.0  # the first session then gets 96 % of the messages
START_TIMEOUT_S_MAX: Final = 86_400

# the system
COPIES: Final = 3
START_TIMEOUT_S: Final = 180.0  # the default of --timeout
KILL_TIMEOUT_S: Final = 30.0
HEALTHY_TIMEOUT_S: Final = 60.0  # for all actors and copies to be back after a fault
POLL_S: Final = 0.05

# disk space and cleanup
STORED_MESSAGE_BYTES: Final = 100  # what a copy of a message takes beside its body, in the journal and the index
STORED_SESSION_BYTES: Final = 1_000
UNLIMITED_STORE_BYTES_MAX: Final = 2048 * MIB  # the budget on a Redis server without `maxmemory`
DELETE_AT_ONCE_SESSIONS: Final = 256
LATE_MESSAGES_S: Final = 0.5  # for the system to store what a killed client has sent

# benchmark subprocesses
PROGRESS_INTERVAL_S: Final = 0.25
STUCK_S: Final = 60.0  # a benchmark fails after this long without progress
EXIT_TIMEOUT_S: Final = 20.0

# an existing Ray cluster
AGENT_TIMEOUT_S: Final = 120.0  # for a machine to respond
AGENT_POLL_S: Final = 1.0  # the longest time that an agent waits for a client's report, during which it cannot clean up
CLOCK_PROBES: Final = 5  # round trips to compare a machine's clock with this one's; the quickest counts
CLUSTER_START_NOTICE_NS: Final = 100_000_000  # `START_NOTICE_NS` for clients on other machines

# submitting messages
BODY_BYTES: Final = 256  # the default size of a message body
WARM_UP_MESSAGES: Final = 20_000
BURST_MESSAGES: Final = 256  # messages submitted per event loop iteration
BURST_BYTES_MAX: Final = 8 * MIB  # large messages are submitted and read back in smaller numbers
FUTURES_MAX: Final = 600_000  # a load pauses to collect its acks once it holds this many futures
TICK_S: Final = 0.001
TIMED_MESSAGES: Final = 20_000  # approximate number of latency samples, whatever the size of the load
NOISE_BYTES_MAX: Final = 32 * MIB

# `bench throughput`
TIMED_EVERY_MAX: Final = 25  # at the maximum rate, at least one message in this many is timed
TIMED_MESSAGES_MAX: Final = 1_000_000  # at a given rate, every message is timed up to this number
ORDER_MESSAGES: Final = 1_000_000  # the random order of sessions repeats after this many messages, or four for each session
OVERTIME_S: Final = 10.0  # a sender that is behind its schedule stops this long after the schedule's end
BEHIND_S_MAX: Final = 1.0  # if the last ack comes later than this after that end, the system has not kept up
PARTS: Final = 5  # the rates of this many parts of a run are compared, if each lasts a second

# reading
PAGE_MESSAGES: Final = 2_000
HEADS_SESSIONS: Final = DEFAULT_LIMITS.heads_sessions_max
READ_AT_ONCE_SESSIONS: Final = 16
ROWS_READY_MAX: Final = 50_000  # the most rows that the checker collects before it checks them
READERS_STALL_TIMEOUT_S: Final = 20.0

# failover
PAUSE_S: Final = 3.0
# The bounds of the wait between a recovery and the next fault. The wait is random, so that faults do not line up with the
# system's timers.
STEADY_S: Final = (0.5, 1.0)
OFFERED_PER_S: Final = 4_000
# The limit on unacked messages: four seconds of load, so that sending continues during a stall. They fill 1/4 of the outbox.
IN_FLIGHT_MAX: Final = 16_384

# idle sessions
ROUND_SESSIONS: Final = 10_000  # sessions are filled in groups of this size, round-robin within a group
COLD_SESSIONS: Final = 1_000
READ_BACK_SESSIONS: Final = 20_000
QUIET_S: Final = 3.0
QUIET_CORES: Final = 0.05  # an actor below this CPU use is idle
IDLE_TIMEOUT_S: Final = 600.0

# handlers
PROBES_PER_ROUND: Final = 50
PROBES_BEFORE_A_KILL: Final = 200
ALONE_SHARE: Final = 0.25  # the idle-system latency test sends this fraction of the back-to-back test's messages
ALONE_GAP_S: Final = 0.01  # pause before each message that is timed on an idle system

# the floor
FLOOR_PART_S: Final = 0.5
FLOOR_FILE_BYTES: Final = 16 * MIB

# the Redis recipe
CONNECTIONS: Final = 4
CRASH_RESPONSES_MAX: Final = 12  # in the crash test, the sender is killed after at most this many responses from Redis
CRASH_DELAY_S_MAX: Final = 0.002

# callers that wait for each response (`chat`, `peers`)
CALLER_PROCESSES_MAX: Final = 64
WORKLOAD_S_MAX: Final = 600
START_NOTICE_NS: Final = 5_000_000  # client processes are told their common start time this long in advance
PEER_POLL_S: Final = 0.25  # interval between readiness checks while a compared system is starting

# comparisons in rounds (`peers`, `calls`, `scale`)
TURN_S_MIN: Final = 0.5
SETTLING_S_MAX: Final = 5.0  # the longest wait for a system's background work after its turn
OWN_DEFERRAL_S: Final = 1.2  # after a burst of writes, our stores rest for up to a second before they index it
THAWING_S: Final = 0.5  # for the timers that became due while a system was frozen
SETTLING_WINDOW_S: Final = 0.25
SETTLED_CORES: Final = 0.2  # a system below this CPU use has finished that work
SETTLED_CORES_PER_MACHINE: Final = 0.03  # what an idle machine of `scale` adds to that

# the neighbours (`chat`)
HEAVY_BYTES_MAX: Final = 4096 * MIB  # a heavy user stops once it has sent this much, which takes three times the disk space
HEAVY_END_TIMEOUT_S: Final = 300.0  # for the acks of what a heavy user has in flight when it stops
