"""The system that is measured: one of the benchmark's own, or one that runs already.

1. A directory that a benchmark made is removed, also when that was killed: then by the next one. Nothing else is.
2. A system and its Ray have ended when the block is left.
3. Signals go only to processes of the Ray that was started for the system.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from trilogue.actors.journal.media.redis_place import parse_place
from trilogue.actors.locks import filesystem_of, lock_directory
from trilogue.actors.platforms import check_platform
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, LaunchError, TrilogueError, Unavailable
from trilogue.bench import limits
from trilogue.bench.load import Target
from trilogue.bench.report import Progress
from trilogue.client.discovery import RAY_NAMESPACE
from trilogue.client.paths import whole_path
from trilogue.cluster.asking import Known, locate
from trilogue.cluster.commands.status import gather, healthy
from trilogue.cluster.files import data_home, data_run_file, read_record, read_run_file, store_name, store_names
from trilogue.cluster.ray_head import (
    OBJECT_STORE_BYTES,
    ensure_ray_token,
    environment_of,
    head_environment,
    members,
    short_temp_dir,
)
from trilogue.cluster.settings import redis_credentials
from trilogue.cluster.starting import clean
from trilogue.cluster.terminal import run

Status = Mapping[str, Any]
MEMORY_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
LOOPBACK: Final = ("127.", "localhost", "[::1]")
ROLES: Final = ("session", "store")
SCRATCH_MARK: Final = "made-by-trilogue-bench"  # a file in each directory that may be removed


@dataclass(frozen=True, slots=True)
class Where:
    """The system at `address`, or a fresh one with its files under `data`. `stores` are those of its copies that are on
    Redis.
    """

    address: str | None = None
    data: Path | None = None
    partitions: int = 1
    nodes: int = 1
    stores: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class System:
    """A running system. `scratch` is on its stores' file system, as far as that is known; `status` asks it how it is now.

    `prefix` begins the names of its sessions: empty in a fresh system, where sessions, and with them their partitions, follow
    from the seed; one that others use too gets sessions that nobody else has.
    """

    target: Target
    partitions: int
    nodes: int
    scratch: Path
    status: Callable[[], Status]
    prefix: str = ""
    on_redis: tuple[str, ...] = ()  # the stores that are there, and must be among a partition's

    def check_members(self) -> None:
        """Raise `Unavailable` if a store on Redis is no member any more: then something else was measured."""
        for partition in self.status()["partitions"] if self.on_redis else ():
            if gone := set(self.on_redis) - set(partition["stores"]):
                names = ", ".join(sorted(gone))
                raise Unavailable(f"{names} was replaced by a spare store meanwhile: it was not what was measured")


def is_here(actor: Mapping[str, Any]) -> bool:
    """Whether the actor's process runs on this machine, as far as can be told."""
    pid, address = actor.get("pid"), str(actor.get("address", ""))
    return isinstance(pid, int) and address.startswith(LOOPBACK) and psutil.pid_exists(pid)


def pids_by_role(status: Status) -> dict[str, list[int]]:
    """The processes of SessionActors and stores that run on this machine."""
    actors = status["actors"].values()
    return {role: [one["pid"] for one in actors if one.get("role") == role and is_here(one)] for role in ROLES}


@contextlib.contextmanager
def running_system(where: Where, progress: Progress) -> Iterator[System]:
    """The system to measure. It has ended, with its files gone, when the block is left, unless it ran before."""
    with scratch_directory(where) as directory:
        if where.address is not None:
            yield _found(where.address, directory)
            return
        from trilogue.cluster import launch

        progress.phase("starting the system")
        data = directory / "data"
        urls = _store_urls(where.stores, data)
        with (
            contextlib.redirect_stdout(io.StringIO()),  # Ray talks there of each worker that starts or dies, at length
            _removed_from_redis(where.stores, data),
            launch(partitions=where.partitions, copies=limits.COPIES, stores=urls, data=data) as cluster,
        ):
            status = cluster.status()
            yield System(
                target=Target(cluster.address, cluster.token, limits.COPIES, pids_by_role(status)),
                partitions=where.partitions,
                nodes=where.nodes,
                scratch=directory,
                status=cluster.status,
                on_redis=tuple(one["name"] for one in status["stores"] if one["url"]),
            )
            progress.phase("ending the system")


