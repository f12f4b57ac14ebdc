"""Validates the user's settings and applies them to the ClusterRecord. An error names the option, and says what to pass.

Five numbers are easily confused. `copies`: how many stores hold each message. `stores`: the total number of stores; those
beyond `copies` are spares. `min_copies`: the fewest copies that a partition needs to continue, when stores are missing and no
spare is left. `spare_sessions`: idle SessionActors that wait to take over. `partitions`: each is served by one SessionActor.

Changed settings are returned, not written, because the system may still be running with the old ones. A start writes them once
it has checked that it is possible.
"""

import ipaddress
import math
import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from trilogue.actors.config import Credentials
from trilogue.actors.journal.media.redis_address import is_redis, parse_redis_url, redact_store_url
from trilogue.actors.net.addresses import host_problem, shown_address
from trilogue.actors.protocol.errors import DirectoryUnusable, InvalidSettings, SettingsDiffer, UsageError
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.actors.protocol.limits import COPIES_MAX, STORES_MAX
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.protocol.retention_policy import RetentionRule, rules_of
from trilogue.actors.runtime import system_calls
from trilogue.actors.text_files import read_text
from trilogue.client.paths import absolute_data_path
from trilogue.cluster import files, terminal
from trilogue.cluster.config import quantities
from trilogue.cluster.config.keep_rules import EVERY_RULE, NONE, Keep, changed_rules, options_text, parse_rules
from trilogue.cluster.config.partitions import check_growth, partitions_for
from trilogue.cluster.files import ClusterRecord, store_name

COPIES_DEFAULT: Final = 3
SPARE_STORES: Final = 1
SPARE_SESSIONS_DEFAULT: Final = 1
SPARE_SESSIONS_MAX: Final = 64
LEAST_COPIES: Final = 2
"""The lowest allowed `min_copies`: one disk is not durable enough. Data created with a single copy is exempt."""
BOUNDS: Final = {
    "partitions": (1, PARTITIONS_MAX),
    "copies": (1, COPIES_MAX),
    "stores": (1, STORES_MAX),
    "min_copies": (1, COPIES_MAX),
    "spare_sessions": (0, SPARE_SESSIONS_MAX),
}
CHANGEABLE_AT_RESTART: Final = ("cpus", "memory", "tls", "mutual")
REDUNDANCY: Final = ("copies", "stores", "min_copies", "spare_sessions")
"""Settings that change together when data with one copy gets more."""
OF_RULES: Final = ("keep_rules", "removed_rules")
CHANGEABLE: Final = (*REDUNDANCY, "keep_s", "keep_bytes", *OF_RULES, "on")
LOOPBACK: Final = ("127.0.0.1", "localhost", "::1")
ANY_HOST: Final = ("0.0.0.0", "::")
FILE: Final = "file://"
ANY: Final = "any"
ON: Final = "on"
OFF: Final = "off"


@dataclass(frozen=True, slots=True)
class Settings:
    """The user's requested settings. A field that is None keeps the existing data's value, or gets the default for new data.

    `keep_s` and `keep_bytes` are 0 to keep everything. `urls` are the stores' locations; "" is the default directory. `on`
    lists the labels and resources that a Ray node needs. Ray reserves `cpus` and `memory` for each store and SessionActor.
    `keep_rules` and `removed_rules` change only the rules with those patterns. `expire_restored` lets retention by age apply to
    restored data.
    """

    data: Path
    partitions: int | None = None
    copies: int | None = None
    stores: int | None = None
    min_copies: int | None = None
    spare_sessions: int | None = None
    keep_s: int | None = None
    keep_bytes: int | None = None
    urls: tuple[str, ...] | None = None
    listen: str | None = None
    allow_tmpfs: bool = False
    name: str | None = None
    on: tuple[str, ...] | None = None
    cpus: float | None = None
    memory: int | None = None
    tls: str | None = None
    mutual: bool | None = None
    data_moved: bool = False
    keep_rules: tuple[RetentionRule, ...] | None = None
    removed_rules: tuple[str, ...] | None = None
    expire_restored: bool = False


