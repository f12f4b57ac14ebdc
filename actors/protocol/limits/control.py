"""Limits on the metadata quorum, the Supervisor and failure detection."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _ControlLimits:
    __slots__ = ()

    # The metadata quorum (the register)
    register_round_ms: int = 1_000  # Timeout for one request to a voter.
    register_wait_ms: int = 10_000  # Timeout for a whole operation, including its retries.
    register_data_bytes_max: int = 64 * KIB  # Maximum size of one value.

    # The Supervisor
    supervisor_ping_ms: int = 300  # Interval at which a Supervisor pings each actor.
    supervisor_silent_ms: int = 700  # Heartbeat timeout after which a Supervisor considers an actor dead.
    supervisor_grace_ms: int = 1_000  # Time a newly started Supervisor waits for actors that have not responded yet.
    supervisor_take_ms: int = 5_000  # Timeout for a spare to take over a partition.
    supervisor_again_ms: int = 200  # Delay before a spare is ordered to retry a failed takeover.
    supervisor_find_ms: int = 50  # Interval at which a Supervisor tries to reconnect to a lost actor's last address.
    supervisor_ask_ray_ms: int = 3_200  # Interval at which a Supervisor queries Ray for a lost actor's new address.
    supervisor_look_ms: int = 300  # Delay before a Supervisor queries Ray again for an actor that Ray did not know.
    supervisor_create_ms: int = 2_000  # Interval at which a Supervisor tries to create an actor that it cannot find.
    register_look_ms: int = 2_500  # Interval at which the voters of the metadata quorum are checked.
    register_gone_ms: int = 10_000  # Time without a response before a voter is replaced.
    register_move_ms: int = 3_000  # Time budget per check for moving the metadata quorum to other stores.

    # Failure detection: a peer that was recently late gets a longer heartbeat timeout
    silence_remembered_ms: int = 10_000  # Time for which a late heartbeat lengthens the peer's timeout.
    silence_longest_ms: int = 5_000  # Upper bound on a lengthened heartbeat timeout.

    # Work per event loop iteration, during which heartbeats and all other connections wait
    turn_frames_max: int = 128  # Maximum frames handled from one connection per loop iteration.
    turn_bytes: int = 256 * KIB  # Bytes handled from one connection per loop iteration. The last frame may exceed it.
    turn_runs_max: int = 4_096  # Maximum number of runs in one submission.
    turn_states_max: int = 512  # Maximum number of looked-up sessions processed per loop iteration.