def _store_urls(on_redis: Sequence[str], data: Path) -> list[str] | None:
    """Three copies, as many of them in files as are not on Redis, and a spare store in files."""
    if not on_redis:
        return None
    urls = [*[""] * (limits.COPIES - len(on_redis)), *on_redis, ""]
    return [url or f"file://{data / store_name(number)}" for number, url in enumerate(urls, 1)]


@contextlib.contextmanager
def _removed_from_redis(stores: Sequence[str], data: Path) -> Iterator[None]:
    """Whatever the system of `data` has put on these servers is gone when the block is left."""
    try:
        yield
    finally:
        record = read_record(data) if stores else None
        if record is not None:
            from trilogue.actors.journal.media.redis import remove_store

            for name in store_names(record):
                if url := record.server_of(name):
                    remove_store(parse_place(url), redis_credentials(), record.cluster, name)


def _found(address: str, scratch: Path) -> System:
    """The system at `address`, as a client finds it. Raises `Unavailable` or `NotAuthorized`."""
    known = locate(address, None)
    status = run(gather(known))
    copies = min(partition["copies"] for partition in status["partitions"])
    pids = pids_by_role(status)
    for role, expected in (("session", len(status["partitions"])), ("store", copies)):
        if len(pids[role]) < expected:
            pids[role] = []  # a part of a role's processor time would flatter the whole
    return System(
        target=Target(address, known.token, copies, pids, known.tls),
        partitions=len(status["partitions"]),
        nodes=len({store["address"].rpartition(":")[0] for store in status["stores"]}),
        scratch=scratch,
        status=lambda: run(gather(known)),
        prefix=f"bench-{secrets.token_hex(4)}/",
    )


# ------------------------------------------------------------------ directories


@contextlib.contextmanager
def scratch_directory(where: Where) -> Iterator[Path]:
    """A new directory on a disk, under `where.data` or beside the default data directory; it is removed afterwards.

    Raises `DirectoryUnusable` when it cannot be made there, or in memory, where fdatasync means nothing.
    """
    check_platform()
    base = whole_path(where.data) if where.data is not None else data_home()
    made = [path for path in (base, *base.parents) if not path.exists()]
    directory = base / f"bench-{secrets.token_hex(4)}"
    try:
        directory.mkdir(parents=True, mode=0o700)
    except OSError as error:
        raise DirectoryUnusable(f"{directory} cannot be made: {error.strerror}; give --data another directory") from None
    lock = lock_directory(directory)
    try:
        (directory / SCRATCH_MARK).touch()
        if (kind := filesystem_of(directory)) in MEMORY_FILE_SYSTEMS:
            raise DirectoryUnusable(f"{base} is on {kind}, where fdatasync means nothing: give --data a directory on a disk")
        _remove_remains(base)
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        lock.release()
        for path in made:
            with contextlib.suppress(OSError):
                path.rmdir()


def _remove_remains(base: Path) -> None:
    """Remove the directories of benchmarks that were killed, and what is left of their systems. A living one's is locked."""
    for directory in base.glob("bench-*"):
        if not (directory / SCRATCH_MARK).exists():
            continue  # it is being made, or is somebody else's
        try:
            lock = lock_directory(directory)
        except (DirectoryInUse, OSError):
            continue
        with contextlib.suppress(TrilogueError):
            if (known := read_run_file(data_run_file(directory / "data"))) is not None:
                clean(known)
        shutil.rmtree(directory, ignore_errors=True)
        lock.release()


# ------------------------------------------------------------------ several nodes


@contextlib.contextmanager
def ray_nodes(where: Where, progress: Progress) -> Iterator[None]:
    """The simulated nodes that the systems inside the block share, if there is to be more than one.

    They are started once: within one process Ray keeps the first cluster's token, and no second one can be joined.
    """
    if where.nodes == 1:
        yield
        return
    with scratch_directory(where) as directory:
        progress.phase(f"starting {where.nodes} Ray nodes")
        with simulated_nodes(where.nodes, directory):
            yield


