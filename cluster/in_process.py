"""A system in this process, for `launch(in_process=True)` and `trilogue dev`.

Each actor runs in a thread that stands in for its process, and `ThreadDeployment` does what Ray does elsewhere: it creates,
restarts and locates them. If an actor must exit, all its connections are dropped before any other callback runs, so it sends
nothing more. Its files are closed and its directory is unlocked before its successor starts. The actors' events go to the event
log, and stay out of the program's own logging.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, Protocol
from weakref import WeakSet

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import DataError, InvalidSettings, LaunchError, SettingsDiffer, Unavailable
from trilogue.actors.runtime import private_files, process
from trilogue.actors.runtime.event_log import Event, EventLog
from trilogue.actors.runtime.loop_thread import LoopThread, run_inline
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store.actor import StoreActor
from trilogue.client.connection.discovery import run_file
from trilogue.cluster import files, restoring
from trilogue.cluster.config.addresses import choose_ports, listening, outward_address
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.config.settings import ANY_HOST, LOOPBACK, Settings, open_data
from trilogue.cluster.control.state import session_config, store_config
from trilogue.cluster.control.supervisor import Supervisor
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, Places, RayRun, RunFile, store_names
from trilogue.cluster.machines import System, keep, stores_in
from trilogue.cluster.running.outside_stores import check_new_servers
from trilogue.cluster.starting import credentials_for, record_start, wait_for_partitions

logger = logging.getLogger(__name__)


class Actor(Protocol):
    async def ready(self) -> str: ...


class _Loop(asyncio.SelectorEventLoop):
    """A loop that can drop all its sockets at once."""

    def __init__(self) -> None:
        super().__init__()
        self.is_cut_off = False
        self._connections: WeakSet[Connection] = WeakSet()
        self._servers: list[asyncio.Server] = []

    def cut_off(self) -> None:
        self.is_cut_off = True
        while self._servers:
            self._servers.pop().close()
        for connection in [*self._connections]:
            connection.abort()

    def _tracked(self, factory: Callable[[], Connection]) -> Callable[[], Connection]:
        def create() -> Connection:
            if self.is_cut_off:
                raise ConnectionAbortedError("this actor has exited")
            self._connections.add(connection := factory())
            return connection

        return create

    async def create_connection(self, protocol_factory: Any, *arguments: Any, **options: Any) -> Any:
        return await super().create_connection(self._tracked(protocol_factory), *arguments, **options)

    async def create_server(self, protocol_factory: Any, *arguments: Any, **options: Any) -> Any:
        self._servers.append(server := await super().create_server(self._tracked(protocol_factory), *arguments, **options))
        return server

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if threading.main_thread().is_alive():
            try:
                return super().run_in_executor(executor, func, *args)
            except RuntimeError as error:
                if self.is_cut_off or "shutdown" not in str(error):
                    raise
            if executor is not None:  # The main thread is just ending the pools. Their last jobs must not overlap this one.
                executor.shutdown()
        # Python ends all thread pools with the main thread, but other threads and exit handlers may still use the system.
        return run_inline(self, func, *args)


def has_exited() -> bool:
    """Return whether the caller runs in the thread of an actor that has exited."""
    with contextlib.suppress(RuntimeError):
        return isinstance(loop := asyncio.get_running_loop(), _Loop) and loop.is_cut_off
    return False


class ActorThread:
    """Runs the actor that `create` returns. If the actor exits on its own, `on_exit` is called from another thread.

    `address` resolves once the actor serves, or to the error that prevents it.
    """

    def __init__(self, name: str, create: Callable[[], Actor], on_exit: Callable[[ActorThread], object]) -> None:
        self.name = name
        self.actor: Any = None
        self.exit_reason = ""
        self._on_exit = on_exit
        self._loop = _Loop()
        self._closing = threading.Lock()
        self._thread = LoopThread(f"trilogue-{name}", self._loop, lambda: process.embed(self._exit))
        self.address: Future[str] = self._thread.submit(self._start(create))
        self.submit = self._thread.submit

    async def _start(self, create: Callable[[], Actor]) -> str:
        self.actor = actor = create()
        return await actor.ready()

    def _exit(self, reason: str) -> NoReturn:
        if not self._loop.is_cut_off:
            self.exit_reason = reason
            self._loop.cut_off()
            logger.error("%s exits: %s", self.name, reason)
            threading.Thread(target=self._on_exit, args=(self,), name="trilogue-restart", daemon=True).start()
        raise SystemExit(reason)

    def close(self) -> None:
        """End the actor, as if its process were killed. A second call does nothing."""
        with self._closing:
            if self._loop.is_closed():
                return
            self._loop.call_soon_threadsafe(self._loop.cut_off)
            self._thread.close(self._finish, timeout_s=None)

    async def _finish(self) -> None:
        await asyncio.sleep(0)  # Aborted transports close their sockets in the next iteration.
        with contextlib.suppress(RuntimeError):  # A store may still be opening its journal in the default executor.
            await self._loop.shutdown_default_executor()
        if isinstance(self.actor, StoreActor):
            self.actor.close()


NAME: Final = "in-process"
LOGGERS: Final = ("trilogue.actors", "trilogue.cluster.control", "trilogue.cluster.in_process")


class _QuietLog(EventLog):
    """Writes nothing to stderr, which belongs to the program."""

    def __init__(self, directory: Path, system: str) -> None:
        super().__init__(directory, NAME)
        self._system = system

    def _fields_of(self, record: logging.LogRecord) -> Event:
        """Name the actor by its thread. The process's common fields would mix up the partitions."""
        return {"system": self._system, "actor": (record.threadName or NAME).removeprefix("trilogue-")}

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR or not has_exited():  # A dead process would not report its lost connections.
            super().emit(record)

    def _copy_to_stderr(self, event: Event) -> None:
        pass