def settings_of(
    *,
    data: str | os.PathLike[str] | None = None,
    partitions: int | None = None,
    copies: int | None = None,
    stores: int | Sequence[str] | None = None,
    min_copies: int | None = None,
    spare_sessions: int | None = None,
    keep_for: quantities.KeepFor | None = None,
    keep_bytes: quantities.KeepBytes | None = None,
    listen: str | None = None,
    allow_tmpfs: bool = False,
    name: str | None = None,
    on: str | Sequence[str] | None = None,
    cpus: float | None = None,
    memory: quantities.KeepBytes | None = None,
    tls: str | os.PathLike[str] | None = None,
    mutual: bool | None = None,
    data_moved: bool = False,
    keep: Keep | None = None,
    expire_restored: bool = False,
) -> Settings:
    """Validate the options and return `Settings`. `stores` is a count, or one URL per store. Raises `InvalidSettings`."""
    directory = _data_directory(data, name)
    urls: tuple[str, ...] | None = None
    stores = plain_number(stores)
    if stores is not None and not isinstance(stores, int):
        urls = _normal_urls(map(str, stores), directory)
        stores = len(urls)
    rules, removed = parse_rules(keep) if keep is not None else (None, ())
    settings = Settings(
        data=directory,
        partitions=plain_number(partitions),
        copies=plain_number(copies),
        stores=stores,
        min_copies=plain_number(min_copies),
        spare_sessions=plain_number(spare_sessions),
        keep_s=quantities.seconds_of(keep_for) if keep_for is not None else None,
        keep_bytes=quantities.bytes_of(keep_bytes) if keep_bytes is not None else None,
        keep_rules=(rules or None) if removed else rules,
        removed_rules=removed or None,
        expire_restored=_checked_flag("expire_restored", expire_restored),
        urls=urls,
        listen=listen,
        allow_tmpfs=allow_tmpfs,
        name=name,
        on=_parse_on(on) if on else None,
        cpus=plain_number(cpus),
        mutual=bool(mutual) if tls in (ON, OFF) else mutual,
        memory=quantities.size_of("--memory", memory) if memory is not None else None,
        tls=_tls_directory(tls),
        data_moved=_checked_flag("data_moved", data_moved),
    )
    _check_cpus(cpus)
    _check_bounds(settings)
    _check_enough_stores(settings)
    if listen is not None:
        split_listen(listen)
    return settings


def settings_among(parameters: Mapping[str, Any], **instead: Any) -> Settings:
    """Call `settings_of` for `launch` or `trilogue up`, which have all its parameters under the same names, and others too."""
    return settings_of(**{name: parameters[name] for name in settings_of.__kwdefaults__ or ()} | instead)


def _checked_flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidSettings(f"{name}={value!r}: pass True or False")
    return value


def _data_directory(data: str | os.PathLike[str] | None, name: str | None) -> Path:
    """Validate `--data` and `--name`, and return the data directory. Each name has its own default directory."""
    if data is not None and (not os.fspath(data) or "\0" in os.fspath(data)):
        raise InvalidSettings(f"--data {os.fspath(data)!r} is no path: name a directory")
    if name is not None and not re.fullmatch(r"[\w-]{0,64}", name, re.ASCII):
        raise InvalidSettings(f"--name {name!r}: write letters, digits, - and _, 64 at most")
    if data is not None:
        return absolute_data_path(data)
    home = files.data_home()
    return home.with_name(f"{home.name}-{name}") if name else home


def _tls_directory(tls: str | os.PathLike[str] | None) -> str | None:
    """Return the absolute path of the certificates, `ON`, or "" for `OFF`."""
    if tls is None:
        return None
    if not isinstance(tls, str | os.PathLike) or not os.fspath(tls):
        raise InvalidSettings(f"--tls {tls!r}: give {ON}, {OFF} or a directory of certificates")
    if tls == ON:
        return ON
    return "" if tls == OFF else str(absolute_data_path(tls))


def _check_cpus(cpus: float | None) -> None:
    if cpus is None:
        return
    is_fraction = 0 <= cpus <= 1
    is_whole = cpus > 1 and cpus % 1 == 0
    if not is_fraction and not is_whole:
        raise InvalidSettings(f"--cpus {cpus}: Ray reserves a fraction of one CPU, as in 0.5, or a whole number; 0 for none")


