"""Migrates a data directory of an earlier release before its system starts: first all stores, then `cluster.json`.

Stores on a single machine are migrated in this process. Stores on several machines are migrated by one Ray task per machine,
after all machines have passed their checks. ``actors.migrations`` defines the formats.
"""

import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from trilogue.actors.config import NOBODY
from trilogue.actors.migrations.cluster_record import PLACES_FILE
from trilogue.actors.migrations.journal_copy import StoreLocation
from trilogue.actors.migrations.store import lock_out_old_release, migrate_stores
from trilogue.actors.protocol.errors import DirectoryInUse, LaunchError
from trilogue.actors.release import RELEASE
from trilogue.cluster.config import placement, settings
from trilogue.cluster.files import ClusterRecord, read_record, store_names, write_record
from trilogue.cluster.machines import living_nodes, on_each
from trilogue.cluster.terminal import shell_command_line, write_lines

PROGRESS_INTERVAL_S: Final = 2.0
MACHINE_TIMEOUT_MS: Final = 7 * 24 * 3600 * 1000
"""The timeout for migrating one machine. It is long enough for large stores. Ray reports a lost machine much sooner."""


def migrate_data(data: Path) -> bool:
    """Migrate the stopped system in `data` if an earlier release wrote it, and return whether a migration ran.

    The caller holds the start lock, and is connected to Ray if the stores are on several machines. Progress goes to standard
    error. Raises a `DataError` or `LaunchError`. An error or a crash loses no data, and the next call resumes.
    """
    record = read_record(data)
    if record is None or not record.unmigrated:
        return False
    started = time.monotonic()
    _report(f"{data} was written by an earlier release; migrating it to {RELEASE}")
    stores = _locations(record, data)
    if record.places is not None and record.places.machines > 1:
        _migrate_on_ray(stores, record.places.hosts)
    else:
        _migrate_here(stores, check_only=False)
    write_record(data, record._replace(unmigrated=(), changes=record.changes + 1))
    (data / PLACES_FILE).unlink(missing_ok=True)
    _report(f"migrated and verified in {time.monotonic() - started:.1f} s")
    return True


def check_stopped(record: ClusterRecord, data: Path) -> None:
    """Raise `DirectoryInUse` if an earlier release is running one of the stores on this machine."""
    for name, old_directory in zip(store_names(record), record.unmigrated, strict=False):
        try:
            with lock_out_old_release(Path(old_directory or placement.own_directory(record, name, data))):
                pass
        except DirectoryInUse as error:
            down = shell_command_line("down", "--data", data)
            raise DirectoryInUse(f"{error}: stop that system first, with `{down}` if `up` started it") from None


def _locations(record: ClusterRecord, data: Path) -> list[StoreLocation]:
    stores = []
    for name, old_directory in zip(store_names(record), record.unmigrated, strict=False):
        directory, url = Path(placement.own_directory(record, name, data)), record.server_of(name)
        system = record.cluster, record.log_id, record.partitions
        credentials = settings.redis_credentials() if url else NOBODY
        stores.append(StoreLocation(name, directory, Path(old_directory or directory), *system, url, credentials))
    return stores


def _migrate_on_ray(stores: Sequence[StoreLocation], hosts: dict[str, str]) -> None:
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        raise LaunchError("the stores are on several machines: start Ray on all of them, and pass --ray-address")
    nodes = {node.host: node for node in living_nodes()}
    by_host = {host: [store for store in stores if hosts.get(store.name) == host] for host in hosts.values()}
    for check_only in (True, False):
        for host, own in by_host.items():
            names = ", ".join(store.name for store in own)
            if not check_only:
                _report(f"migrating {names} on {host}")
            if host not in nodes or not on_each([nodes[host]], _migrate_here, own, check_only, timeout_ms=MACHINE_TIMEOUT_MS):
                raise LaunchError(
                    f"{names} cannot be migrated, because {host} is not in this Ray cluster: start Ray there first"
                )


def _migrate_here(stores: Sequence[StoreLocation], check_only: bool) -> None:
    migrate_stores(stores, _ProgressLines(), check_only=check_only)


class _ProgressLines:
    def __init__(self) -> None:
        self._store, self._due_s = "", 0.0

    def __call__(self, store: str, phase: str, fraction: float) -> None:
        if store != self._store or time.monotonic() >= self._due_s:
            self._store, self._due_s = store, time.monotonic() + PROGRESS_INTERVAL_S
            _report(f"{store}: {phase}, {fraction:.0%}")


def _report(line: str) -> None:
    write_lines(f"trilogue: {line}", stderr=True)
