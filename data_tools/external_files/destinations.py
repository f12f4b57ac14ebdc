"""Refuses a destination that would make a backup or an export useless, although writing to it would succeed.

- A text that resembles a URL, such as `s3:/bucket`, is no directory. `./` before it makes it one.
- A copy must survive the loss of the data directory and of the stores' directories, so it must lie outside them.
- Below a mount point of /etc/fstab that is not mounted, it would be on another disk. A missing parent suggests the same, and
  causes a warning.
"""

import os
import re
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryUnusable, UsageError
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.directory_owners import owners_in
from trilogue.cluster.files import ClusterRecord, store_names
from trilogue.data_tools.external_files.urls import shown_url

FSTAB: Final = Path("/etc/fstab")
MOUNTS: Final = Path("/proc/self/mounts")
_URL: Final = re.compile(r"[a-z][a-z0-9+.-]*://", re.IGNORECASE)
_KNOWN_SCHEME: Final = re.compile(r"\s*(?:s3[an]?|gc?s|abfss?|hdfs|file|https?)(?:[:;]|//)[/\\]*", re.IGNORECASE)
# Any scheme, or a host as in `user@host:path`. The colon of a time, as in `backup-09:30`, does not count.
_ANY_SCHEME: Final = re.compile(r"\s*[a-z][\w+.@-]*:(?!\d\d(?:\D|$))[/\\]*", re.IGNORECASE)
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def resembles_url(text: str) -> bool:
    return bool(_URL.match(text) or _KNOWN_SCHEME.match(text))


def local_path(where: str) -> Path | None:
    """Return the absolute path that `where` names, or None for a URL. Raises `UsageError` for a mistyped URL."""
    if _URL.match(where):
        return None
    if (found := _KNOWN_SCHEME.match(where) or _ANY_SCHEME.match(where)) or "://" in where:
        shown = found[0] + shown_url(f"://{where[found.end() :]}").removeprefix("://") if found else shown_url(where)
        raise UsageError(f"{shown!r} is not a URL such as s3://bucket/prefix: correct it, or put ./ before a local path")
    # Neither systemd nor `--to=~/x` in a shell expands the tilde.
    return Path(where if os.path.exists(where) else os.path.expanduser(where)).absolute()


def check_destination(directory: Path, cluster: str, record: ClusterRecord | None) -> list[str]:
    """Check a directory for a copy of the system with the id `cluster`, and return the warnings.

    `record` names the stores' directories, if it is known. Raises `DirectoryUnusable`.
    """
    real = Path(os.path.realpath(directory))
    own_stores = [own_directory(record, name, Path()) for name in store_names(record)] if record is not None else []
    store_directories = {Path(os.path.realpath(one)) for one in own_stores if os.path.isabs(one)}
    for folder in (real, *real.parents):
        recorded, stores = owners_in(str(folder))
        # A backup has the record too, so the destination itself counts only if it has stores.
        if folder in store_directories or cluster in stores.values() or (recorded == cluster and folder != real):
            where = "is not empty: it holds" if folder == real else f"lies in {folder}, which holds"
            raise DirectoryUnusable(f"{directory} {where} this system's data, and would be lost with it: use a place outside")
    mounted = _mount_points(MOUNTS)
    for point in sorted(_mount_points(FSTAB) - mounted - {"/"}) if mounted else ():
        if (real_point := os.path.realpath(point)) not in mounted and real.is_relative_to(real_point):
            raise DirectoryUnusable(f"{FSTAB} lists {point}, but nothing is mounted there: mount it, or use another place")
    if absent := [parent for parent in real.parents if not os.path.exists(parent)]:
        return [f"{absent[-1]} did not exist, and was created: check that {directory} is on the disk that you meant"]
    return []


def _mount_points(table: Path) -> set[str]:
    """Return the mount points in a file with the format of /etc/fstab, or none if it is unreadable."""
    try:
        rows = [line.split() for line in os.fsdecode(table.read_bytes()).splitlines() if not line.lstrip().startswith("#")]
    except OSError:
        return set()
    return {_ESCAPE.sub(lambda code: chr(int(code[1], 8)), row[1]) for row in rows if row[1:] and row[1].startswith("/")}
