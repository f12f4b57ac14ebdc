"""The metadata files that hold a system's configuration (`ClusterRecord`) and its current location (`RunFile`).

::

    DATA/cluster.json   the ClusterRecord: the system's settings and the locations of its stores
    DATA/run.json       the run file: where the system runs. It exists from the beginning of startup until shutdown
    DATA/token          the system's shared secret, readable only by its owner
    ~/.local/state/trilogue/run.json    the run file of this user's last `up`, used by commands without --data
    ~/.local/state/trilogue/projects/   the records of `trilogue dev`, which may take precedence (``connection.projects``)

Each file is replaced atomically, even across a crash. Only the token file holds a secret. A run file may be stale: verify its
contents before acting on them.
"""

import contextlib
import errno
import json
import operator
import os
import secrets
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from trilogue.actors.config import NOBODY, Credentials, by_name, made_of
from trilogue.actors.journal.media.redis_address import is_redis
from trilogue.actors.journal.media.reserve_file import NO_SPACE, make_room_in
from trilogue.actors.net.tokens import read_token
from trilogue.actors.protocol.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    InvalidSettings,
    NewerFormat,
    ProtocolError,
    TrilogueError,
    Unavailable,
    WrongCluster,
)
from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.actors.protocol.layout import Layouts
from trilogue.actors.protocol.limits import STORES_MAX
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule, rules_of
from trilogue.actors.release import RELEASE
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.locks import holder_of, lock_directory
from trilogue.actors.runtime.private_files import create_folder, private
from trilogue.actors.text_files import TextFileError, read_text
from trilogue.client.connection.discovery import SUPERVISORS, namespace_of
from trilogue.client.connection.projects import all_projects, default_run_file, enclosing
from trilogue.client.connection.projects import run_file as user_run_file
from trilogue.client.paths import absolute_data_path, users_directory
from trilogue.cluster.directory_owners import other_system_in
from trilogue.cluster.file_owners import hand_over, other_owner
from trilogue.cluster.status_types import RayStatus, RunFacts

GATEWAYS: Final = "gateway/"  # prefix of a gateway's actor name; its machine follows
RECORD, TOKEN, APPS = "cluster.json", "token", "apps.json"
WORKERS: Final = "worker/"  # prefix of a worker's actor name
SUPERVISOR, STANDBY = SUPERVISORS
RECORD_FORMAT: Final = 9
"""Every start writes the record, so a program that knows only lower formats refuses all data in the directory."""
BACKUP_FORMAT: Final = 10
"""The format that marks the record in a backup (``backups.manifest``). It has the same fields."""
RUN_FORMAT: Final = 1
NO_NAME: Final = "default"
PROGRAM: Final = "program"
LAUNCHER: Final = "launcher"
PRIVATE_FILES: Final = (
    "/token",
    "/ray_token",
    "/.token.*",
    "/run.json",
    "/cluster.json",
    "/apps.json",
    "/data-home.json",
    "/gateway-*.json",
    "/store-[0-9]*/",
    "/logs/",
)
"""What the data directory's ignore files list. They do not list everything, because the directory may be a project's own."""
MEMORY_DEFAULT: Final = 1 << 20
"""Bytes that Ray reserves per actor. Without a reservation, Ray's autoscaler considers the node idle and terminates it."""
_NO_LOCKS: Final = errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.EROFS

# ---------------------------------------------------------------------- cluster record
SETBACK_JITTER_US: Final = 100_000
_LEFT_OUT_IF_EMPTY: Final = (
    "divisions", "is_adding_copies", "backed_up_ms", "restore_id", "ray_moves", "drill_id", "encrypts", *Setbacks._fields
)  # fmt: skip


class Places(NamedTuple):
    """Where the actors last ran: `hosts` has each store's machine, and `ports` has each actor's port.

    A store runs wherever its directory is, so its entry is stale if the directory has been moved.
    """

    hosts: dict[str, str]
    ports: dict[str, int]

    @property
    def machines(self) -> int:
        return len(set(self.hosts.values()))


