"""Keeps a copy of a data directory from using its original's stores outside that directory, such as those on Redis.

A directory with such stores notes its *home*: its path, its file system, and the fingerprint of its witness (``setbacks``). It
is a copy if its witness is another file, or if the home's path is another directory that still has this system, as after a
snapshot was mounted beside it. A new owner, mode or name does not make it a copy. Only the operator can tell a copy from a
directory that has moved. A former directory that is left then becomes the copy.
"""

import contextlib
import json
import os
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.journal.media.redis_address import WITNESS, parse_redis_url
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.config.settings import redis_credentials
from trilogue.cluster.directory_owners import owners_in
from trilogue.cluster.files import ClusterRecord, store_names, write_whole
from trilogue.cluster.running.setbacks import FINGERPRINT, fingerprint, witness

HOME: Final = "data-home.json"
"""Unlike the witness, this file is not hidden, so `cp DATA/*` takes it along."""


class Home(NamedTuple):
    path: str
    file_system: int
    witness: str


def outside_stores(record: ClusterRecord, data: Path) -> list[str]:
    places = (record.server_of(name) or os.path.realpath(own_directory(record, name, data)) for name in store_names(record))
    inside = os.path.realpath(data)
    return [place for place in places if not Path(place).is_relative_to(inside)]


def check_new_servers(record: ClusterRecord, data: Path) -> None:
    """Raise `ServerUnusable` if a new store's Redis server does not respond or is not configured for durability.

    A store that already has data is not checked. If its server is unusable, the store waits, and the system starts without it.
    """
    places, new = record.places, dict[str, str]()
    for name, server in ((name, record.server_of(name)) for name in store_names(record)):
        here = places is None or places.machines == 1
        is_empty = here and not (Path(own_directory(record, name, data)) / WITNESS).exists()
        if server and (places is None or name not in places.hosts or is_empty):
            new[name] = server
    if new:
        from trilogue.actors.journal.media.redis import check_server

        credentials = redis_credentials()
        for name, server in new.items():
            check_server(parse_redis_url(server), credentials, record.cluster, name)


def note_home(record: ClusterRecord, data: Path) -> None:
    """Make this directory the one that may use the outside stores. A full disk must not prevent a start."""
    if outside_stores(record, data):
        witness(data)
        with contextlib.suppress(OSError, DirectoryUnusable):
            if (home := _home_of(data)) != _noted_in(data):
                _write(data, home)


def refuse_copy(record: ClusterRecord, data: Path) -> None:
    """Raise `DirectoryInUse` if `data` is a copy, and would use stores that were not copied with it."""
    if record.places is not None and (stores := outside_stores(record, data)) and _is_copy(record, data):
        original = former_directory(record, data) or "a data directory"
        raise DirectoryInUse(
            f"{data} is a copy of {original}, and would write to its original's stores, such as {stores[0]}. For a separate "
            "system, restore a backup, and give it other stores. If the directory has moved and the original will never run "
            "again, start it once with `trilogue up --data-moved` or launch(data_moved=True)"
        )


def former_directory(record: ClusterRecord, data: Path) -> Path | None:
    """Return the home that `data` names, if that is another directory on this machine, and still has this system."""
    if (noted := _noted_in(data)) is None or owners_in(noted.path)[0] != record.cluster or data.samefile(noted.path):
        return None
    return Path(noted.path)


def retire(former: Path, data: Path) -> None:
    """Make `former` a copy of `data`."""
    with contextlib.suppress(OSError, DirectoryUnusable):  # It may be a snapshot that cannot be written, nor started.
        _write(former, _home_of(data))


def _is_copy(record: ClusterRecord, data: Path) -> bool:
    now = _home_of(data)
    if (noted := _noted_in(data)) is None:
        try:  # The directory has had no start with these stores that noted its home.
            noted = now._replace(witness=(data / FINGERPRINT).read_text())
        except OSError, ValueError:
            return False
    if former_directory(record, data) is not None:
        return True
    # Inodes repeat among file systems. Some file systems get a new id at each mount, so the id only settles a doubt.
    is_same_inode = noted.witness.split()[:1] == now.witness.split()[:1]
    return noted.witness != now.witness and not (is_same_inode and noted.file_system == now.file_system)


def _home_of(data: Path) -> Home:
    return Home(os.path.realpath(data), os.statvfs(data).f_fsid, fingerprint(data).decode())


def _noted_in(data: Path) -> Home | None:
    try:
        fields = json.loads((data / HOME).read_bytes())
        return Home(str(fields["path"]), fields["file_system"], str(fields["witness"]))
    except OSError, ValueError, KeyError, TypeError:
        return None


def _write(data: Path, home: Home) -> None:
    write_whole(data / HOME, json.dumps(home._asdict()).encode() + b"\n")