def _check_bounds(settings: Settings) -> None:
    for name, (least, most) in BOUNDS.items():
        value = getattr(settings, name)
        if value is not None and not (type(value) is int and least <= value <= most):
            raise InvalidSettings(f"--{name.replace('_', '-')} {value}: give a whole number from {least} to {most}")


def _check_enough_stores(settings: Settings) -> None:
    copies, stores = settings.copies, settings.stores
    if copies is not None and stores is not None and stores < copies:
        how = f"--stores {copies} at least" if settings.urls is None else f"give --store {copies} times at least"
        raise InvalidSettings(f"{copies} copies need as many stores: {how}")


def _parse_on(on: str | Sequence[str]) -> tuple[str, ...]:
    """Parse `--on` into sorted, unique labels and resources, or () for `ANY`. Raises `InvalidSettings`."""
    requested = {on} if isinstance(on, str) else {*on}
    for one in requested:
        if not re.fullmatch(r"[^\s=]+(=[^\s=]*)?", one) or (one == ANY and len(requested) > 1):
            raise InvalidSettings(f"--on {one!r}: write KEY=VALUE for a label, NAME for a resource, or only `--on {ANY}`")
    return tuple(sorted(requested - {ANY}))


def split_listen(listen: str, option: str = "--listen") -> tuple[str, int]:
    """Parse HOST:PORT, HOST (any free port) or PORT (on loopback) into (host, port). Raises `InvalidSettings`."""
    text = str(listen).strip()
    host, colon, port = text.rpartition(":")
    if _is_port(text) and int(text):
        host = LOOPBACK[0]
    elif not colon or text.endswith("]") or (_is_ipv6(text) and not _is_ipv6(host)):
        host, port = text, "0"
    host = host.strip("[]")
    problem = host_problem(host, text)
    if not problem and _is_port(host) and int(host):
        problem = f"{host} is a port, not a host"
    if not problem and not _is_port(port):
        problem = "its port is not a number up to 65535"
    if problem:
        advice = "write HOST:PORT, with port 0 for any free one"
        raise InvalidSettings(f"{option} {shown_address(text)} is no address ({problem}): {advice}")
    return host, int(port)


def _is_port(text: str) -> bool:
    return text.isdecimal() and len(text) < 10 and int(text) <= 65_535


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


# ---------------------------------------------------------------------- applying settings


def open_data(settings: Settings, nodes: int | None = None) -> tuple[ClusterRecord, str]:
    """Return the ClusterRecord in `settings.data` with the settings applied, and the system's token.

    For a new directory, the record and the token are created. `nodes` is the number of Ray nodes, or None if not yet known.
    That number determines the store count for new data.

    Raises `DirectoryUnusable`, `NewerFormat`, `InvalidSettings`, or `SettingsDiffer` if an immutable setting differs.
    """
    files.make_directory(settings.data)
    record = files.read_record(settings.data) or _create(settings)
    if record.is_from_backup and not record.unmigrated and not (settings.data / "token").exists():
        record = record._replace(drill_id=secrets.token_hex(8))
        files.write_record(settings.data, record)
    record = applied(settings, record, 1 if nodes is None else nodes)
    return record, _token(settings.data)


def system_name(settings: Settings) -> str:
    """Return the system's name, which is usually empty. Look in the settings, then in the data, then in TRILOGUE_NAME."""
    if settings.name is not None:
        return settings.name
    record = files.read_record(settings.data)
    return record.name if record is not None else os.environ.get("TRILOGUE_NAME", "")


def _create(settings: Settings) -> ClusterRecord:
    if (orphan := next(settings.data.glob("store*/store.json"), None)) is not None:
        raise DirectoryUnusable(
            f"{settings.data} holds stores ({orphan.parent.name}) but no cluster.json: restore it, or use another --data"
        )
    stores = settings.stores or 0
    copies = settings.copies or min(COPIES_DEFAULT, stores or COPIES_DEFAULT)
    record = ClusterRecord(
        cluster=secrets.token_hex(16),
        log_id=secrets.randbits(63) | 1,
        partitions=settings.partitions or partitions_for(1, system_calls.usable_cores()),
        copies=copies,
        stores=stores,
        created=files.time_of(int(1000 * time.time())),
        first_stores=stores,
        min_copies=copies,
        spare_sessions=SPARE_SESSIONS_DEFAULT,
        urls=settings.urls if settings.urls and any(settings.urls) else (),
        name=system_name(settings),
        encrypts=settings.tls != "",
    )
    applied(settings, record)
    files.write_record(settings.data, record)
    return record