class ClusterRecord(NamedTuple):
    """A system's settings and the locations of its stores: DATA/cluster.json. Each machine with stores has a copy.

    The system's id is fixed when the data is created, and the numbers of partitions and stores only grow. Before the first
    start, `places` is None. `stores` and `first_stores` may still be 0 then, because their defaults depend on the number of Ray
    nodes.

    Attributes:
        first_stores: The number of stores at the first start. The partitions begin on those stores.
        keep_s, keep_bytes: The retention limits, or 0 to keep everything.
        keep_rules: The retention rules in force, which override those limits. See `fields_of` for their stored form.
        urls: The stores' URLs (``settings``), without passwords.
        changes: The record's version, raised by every change and start. If the machines' copies differ, the highest wins.
        drained: The machines on which no store or SessionActor may run.
        gone: The machines that other machines have replaced.
        stores_asked: Whether the operator has set the number of stores.
        name: Distinguishes systems on one Ray cluster.
        on: The labels (KEY=VALUE) and resources (NAME) that a node must have to be used.
        cpus, memory: What Ray reserves for each store and SessionActor; memory is in bytes.
        tls, mutual, encrypts, token_changes: The actors' `Trust` settings, and the number of changes to the token file.
        unmigrated: Each store's directory. It is set only until ``on_ray.migration`` has converted the stores.
        divisions: The numbers of the `layouts`, once a division has begun. They may lag behind those in the register.
        is_adding_copies: Set from the request to grow from one copy until all messages and the register have their copies.
        backed_up_ms: The Unix time of the state in the last complete backup, or 0 if there is none.
        restore_id: A random id for the last restore from a backup, by which clients notice it. Empty if there was none.
        ray_moves: How many moves to another Ray cluster have begun. An actor that was created with fewer must not start.
        drill_id: A random id that restored data gets if it starts without its token. It keeps the backups apart.
        restored_us, moved_us: The system's `setbacks`.
        later: Fields added by a later version, preserved for that version.
    """

    cluster: str
    log_id: int
    partitions: int
    copies: int
    stores: int
    created: str
    first_stores: int
    min_copies: int
    spare_sessions: int
    keep_s: int = 0
    keep_bytes: int = 0
    urls: tuple[str, ...] = ()
    places: Places | None = None
    changes: int = 0
    drained: tuple[str, ...] = ()
    stores_asked: bool = False
    name: str = ""
    on: tuple[str, ...] = ()
    cpus: float = 0
    memory: int = MEMORY_DEFAULT
    gone: tuple[str, ...] = ()
    tls: str = ""
    mutual: bool = False
    token_changes: int = 0
    unmigrated: tuple[str, ...] = ()
    keep_rules: tuple[RetentionRule, ...] = ()
    divisions: tuple[int, ...] = ()
    is_adding_copies: bool = False
    backed_up_ms: int = 0
    restore_id: str = ""
    ray_moves: int = 0
    drill_id: str = ""
    restored_us: int = 0
    moved_us: int = 0
    encrypts: bool = False
    later: Mapping[str, Any] = MappingProxyType({})

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the record by field name, including unknown fields that a later version added (`later`)."""
        return _record_of, (fields_of(self),)

    @property
    def namespace(self) -> str:
        return namespace_of(self.name)

    @property
    def label(self) -> str:
        """The system's name in logs and metrics."""
        return self.name or NO_NAME

    @property
    def layouts(self) -> Layouts:
        return Layouts.of(self.divisions, self.partitions)

    @property
    def is_from_backup(self) -> bool:
        """Whether this is a backup, or restored data that has not started yet. Only these have changes and no places."""
        return self.places is None and self.changes > 0

    def started_at(self, places: Places) -> ClusterRecord:
        record = self.set_back()._replace(restore_id=secrets.token_hex(8)) if self.is_from_backup else self
        return record._replace(places=places, changes=self.changes + 1)

    @property
    def setbacks(self) -> Setbacks:
        return Setbacks(self.restored_us, self.moved_us)

    def set_back(self, *, is_move: bool = False) -> ClusterRecord:
        """Return the record of a system that goes back in time now."""
        # A clock that is behind must neither precede the backup's calls, nor give two restores the same time.
        now_us = max(wall_us(), 1000 * (self.backed_up_ms + 1) + secrets.randbelow(SETBACK_JITTER_US))
        setbacks = self.setbacks.including(Setbacks(moved_us=now_us) if is_move else Setbacks(restored_us=now_us))
        return self._replace(restored_us=setbacks.restored_us, moved_us=setbacks.moved_us)

    def with_layouts(self, layouts: Layouts) -> ClusterRecord:
        if layouts.step <= self.layouts.step:
            return self
        return self._replace(partitions=layouts.serving.partitions, divisions=layouts.numbers)

    @property
    def retention(self) -> RetentionPolicy:
        return RetentionPolicy(self.keep_rules, self.keep_s, self.keep_bytes)

    def url_of(self, store: str) -> str:
        number = store_names(self).index(store)
        return self.urls[number] if number < len(self.urls) else ""

    def server_of(self, store: str) -> str:
        url = self.url_of(store)
        return url if is_redis(url) else ""

    @property
    def is_sound(self) -> bool:
        counts = self.partitions, self.copies, self.stores, self.first_stores, self.min_copies, self.spare_sessions
        versions = self.changes, self.token_changes, self.ray_moves
        others = self.log_id, self.keep_s, self.keep_bytes, self.memory, self.backed_up_ms, *self.setbacks
        if not all(type(number) is int and number >= 0 for number in (*counts, *versions, *others)):
            return False
        if self.stores > STORES_MAX or max(self.partitions, self.spare_sessions) > PARTITIONS_MAX:
            return False
        founded = 0 < self.first_stores <= self.stores >= self.copies or self.first_stores == self.stores == 0
        texts = (*self.urls, *self.drained, *self.on, *self.gone, *self.unmigrated, self.tls, self.name, self.cluster)
        named = all(type(text) is str for text in (*texts, self.restore_id)) and len(self.urls) <= self.stores
        placed = self.places is None or set(self.places.hosts) <= set(store_names(self))
        counted = min(self.log_id, self.partitions, self.min_copies) > 0 and self.min_copies <= self.copies
        counted = counted and self.layouts.serving.partitions == self.partitions
        return founded and named and placed and counted and type(self.cpus) in (int, float) and self.cpus >= 0


