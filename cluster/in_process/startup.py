"""Starts and stops a system in this process. Its files are the same as on Ray, so either can open what the other wrote."""

import contextlib
import os
import time
from concurrent.futures import CancelledError
from dataclasses import replace
from pathlib import Path
from typing import Final

from trilogue.actors.config import NOBODY
from trilogue.actors.protocol.errors import InvalidSettings, LaunchError, SettingsDiffer
from trilogue.client.connection.discovery import run_file
from trilogue.cluster import files
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.config.ports import choose_ports, listening, outward_address
from trilogue.cluster.config.settings import ANY_HOST, LOOPBACK, Settings, open_data, redis_credentials
from trilogue.cluster.files import SUPERVISOR, Desired, Places, RayRun, RunFile, store_names
from trilogue.cluster.in_process.actor_thread import ActorThread
from trilogue.cluster.in_process.deployment import ThreadDeployment, hosts_of
from trilogue.cluster.in_process.logs import embedded_logs
from trilogue.cluster.machines import stores_in
from trilogue.cluster.restoring.first_start import copy_restored_store, remove_restored_store
from trilogue.cluster.running.outside_stores import check_new_servers, note_home
from trilogue.cluster.running.setbacks import noting_copy, witness
from trilogue.cluster.status_types import SupervisorStatus

LOOK_S: Final = 0.005
ONLY_FOR_RAY: Final = ("on", "cpus", "memory")


def sized_for_process(settings: Settings) -> Settings:
    """For new data, return the settings with the smallest system as their default. Raises `InvalidSettings`, or
    `SettingsDiffer` if the data's stores are on other machines."""
    if given := [name for name in ONLY_FOR_RAY if getattr(settings, name) is not None]:
        raise InvalidSettings(f"{given[0]}= applies to Ray, which in_process=True does not use: leave one of them out")
    record = files.read_record(settings.data)
    if record is None:
        if settings.copies is None and settings.stores is None:
            settings = replace(settings, copies=1, stores=1)
        return replace(settings, partitions=settings.partitions or 1, spare_sessions=settings.spare_sessions or 0)
    hosts = set(record.places.hosts.values() if record.places is not None else ())  # A backup has no places.
    here = stores_in({name: own_directory(record, name, settings.data) for name in store_names(record)}, record.cluster)
    if len(hosts) > 1 or not (here or hosts <= {*LOOPBACK}):
        raise SettingsDiffer(f"the stores of {settings.data} are on {', '.join(sorted(hosts))}: start that system on Ray")
    return settings


def start(settings: Settings, program: RayRun, timeout_s: float, stack: contextlib.ExitStack) -> tuple[Desired, RunFile]:
    """Start the actors, and wait until all partitions are open. Closing `stack` stops them, also if this function fails.

    `program` identifies this process. Raises a store's `DataError`, or `LaunchError` after `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    desired = _desired(settings)
    record, data = desired.record, Path(desired.data)
    known = RunFile(record.cluster, desired.data, str(data / "token"), "launch", program, str(data / "logs"), tls=record.tls)
    stack.enter_context(embedded_logs(desired.data, record.label))
    stack.callback(files.remove_run_files, known)
    deployment = ThreadDeployment(desired)
    stack.callback(deployment.close)
    threads: dict[str, ActorThread] = {}
    # Each kind of actor starts once those that it needs are ready, so that none has to wait for a retry.
    for names in (store_names(record), files.session_names(record), (SUPERVISOR,)):
        threads |= {name: thread for name in names if (thread := deployment.create(name)) is not None}
        actors = {name: _address_of(thread, deadline) for name, thread in threads.items()}
    known = replace(known, actors=actors, processes=dict.fromkeys(actors, os.getpid()))
    known.write(files.data_run_file(data))
    _wait_for_partitions(threads[SUPERVISOR], deadline)
    return desired, known


def _desired(settings: Settings) -> Desired:
    record, token = open_data(settings, 1)
    host, first = listening(settings.listen, 1)
    credentials = redis_credentials() if any(map(record.server_of, store_names(record))) else NOBODY
    check_new_servers(record, settings.data)
    if is_from_backup := record.is_from_backup:
        copy_restored_store(str(settings.data), record, credentials, settings.allow_tmpfs)
    before = record.places.ports if record.places is not None else {}
    record = noting_copy(record, settings.data).started_at(Places(hosts_of(record), before))
    record = record._replace(places=Places(hosts_of(record), choose_ports(files.actor_names(record), host, first, before)))
    files.write_record(settings.data, record)
    witness(settings.data)
    note_home(record, settings.data)
    if is_from_backup:
        remove_restored_store(str(settings.data), record)
    run_files = tuple(str(path) for path in (files.data_run_file(settings.data), run_file()) if path is not None)
    host = outward_address() if host in ANY_HOST else host
    return Desired(record, str(settings.data), token, host, run_files, "launch", settings.allow_tmpfs, credentials)


def _address_of(thread: ActorThread, deadline: float) -> str:
    try:
        return thread.address.result(max(0.0, deadline - time.monotonic()))
    except TimeoutError:
        raise LaunchError(f"not started in time: {thread.name}; give it more time with timeout_s") from None
    except CancelledError:
        raise LaunchError(f"{thread.name} has exited while it was starting: {thread.exit_reason}") from None


def _wait_for_partitions(supervisor: ActorThread, deadline: float) -> None:
    while True:
        status: SupervisorStatus = supervisor.submit(supervisor.actor.status()).result()
        waiting = {number: one["state"] for number, one in status["partitions"].items() if one["state"] != "open"}
        if not waiting:
            return
        if time.monotonic() > deadline or status["register"]["lost"]:
            number, state = next(iter(waiting.items()))
            advice = (
                "; stores have lost their data, and `trilogue up` says how to continue" if status["register"]["lost"] else ""
            )
            raise LaunchError(f"partition {number} does not open: {state}{advice}")
        time.sleep(LOOK_S)
