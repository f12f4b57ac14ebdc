"""Limits on the metadata quorum, the Supervisor and failure detection."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _ControlLimits:
    __slots__ = ()

    # The metadata quorum (the register)
    register_round_ms: int = 1_000  # Timeout for one request to a voter.
    register_wait_ms: int = 10_000  # Timeout for a read or write of the metadata quorum, including its retries.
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

    # Limits on the work in one event loop iteration. Heartbeats and all other connections wait for that work.
    turn_frames_max: int = 128  # Maximum number of wire frames handled from one connection per loop iteration.
    # Limit on the bytes handled per connection and loop iteration. The last wire frame may exceed the limit.
    turn_bytes: int = 256 * KIB
    turn_runs_max: int = 4_096  # Maximum number of runs in one submission.
    turn_states_max: int = 512  # Maximum number of session lookup results that are processed per loop iteration.