@dataclass(frozen=True, slots=True)
class Desired:
    """The desired state that the Supervisor maintains: the ClusterRecord, with `places` set, and the startup options."""

    record: ClusterRecord
    data: str
    token: str = field(repr=False)
    host: str
    run_files: tuple[str, ...]
    started_by: str = "up"
    allow_tmpfs: bool = False
    credentials: Credentials = NOBODY
    __reduce__ = by_name

    @property
    def places(self) -> Places:
        assert self.record.places is not None
        return self.record.places


def store_name(number: int) -> str:
    """Return the name of a store. Numbers start at 1."""
    return f"store-{number}"


def store_names(record: ClusterRecord) -> tuple[str, ...]:
    return tuple(store_name(k) for k in range(1, record.stores + 1))


def session_name(number: int) -> str:
    return f"session-{number}"


def session_names(record: ClusterRecord) -> tuple[str, ...]:
    """Return the SessionActors' names, one per log and spare. Any SessionActor may own any log."""
    return tuple(map(session_name, range(len(record.layouts.logs) + record.spare_sessions)))


def supervisor_names(record: ClusterRecord) -> tuple[str, ...]:
    return (SUPERVISOR, STANDBY) if record.places is not None and record.places.machines > 1 else (SUPERVISOR,)


def actor_names(record: ClusterRecord) -> tuple[str, ...]:
    """Return the names of all actors, in the order in which they are assigned ports."""
    return (*store_names(record), *session_names(record), *supervisor_names(record))


def read_record(data: Path) -> ClusterRecord | None:
    """Read a data directory's ClusterRecord, or return None if the directory holds no system. A record of an earlier format is
    converted in memory; the file is not changed. Raises `DirectoryUnusable` or `NewerFormat`."""
    path = data / "cluster.json"
    found = _read_json(path, BACKUP_FORMAT)
    if found is None:
        return None
    version, fields = found
    if version < RECORD_FORMAT:
        from trilogue.actors.migrations.cluster_record import convert_record

        fields = convert_record(path, fields, version, RECORD_FORMAT)
    if (record := record_of(fields)) is None:
        raise DirectoryUnusable(f"{path} is damaged: restore it from a backup")
    return record