@contextlib.contextmanager
def simulated_nodes(count: int, directory: Path) -> Iterator[None]:
    """Connect this process to a Ray of `count` nodes on this machine, which ends with the block. Raises `LaunchError`.

    Its ports are open to this machine only, and want a token.
    """
    temp_dir = short_temp_dir()
    environment = head_environment(ensure_ray_token(directory))
    # Ray notes the newest cluster's address under RAY_TMPDIR, where `address="auto"` of other programs would find it.
    (temp_dir / "ray").mkdir()
    environment["RAY_TMPDIR"] = str(temp_dir)
    with contextlib.ExitStack() as ends:
        ends.callback(shutil.rmtree, temp_dir, ignore_errors=True)
        ends.enter_context(environment_of(environment))
        import ray
        from ray.cluster_utils import Cluster

        if ray.is_initialized():
            raise LaunchError("this process is connected to a Ray already: a simulated cluster needs one that is not")
        nodes = Cluster()
        ends.callback(nodes.shutdown)
        try:
            for _ in range(count):
                nodes.add_node(
                    wait=True, node_ip_address="127.0.0.1", num_cpus=1, object_store_memory=OBJECT_STORE_BYTES,
                    include_dashboard=False, include_log_monitor=False, temp_dir=str(temp_dir),
                )  # fmt: skip
            ray.init(address=nodes.address, namespace=RAY_NAMESPACE, log_to_driver=False, logging_level=logging.ERROR)
        except Exception as error:
            raise LaunchError(f"{count} Ray nodes did not start: {' '.join(str(error).split())[:300]}") from None
        ends.callback(ray.shutdown)
        yield


# ------------------------------------------------------------------ a system that outlives the commands that start it


class Standing:
    """The system that `trilogue up` starts in a directory, up or down: it can be killed as a power cut would kill it."""

    def __init__(self, directory: Path, partitions: int) -> None:
        self._directory, self._data, self._partitions = directory, directory / "data", partitions
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("TRILOGUE_", "RAY_"))}
        self._environment = kept | {"XDG_STATE_HOME": str(directory / "state"), "XDG_DATA_HOME": str(directory / "share")}

    def begin(self) -> subprocess.Popen[str]:
        """`trilogue up`, begun and not waited for: give it to `up` after that."""
        return self._trilogue("up", "--partitions", str(self._partitions), "--copies", str(limits.COPIES))

    def up(self, beginning: subprocess.Popen[str] | None = None) -> System:
        """The system, with every actor there. Raises `Unavailable` when it cannot be started."""
        _until_done("up", beginning or self.begin())
        deadline = time.monotonic() + limits.WHOLE_TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                status = self._status()
                if healthy(dict(status)):
                    known = self._known()
                    target = Target(known.addresses[0], known.token, limits.COPIES, pids_by_role(status))
                    return System(target, self._partitions, 1, self._directory, self._status)
            time.sleep(limits.POLL_S)
        raise Unavailable(f"the system in {self._data} did not become whole within {limits.WHOLE_TIMEOUT_S:.0f} s")

    def kill(self) -> None:
        """`kill -9` of all actors, the raylet, the GCS and the rest of that Ray, at once."""
        known = read_run_file(data_run_file(self._data))
        deadline = time.monotonic() + limits.DIE_TIMEOUT_S
        while known is not None and (found := members(known.ray)) and time.monotonic() < deadline:
            for process in found:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(found, 1.0)

    def down(self) -> None:
        """End it, if it is there."""
        if self._data.exists():
            with contextlib.suppress(Unavailable):
                _until_done("down", self._trilogue("down"))
            self.kill()

    def _trilogue(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "trilogue.cluster", *arguments, "--data", str(self._data)],
            env=self._environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip

    def _known(self) -> Known:
        return locate(None, self._data)

    def _status(self) -> Status:
        return run(gather(self._known()))


@contextlib.contextmanager
def standing_system(where: Where, progress: Progress) -> Iterator[Standing]:
    """A system of its own, not started yet."""
    with scratch_directory(where) as directory:
        system = Standing(directory, where.partitions)
        try:
            yield system
        finally:
            progress.phase("ending the system")
            system.down()


def _until_done(command: str, process: subprocess.Popen[str]) -> None:
    try:
        said, _ = process.communicate(timeout=limits.UP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise Unavailable(f"`trilogue {command}` did not end within {limits.UP_TIMEOUT_S:.0f} s") from None
    if process.returncode != 0:
        raise Unavailable(f"`trilogue {command}` failed: {said.strip()}")