def _token(data: Path) -> str:
    path = data / "token"
    try:
        token = read_text(path).strip()
    except FileNotFoundError:
        token = secrets.token_hex(32)
        files.write_whole(path, token.encode() + b"\n")
    except OSError as error:
        raise DirectoryUnusable(f"cannot read {path}: {error.strerror}") from None
    if not token:
        raise DirectoryUnusable(f"{path} is empty: remove it, and the next start makes a new one")
    return token


def applied(settings: Settings, record: ClusterRecord, nodes: int = 1) -> ClusterRecord:
    """Return the record with the settings applied on so many Ray nodes. Raises `InvalidSettings` or `SettingsDiffer`."""
    if settings.name not in (None, record.name):
        raise SettingsDiffer(
            f"{settings.data} was created with --name {record.name!r}, not {settings.name}: another name is not supported; "
            "leave it out, or use another --data"
        )
    if settings.partitions is not None:  # More partitions are added once the system runs.
        check_growth(record.partitions, settings.partitions)
    copies = settings.copies or record.copies
    if copies == 1 < record.copies:
        raise SettingsDiffer(
            f"{settings.data} has --copies {record.copies}, and cannot go down to one copy: leave it out, give "
            f"{LEAST_COPIES} or more, or use another --data"
        )
    if settings.urls is not None and record.places is None:
        # Either the first start failed before creating any store, or the one restored store will move (``restoring``).
        record = record._replace(stores=0, first_stores=0, urls=())
    urls = _apply_urls(settings, record)
    machines = record.places.machines if record.places is not None else nodes
    if leaves_one_copy(settings, record):
        machines = max(machines, nodes)
        record = _with_defaults_for(copies, record, machines)
    enough = stores_for(copies, machines) if copies > record.copies or not record.stores else 0
    stores = settings.stores or max(record.stores, enough)
    if stores < record.stores:
        raise SettingsDiffer(
            f"{settings.data} has {record.stores} stores, not {stores}: removing stores is not supported; "
            f"use --stores {record.stores} or more"
        )
    if stores < copies:
        raise InvalidSettings(f"{copies} copies need as many stores: --stores {copies} at least")
    may_change = {name: getattr(settings, name) for name in {*CHANGEABLE_AT_RESTART, *CHANGEABLE} - {"stores", *OF_RULES}}
    changed: dict[str, Any] = {"min_copies": min(record.min_copies, copies)}
    changed |= {name: value for name, value in may_change.items() if value is not None}
    if record.places is None and nodes > 1:
        changed.setdefault("spare_sessions", _spare_sessions_for(record.partitions, nodes))
    if settings.tls in (ON, ""):
        changed |= {"tls": "", "encrypts": settings.tls == ON}
    if settings.stores is not None:
        changed["stores_asked"] = True
    record = record._replace(urls=urls, stores=stores, first_stores=record.first_stores or stores, **changed)
    record = record._replace(keep_rules=rules_after(settings, record))
    if record.mutual and not record.tls:
        raise InvalidSettings("--mutual needs certificates: give --tls DIR, too")
    least = min(LEAST_COPIES, record.copies)
    if not least <= record.min_copies <= record.copies:
        bounds = f"a whole number from {least} to {record.copies}" if least < record.copies else str(least)
        raise InvalidSettings(f"--min-copies {record.min_copies}: with {record.copies} copies give {bounds}")
    return record


def rules_after(settings: Settings, record: ClusterRecord) -> tuple[RetentionRule, ...]:
    """Return the record's retention rules as the settings change them. Raises `InvalidSettings`."""
    limits = {name: value for name in ("keep_s", "keep_bytes") if (value := getattr(settings, name)) is not None}
    return changed_rules(record.retention._replace(**limits), settings.keep_rules, settings.removed_rules or ())