def record_of(fields: Mapping[str, Any]) -> ClusterRecord | None:
    with contextlib.suppress(KeyError, TypeError, ProtocolError):
        record = _record_of(fields)
        return record if record.is_sound else None
    return None


def _record_of(fields: Mapping[str, Any]) -> ClusterRecord:
    """Like `record_of`, but raises for invalid fields. Ray stores pickles that name this function: do not rename it."""
    values: dict[str, Any] = {name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()}
    places = made_of(Places, {**fields["places"]}) if fields["places"] is not None else None
    later = {name: value for name, value in fields.items() if name not in ClusterRecord._fields}
    if (kept := values.pop("keep_rules", None)) is not None:
        values |= {name: fields.get(name) or kept[name] for name in ("keep_s", "keep_bytes")}
        values["keep_rules"] = rules_of(kept["rules"])
    return made_of(ClusterRecord, {**values, "places": places, "later": later})


def fields_of(record: ClusterRecord) -> dict[str, Any]:
    """Return the record's fields for JSON and the wire. The inverse of `record_of`.

    If there are retention rules, `keep_s` and `keep_bytes` move into the field `keep_rules`.
    """
    fields = record._asdict()
    for name in _LEFT_OUT_IF_EMPTY:
        if not fields[name]:
            del fields[name]
    if rules := fields.pop("keep_rules"):
        kept = {"rules": [*map(list, rules)], "keep_s": record.keep_s, "keep_bytes": record.keep_bytes}
        fields |= {"keep_s": 0, "keep_bytes": 0, "keep_rules": kept}
    return {**fields.pop("later"), **fields, "places": record.places._asdict() if record.places is not None else None}


def write_record(data: Path, record: ClusterRecord) -> None:
    """Write the record to the data directory. Raises `DirectoryUnusable`, or `WrongCluster` if it is another system's."""
    check_not_taken(data, record.cluster)
    _hide_from_uploads(data)
    write_whole(data / "cluster.json", record_text(record).encode())


def check_not_taken(data: Path, cluster: str) -> None:
    """Raise `WrongCluster` if the directory belongs to another system than `cluster`."""
    if other := other_system_in(str(data), cluster):
        raise taken_error(str(data), other)


def taken_error(where: str, other: str) -> WrongCluster:
    return WrongCluster(f"{where} belongs to another system ({other}), and was left unchanged: move it away, or use another")


def overwritten_error(where: str, recorded: str, stores: Mapping[str, str]) -> WrongCluster | None:
    """Return the error for a data directory whose record names the system `recorded`, if one of its stores names another."""
    for name, owner in stores.items():
        if owner != recorded:
            return WrongCluster(
                f"{where} has {name} of the system {owner}, but the cluster.json of the system {recorded}. If that file has "
                'replaced the original, the messages are intact: see "An overwritten record" in docs/operate/recovery.md. '
                f"Otherwise move {name} away"
            )
    return None


def record_text(record: ClusterRecord, *, in_backup: bool = False) -> str:
    version = BACKUP_FORMAT if in_backup else RECORD_FORMAT
    return json.dumps({"format": version, **fields_of(record), "written_by": RELEASE}, indent=1) + "\n"


def _hide_from_uploads(data: Path) -> None:
    """Keep Ray from uploading the stores and tokens with a `working_dir` that contains them, and git from adding them."""
    for path in (data / ".rayignore", data / ".gitignore"):
        with contextlib.suppress(OSError, DirectoryUnusable):
            lines = path.read_bytes().splitlines() if path.exists() else []
            if missing := [pattern for pattern in map(str.encode, PRIVATE_FILES) if pattern not in lines]:
                write_whole(path, b"\n".join([*lines, *missing, b""]), is_public=True)


def data_home() -> Path:
    """Return the default data directory, `$XDG_DATA_HOME/trilogue`. Raises `InvalidSettings` if the user has no home."""
    directory = users_directory("XDG_DATA_HOME", ".local/share")
    if directory is None:
        raise InvalidSettings("this user has no home directory: name the data directory, with --data DIR")
    return directory


def default_data() -> Path:
    projects = enclosing(all_projects())
    return projects[0].data if projects else data_home()


# ---------------------------------------------------------------------- run file


