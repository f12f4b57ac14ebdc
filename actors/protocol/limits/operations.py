"""Limits on exports, and timeouts of commands and of Ray."""

from dataclasses import dataclass

from trilogue.actors.protocol.limits.units import KIB, MIB


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _OperationLimits:
    __slots__ = ()

    # Datasets and exports. A "part" is a block of a dataset, or a row group of a Parquet file.
    part_rows_max: int = 128 * KIB  # Maximum number of rows in a dataset block or Parquet row group.
    part_bytes: int = 16 * MIB  # Target size of the bodies in a block or row group. The last message may exceed it.
    export_file_rows_max: int = 2 * MIB  # An export starts a new file after this many rows.
    export_file_bytes: int = 256 * MIB  # Target size of the bodies in an export file.
    # Maximum number of seq ranges per export file. They are listed in its metadata, which Parquet readers limit to 100 MB.
    export_file_ranges_max: int = 128 * KIB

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