def leaves_one_copy(settings: Settings, record: ClusterRecord) -> bool:
    return record.copies == 1 < (settings.copies or 1)


def _with_defaults_for(copies: int, record: ClusterRecord, machines: int) -> ClusterRecord:
    """Replace the settings that were chosen for one copy by the defaults of new data."""
    return record._replace(
        is_adding_copies=True,
        min_copies=copies,
        spare_sessions=record.spare_sessions or _spare_sessions_for(record.partitions, machines),
        stores_asked=record.stores_asked and record.stores >= stores_for(copies, machines),
    )


def _spare_sessions_for(partitions: int, nodes: int) -> int:
    """Return enough spare SessionActors to take over all partitions of a lost node, even if another node is already down."""
    return min(math.ceil(partitions / max(1, nodes - 2)), SPARE_SESSIONS_MAX) if nodes > 1 else SPARE_SESSIONS_DEFAULT


def changed(record: ClusterRecord, requested: Mapping[Any, Any]) -> ClusterRecord:
    """Return a running system's record with the `requested` settings applied. Raises `UsageError` or `SettingsDiffer`."""
    requested = {**requested}
    rules = rules_of(requested.pop("keep_rules")) if "keep_rules" in requested else None
    requested = {
        name: tuple(map(str, value)) if isinstance(value, list | tuple) else value for name, value in requested.items()
    }
    lists = "on", "removed_rules"
    if not all(name in CHANGEABLE and type(value) is (tuple if name in lists else int) for name, value in requested.items()):
        raise UsageError(f"only {', '.join(CHANGEABLE)} of a running system can be changed")
    return applied(Settings(Path("the data"), keep_rules=rules, **requested), record)


def stores_for(copies: int, nodes: int) -> int:
    """Return the default store count for new data. On one or two nodes it is `copies + 1`. On more nodes, each node gets enough
    stores that all copies still fit after any node is lost."""
    if nodes <= 2 or copies == 1:
        return copies + SPARE_STORES
    return min(nodes * math.ceil(copies / (nodes - 1)), STORES_MAX)


def _apply_urls(settings: Settings, record: ClusterRecord) -> tuple[str, ...]:
    """Return the URLs of all stores, old and new. Raises `SettingsDiffer` if the settings move or omit an existing store."""
    if settings.urls is None:
        return record.urls
    known = [*record.urls, *[""] * (record.stores - len(record.urls))]
    for number, (was, wanted) in enumerate(zip(known, settings.urls, strict=False), 1):
        if was != wanted:
            default = f"{FILE}{settings.data / store_name(number)}"
            raise SettingsDiffer(
                f"{store_name(number)} of {settings.data} is at {was or default}, not at {wanted or default}: moving a store "
                "is not supported; name the stores in the order in which they were made"
            )
    if len(settings.urls) < len(known):
        raise SettingsDiffer(
            f"{settings.data} has {len(known)} stores, not {len(settings.urls)}: removing stores is not supported; "
            "name all of them, or none"
        )
    return settings.urls if any(settings.urls) else ()


def check_running(settings: Settings, record: ClusterRecord, address: str, stop_advice: str = "end it first") -> None:
    """Raise `SettingsDiffer` if the settings conflict with the running system. `record` is that system's ClusterRecord,
    `address` is its first actor's address, and `stop_advice` tells the user how to stop it."""
    if len(_apply_urls(settings, record)) > record.stores:
        raise SettingsDiffer(f"{len(settings.urls or ())} URLs for {record.stores} stores: {stop_advice}, then start it again")
    if settings.partitions is not None:
        check_growth(record.partitions, settings.partitions)
    for name in (*(one for one in BOUNDS if one != "partitions"), "name"):
        wanted, current = getattr(settings, name), getattr(record, name)
        if wanted is not None and (wanted < current if name == "stores" else wanted != current and name not in CHANGEABLE):
            advice = "leave it out, or use another data directory"
            raise SettingsDiffer(f"the system runs with {name}={current!r}, not {wanted}: {advice}")
    for name in CHANGEABLE_AT_RESTART:
        current = ON if name == "tls" and record.encrypts and not record.tls else getattr(record, name)
        if getattr(settings, name) not in (None, current):
            option = option_text(name, current)
            raise SettingsDiffer(f"the system runs with {option}: leave it out, or {stop_advice}, then start it again")
    _check_address(settings, address, stop_advice)