@dataclass(frozen=True, slots=True)
class RayRun:
    """The Ray cluster that a system runs on.

    If `up` started the cluster, `session_id` is the cluster's POSIX session id. In all other cases it is 0. If `launch` started
    the cluster, the cluster exits when the process `pids[PROGRAM]` does. On a shared Ray, `pids[LAUNCHER]` has called `launch`.
    A system in one process has no `address`. Session and process ids are valid only until a reboot
    (see `boot_mark`).
    """

    address: str
    temp_dir: str = ""
    session_id: int = 0
    boot: str = ""
    token_file: str = ""
    pids: dict[str, int] = field(default_factory=dict)
    __reduce__ = by_name


@dataclass(frozen=True, slots=True)
class RunFile:
    """The last known location of a running system. `actors` and `processes` map actor names to addresses and process ids;
    `actors` is empty during startup. `started_by` is "up" or "launch". During a move to another Ray, `former` has the
    addresses of the actors that the new Ray does not know."""

    cluster: str
    data: str
    token_file: str
    started_by: str
    ray: RayRun
    logs: str = ""
    actors: dict[str, str] = field(default_factory=dict)
    processes: dict[str, int] = field(default_factory=dict)
    tls: str = ""
    former: dict[str, str] = field(default_factory=dict)
    __reduce__ = by_name

    @property
    def addresses(self) -> list[str]:
        """Every actor's "host:port". A client can discover the whole system through any of them."""
        return list(self.actors.values())

    @property
    def facts(self) -> RunFacts:
        """The fields of `trilogue status` that say where the system runs."""
        ray = RayStatus(address=self.ray.address, temp_dir=self.ray.temp_dir, answers=None) if self.ray.address else None
        return {"data": self.data, "started_by": self.started_by, "ray": ray, "logs": self.logs}

    def is_of(self, cluster: str, data: str) -> bool:
        """Return whether this is that system. A restored copy has the same id, but another data directory."""
        return self.cluster == cluster and os.path.realpath(self.data) == os.path.realpath(data)

    def write(self, path: Path) -> None:
        """Write the run file to `path`, readable only by this user."""
        read_by_clients = {"addresses": self.addresses, "ray_address": self.ray.address}
        make_directory(path.parent)
        write_whole(path, (json.dumps({"format": RUN_FORMAT, **asdict(self), **read_by_clients}, indent=1) + "\n").encode())

    def token(self) -> str:
        """Read the system's token. Raises `NotAuthorized` if the token file is missing."""
        return read_token(self.token_file)


def data_run_file(data: Path) -> Path:
    return data / "run.json"


def writable_user_run_file() -> Path | None:
    """Return the path of the run file in the user's home directory, or None if it cannot be written.

    Containers and services often have no writable home directory, and `sudo -E` gives root another user's.
    Commands then need `--data`.
    """
    path = user_run_file()
    if path is None or other_owner(path.parent, path.name) is not None:
        return None
    with contextlib.suppress(DirectoryUnusable):
        make_directory(path.parent)
        if os.access(path.parent, os.W_OK | os.X_OK):
            return path
    return None


def find_run_file(data: Path | None) -> RunFile | None:
    """Read the run file in `data`, or that of the default system if `data` is None.

    Return None if the file is missing. The default system's file also counts as missing if it is unreadable, and so does one
    that was copied with a data directory. Raises the same errors as `read_run_file`.
    """
    if data is not None:
        run = read_run_file(data_run_file(data := absolute_data_path(data)))
        return None if run is not None and _are_two_directories(data, Path(run.data)) else run
    path = default_run_file()
    return read_run_file(path) if path is not None and os.access(path, os.R_OK) else None


def _are_two_directories(first: Path, second: Path) -> bool:
    """Return whether both are data directories, and not one under two names, as it may have in a container."""
    return all(os.path.exists(one / "cluster.json") for one in (first, second)) and not first.samefile(second)


