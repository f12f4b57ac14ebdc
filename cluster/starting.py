"""The steps of a start that are the same on Ray (``on_ray.startup``) and in one process (``in_process``).

Both write the same files, so either can open what the other has written. They differ in where the stores go, and in the
`Deployment` that creates the actors.
"""

import time
from collections.abc import Callable

from trilogue.actors.config import NOBODY, Credentials
from trilogue.cluster import files
from trilogue.cluster.config.addresses import choose_ports
from trilogue.cluster.config.settings import Settings, redis_credentials
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.running import outside_stores, setbacks
from trilogue.cluster.status_types import RegisterStatus, SupervisorStatus
from trilogue.cluster.terminal import Progress


def credentials_for(record: ClusterRecord) -> Credentials:
    return redis_credentials() if any(map(record.server_of, files.store_names(record))) else NOBODY


def record_start(settings: Settings, record: ClusterRecord, hosts: dict[str, str], host: str, first: int) -> ClusterRecord:
    """Write and return the record of a start with the stores on `hosts`, and ports from `first` on (`choose_ports`)."""
    before = record.places.ports if record.places is not None else {}
    record = setbacks.noting_copy(record, settings.data).started_at(files.Places(hosts, before))
    record = record._replace(places=files.Places(hosts, choose_ports(files.actor_names(record), host, first, before)))
    files.write_record(settings.data, record)
    setbacks.witness(settings.data)
    outside_stores.note_home(record, settings.data)
    return record


def wait_for_partitions(
    read_status: Callable[[], SupervisorStatus | None],
    deadline: float,
    look_s: float,
    is_hopeless: Callable[[RegisterStatus], bool],
    progress: Progress = lambda _: None,
) -> tuple[str, RegisterStatus | None]:
    """Wait until every partition accepts messages. Return "" or why one does not, and the register if it `is_hopeless`."""
    waiting = {"0": "the Supervisor does not respond; see the logs"}
    while True:
        if (status := read_status()) is not None:
            partitions = status["partitions"]
            waiting = {str(number): str(one["state"]) for number, one in partitions.items() if one["state"] != "open"}
            progress(f"{len(partitions) - len(waiting)} of {len(partitions)} partitions are open")
        if not waiting:
            return "", None
        lost = status["register"] if status and status["register"]["lost"] and is_hopeless(status["register"]) else None
        if lost or time.monotonic() > deadline:
            number, state = next(iter(waiting.items()))
            return f"partition {number} does not open: {state}", lost
        time.sleep(look_s)