def changes(settings: Settings) -> dict[str, Any]:
    return {name: value for name in CHANGEABLE if (value := getattr(settings, name)) is not None}


def option_text(name: str, value: Any) -> str:
    texts: dict[str, Callable[[], str]] = {
        "keep_s": lambda: f"--keep-for {quantities.time_text(value)}",
        "keep_bytes": lambda: f"--keep-bytes {quantities.bytes_text(value)}",
        "keep_rules": lambda: options_text(value),
        "removed_rules": lambda: " ".join(
            f"--keep {terminal.shell_word(NONE if one == EVERY_RULE else f'{one}={NONE}')}" for one in value
        ),
        "tls": lambda: f"--tls {terminal.shell_word(value or OFF)}",
        "mutual": lambda: "--mutual" if value else "--no-mutual",
        "cpus": lambda: f"--cpus {value:g}",
        "memory": lambda: f"--memory {quantities.bytes_text(value)}",
        "on": lambda: " ".join(f"--on {terminal.shell_word(one)}" for one in value or [ANY]),
    }
    return texts[name]() if name in texts else f"--{name.replace('_', '-')} {value}"


def _check_address(settings: Settings, address: str, stop_advice: str) -> None:
    if settings.listen is None:
        return
    host, port = split_listen(settings.listen)
    at, _, current_port = address.rpartition(":")
    is_same_host = at.strip("[]") == host or (host in ANY_HOST and at.strip("[]") not in LOOPBACK)
    if not is_same_host or (port and current_port != str(port)):
        raise SettingsDiffer(f"the system is already running at {address}, not at {settings.listen}: {stop_advice}")


# ---------------------------------------------------------------------- store URLs


def _normal_urls(urls: Iterable[str], data: Path) -> tuple[str, ...]:
    """Return the URLs in canonical form, with "" for the default directory. Raises `InvalidSettings`."""
    normal = tuple(_normal_url(url, number, data) for number, url in enumerate(urls, 1))
    for url in filter(None, normal):
        if normal.count(url) > 1:
            raise InvalidSettings(f"--store {url} is named twice: each store needs its own location")
    return normal


def _normal_url(url: str, number: int, data: Path) -> str:
    if is_redis(url):
        if not url.isprintable():
            raise InvalidSettings("--store names a Redis server with a character that cannot be printed: write it again")
        return parse_redis_url(url).url
    is_file = url.startswith(FILE)
    if not is_file or url == FILE or "\0" in url:
        # Show the value if it looks like a directory; otherwise hide the parts that could be a password.
        shown = url if is_file or re.fullmatch(r"[\w./~-]*", url) else redact_store_url(url)
        raise InvalidSettings(f"--store {shown}: write file://DIR, redis://HOST:PORT/DB or rediss://HOST:PORT/DB")
    directory = absolute_data_path(url.removeprefix(FILE))
    return "" if directory == data / store_name(number) else f"{FILE}{directory}"


def redis_credentials() -> Credentials:
    """Read the Redis user name and password from the environment. Raises `InvalidSettings`."""
    names = ("TRILOGUE_REDIS_USERNAME", "TRILOGUE_REDIS_PASSWORD", "TRILOGUE_REDIS_PASSWORD_FILE")
    username_variable, password_variable, file_variable = names
    username, password, file = (os.environ.get(name, "") for name in names)
    if password and file:
        raise InvalidSettings(f"{password_variable} and {file_variable} are both set: leave one of them out")
    if file:
        try:
            password = read_text(file).strip()
        except OSError as error:
            raise InvalidSettings(
                f"{file_variable} names {file}, which cannot be read ({error.strerror}): name the file with the password"
            ) from None
        if not password:
            raise InvalidSettings(f"{file_variable} names {file}, which is empty: write the password into it")
    if username and not password:
        raise InvalidSettings(f"{username_variable} is set without a password: set {password_variable} or {file_variable}, too")
    return Credentials(username, password)
