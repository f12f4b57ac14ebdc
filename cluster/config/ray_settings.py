"""The environment variables that a Ray node needs to run a system well, and what the lack of each one costs."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

HEAD_WAIT: Final = "RAY_gcs_rpc_server_reconnect_timeout_s"
HEAD_WAIT_S: Final = 7 * 86_400
HEAD_WAIT_S_MIN: Final = 3_600
TABLES: Final = "RAY_gcs_storage"
TABLES_PATH: Final = "RAY_gcs_storage_path"
NODE_MARK: Final = "RAY_STARTED_BY_TRILOGUE"
PEERS_MIN: Final = 2
"""With only one other machine, a head cannot tell its own isolation from the loss of that machine."""
GUARD_REPORT_S: Final = 30
GUARD_REPORT_AGE_S_MAX: Final = 4 * GUARD_REPORT_S
CUT_COST: Final = "if the head's machine is cut off for a minute, Ray stops the other nodes when it returns"

ACTORS_ENVIRONMENT: Final = {
    # By default Ray runs its workers at niceness 15, so any busy program would starve the actors. One starved store is enough
    # to delay a message, because each message waits for three stores.
    "RAY_worker_niceness": "0",
    # When any program exhausts the machine's memory, Ray's memory monitor kills Ray's workers, however small. Ray also makes
    # them the OOM killer's first victims. With both of these disabled, the kernel kills the process that uses the most
    # memory.
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_worker_oom_score_adjustment": "0",
}
NODE_ENVIRONMENT: Final = {**ACTORS_ENVIRONMENT, HEAD_WAIT: str(HEAD_WAIT_S)}


class Lack(NamedTuple):
    """What a missing setting costs, and how to add it."""

    cost: str
    advice: str


def keeps_tables(variables: Mapping[str, str]) -> bool:
    return variables.get(TABLES) == "rocksdb" or "RAY_REDIS_ADDRESS" in variables


def lacks_without_head(variables: Mapping[str, str], *, is_head: bool) -> Iterator[Lack]:
    """Describe what keeps a system from surviving the loss of Ray's head, given the variables of one of its Ray nodes."""
    wait_s = variables.get(HEAD_WAIT, "60")
    if not wait_s.isdecimal() or int(wait_s) < HEAD_WAIT_S_MIN:
        cost = f"Ray stops all actors {wait_s} s after it has noticed the loss of its head"
        yield Lack(cost, f"start each node with `trilogue node`, or with {HEAD_WAIT}={HEAD_WAIT_S}")
    if is_head and not keeps_tables(variables):
        cost = "Ray's head keeps its tables in memory, so its restart stops all actors"
        yield Lack(cost, f"start it with `trilogue node`, or with {TABLES}=rocksdb and {TABLES_PATH}=DIR")
    if is_head and NODE_MARK not in variables:
        yield Lack(CUT_COST, "start each node with `trilogue node`")