@contextlib.contextmanager
def embedded_logs(data: str, system: str) -> Iterator[None]:
    """Write the actors' events to DATA/logs during the block."""
    directory = Path(data, "logs")
    with contextlib.suppress(OSError):
        private_files.create_folder(directory, parents=False)
    log, loggers = _QuietLog(directory, system), [*map(logging.getLogger, LOGGERS)]
    for logger in loggers:
        logger.addHandler(log)
        logger.propagate = False
        logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeHandler(log)
            if not any(isinstance(other, EventLog) for other in logger.handlers):
                logger.propagate = True
                logger.setLevel(logging.NOTSET)
        log.close()


RESTART_S: Final = 0.5
"""The delay before a restart, so that an actor that keeps failing leaves the processor to the program."""


class ThreadDeployment:
    """Implements the Supervisor's `Deployment` and the actors' `AddressBook`. All methods are thread-safe."""

    def __init__(self, desired: Desired) -> None:
        self._desired = desired
        self._threads: dict[str, ActorThread] = {}
        self._lock = threading.RLock()
        self._is_closed = False

    def create(self, name: str, others: Sequence[str] = (), *, is_needed: bool = False) -> ActorThread | None:
        """Create the actor if it is missing, and return its thread. Return None after `close`."""
        with self._lock:
            if name not in self._threads and not self._is_closed:
                self._threads[name] = ActorThread(name, partial(self._actor, name), self._restart)
            return self._threads.get(name)

    def _actor(self, name: str) -> Actor:
        desired = self._desired
        if name == SUPERVISOR:
            return Supervisor(desired, self, self, is_on_ray=False)
        if name in store_names(desired.record):
            return StoreActor(store_config(desired, name))
        return SessionActor(session_config(desired, name), self)

    def _restart(self, thread: ActorThread) -> None:
        thread.close()
        time.sleep(RESTART_S)
        with self._lock:
            if self._threads.get(thread.name) is thread:
                del self._threads[thread.name]
                self.create(thread.name)

    def end(self, name: str) -> None:
        with self._lock:
            thread = self._threads.pop(name, None)
        if thread is not None:
            thread.close()

    def close(self) -> None:
        """End all actors: first the Supervisor, and last the stores."""
        with self._lock:
            self._is_closed = True
            names = sorted(self._threads, key=lambda name: (name != SUPERVISOR, name))
        for name in names:
            self.end(name)

    async def address_of(self, name: str) -> str:
        if (thread := self._threads.get(name)) is None:
            raise Unavailable(f"{name} does not exist yet")
        await asyncio.wait([address := asyncio.wrap_future(thread.address)])
        if address.cancelled():
            raise Unavailable(f"{name} is restarting")
        try:
            return address.result()
        except DataError as error:
            raise Unavailable(f"{name} cannot serve: {error}") from None

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Give new actors their ports, then write the record and `token`, and adopt them."""
        desired = self._desired
        ports = desired.places.ports
        new = [name for name in files.actor_names(record) if name not in ports]
        places = Places(hosts_of(record), ports | choose_ports(new, desired.host, 0, {}))
        record = record._replace(places=places, changes=record.changes + 1)
        keep(desired.data, System(record, token or desired.token))
        self._desired = replace(desired, record=record, token=token or desired.token)
        return self._desired

    def newest(self) -> Desired:
        return self._desired

    def adopt(self, record: ClusterRecord) -> Desired:
        return self._desired  # Only a second Supervisor sends records.

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        return record

    def machines(self) -> dict[str, bool]:
        return dict.fromkeys(self._desired.places.hosts.values(), False)

    def zones(self) -> dict[str, str]:
        return {}

    def releasable(self) -> dict[str, str] | None:
        return None


def hosts_of(record: ClusterRecord) -> dict[str, str]:
    return dict.fromkeys(store_names(record), LOOPBACK[0])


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
    supervisor = threads[SUPERVISOR]
    problem, lost = wait_for_partitions(lambda: supervisor.submit(supervisor.actor.status()).result(), deadline, LOOK_S, bool)
    if problem:
        raise LaunchError(problem + ("; stores have lost their data, and `trilogue up` says how to continue" if lost else ""))
    return desired, known


def _desired(settings: Settings) -> Desired:
    record, token = open_data(settings, 1)
    host, first = listening(settings.listen, 1)
    credentials = credentials_for(record)
    check_new_servers(record, settings.data)
    if is_from_backup := record.is_from_backup:
        restoring.copy_restored_store(str(settings.data), record, credentials, settings.allow_tmpfs)
    record = record_start(settings, record, hosts_of(record), host, first)
    if is_from_backup:
        restoring.remove_restored_store(str(settings.data), record)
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