def read_run_file(path: Path) -> RunFile | None:
    """Read the run file at `path`, or return None if it is missing. Raises `NewerFormat`, or `Unavailable` if damaged."""
    with contextlib.suppress(DirectoryUnusable, KeyError, TypeError, ValueError, AttributeError):
        if (found := _read_json(path, RUN_FORMAT)) is None:
            return None
        _, fields = found
        return RunFile(
            **{name: str(fields[name]) for name in ("cluster", "data", "token_file", "started_by", "logs")},
            ray=made_of(RayRun, {**fields["ray"]}),
            actors={str(name): str(address) for name, address in fields["actors"].items()},
            processes={str(name): int(pid) for name, pid in fields["processes"].items()},
            tls=str(fields.get("tls", "")),
            former={str(name): str(address) for name, address in fields.get("former", {}).items()},
        )
    raise Unavailable(f"{path} is damaged: remove it, then start again with `trilogue up`")


def remove_run_files(run: RunFile) -> None:
    """Remove the run files of this system, leaving those of other systems."""
    for path in filter(None, (data_run_file(Path(run.data)), user_run_file())):
        with contextlib.suppress(TrilogueError, OSError):
            other = read_run_file(path)
            if other is not None and other.is_of(run.cluster, run.data):
                path.unlink()


# ---------------------------------------------------------------------- reading and writing


def write_whole(path: Path, content: bytes, *, keeps_owner: bool = False, is_public: bool = False) -> None:
    """Write `content` to `path` atomically and durably. Raises `DirectoryUnusable`.

    The file is private, unless it `is_public`, for other users' programs. See `hand_over` for `keeps_owner`.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    make_room_in(path.parent)
    try:
        descriptor = os.open(temporary, flags, 0o644) if is_public else private(temporary, flags)
        try:
            with open(descriptor, "wb") as file:
                if keeps_owner:
                    hand_over(descriptor, path)
                file.write(content)
                file.flush()
                system_calls.sync_file(file.fileno())
            temporary.rename(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        system_calls.sync_path(path.parent)
    except OSError as error:
        advice = "free some space or inodes there" if error.errno in NO_SPACE else f"make {path.parent} writable"
        raise DirectoryUnusable(f"cannot write {path}: {error.strerror}; {advice}") from None


def make_directory(path: Path) -> None:
    """Create a private directory unless it exists. Raises `DirectoryUnusable`."""
    try:
        create_folder(path)
    except OSError as error:
        raise DirectoryUnusable(f"cannot create {path}: {error.strerror}; choose another directory") from None


@contextlib.contextmanager
def locked(directory: Path, in_use: str = "") -> Iterator[bool]:
    """Create and lock a directory, and yield whether its file system has locks.

    Raises `DirectoryUnusable`, or `DirectoryInUse`, whose text says `in_use` or else names the lock's holder.
    """
    make_directory(directory)
    with contextlib.ExitStack() as stack:
        is_locked = False
        try:
            stack.callback(lock_directory(directory).release)
            is_locked = True
        except DirectoryInUse:
            in_use = in_use or f"{directory} is in use by {holder_of(directory)}"
            raise DirectoryInUse(f"{in_use}: wait for it to finish") from None
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise DirectoryUnusable(f"cannot lock {directory}: {error.strerror}") from None
        yield is_locked


def _read_json(path: Path, newest: int) -> tuple[int, dict[str, Any]] | None:
    """Return (format version, other fields), or None if the file is missing. Raises `DirectoryUnusable` or `NewerFormat`."""
    try:
        fields: dict[str, Any] = json.loads(read_text(path))
        version, writer = operator.index(fields.pop("format")), fields.pop("written_by", None)
    except FileNotFoundError:
        return None
    except TextFileError as error:
        raise DirectoryUnusable(f"{path} is damaged ({error.strerror}): restore it from a backup") from None
    except json.JSONDecodeError as error:
        where = f"invalid JSON at line {error.lineno}, column {error.colno}"
        raise DirectoryUnusable(f"{path} is damaged: restore it from a backup, or correct the {where}") from None
    except OSError as error:
        raise DirectoryUnusable(f"cannot read {path}: {error.strerror}; make it readable") from None
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise DirectoryUnusable(f"{path} is damaged: restore it from a backup") from None
    if version > newest:
        advice = f"upgrade trilogue to {writer}, which wrote it" if writer else "upgrade trilogue"
        raise NewerFormat(f"{path} has format {version}, this trilogue reads {newest}: {advice}")
    return version, fields


def time_of(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms // 1000))
