"""A store's identity (its UUID and incarnation), and the checks and lock for its directory.

The identity is stored in `store.json`, or on the Redis server:

    {"format": 3, "store": "…32 hex digits…", "incarnation": 1, "cluster": "…", "log_id": 123, "crc32": 456}

In every format, `crc32` covers the other fields. `incarnation` is 0 until the first segment is on disk. If it is above 0 and no
segment exists, all data was lost, and the store is treated as new. A damaged or missing identity is rebuilt from the segments'
HEAD records, which name their store. The store's latest incarnation is then unknown, so a random amount is added to avoid
reusing an earlier number.
"""

import contextlib
import errno
import json
import os
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from zlib import crc32

from trilogue.actors.journal.control_records import HeadRecord, decode_control
from trilogue.actors.journal.medium import Identity, JournalFull, Medium, SegmentReader
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, NewerFormat, ProtocolError, WrongCluster
from trilogue.actors.protocol.format.frames import HEADER_BYTES, check_payload, decode_header, payload_of
from trilogue.actors.runtime.locks import DirectoryLock, filesystem_of, lock_directory
from trilogue.actors.runtime.private_files import create_folder, private

FORMAT = 3
_MEMORY_FILESYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


def try_lock(directory: Path, *, allow_tmpfs: bool = False) -> DirectoryLock:
    """Create the directory, and lock it without waiting. Raises `DirectoryUnusable` or `DirectoryInUse`."""
    try:
        create_folder(directory)
        kind = filesystem_of(directory)
        if kind in _MEMORY_FILESYSTEMS and not allow_tmpfs:
            raise DirectoryUnusable(
                f"{directory} is on {kind}, which loses its contents when the machine stops: "
                "use a directory on a disk, or allow tmpfs explicitly"
            )
        lock = lock_directory(directory)
    except OSError as error:
        raise unusable(directory, error) from error
    try:
        _try_to_write(directory)
    except OSError as error:
        lock.release()
        raise unusable(directory, error) from error
    return lock


def directory_mark(path: str) -> tuple[int, ...]:
    """Return the device and inode numbers of the directory and its `store.json`, which change if either is replaced."""
    found: list[int] = []
    for name in (path, os.path.join(path, "store.json")):
        try:
            seen = os.stat(name)
        except OSError:
            found += [0, 0]
        else:
            found += [seen.st_dev, seen.st_ino]
    return tuple(found)


def open_identity(medium: Medium, *, cluster: str, log_id: int, fresh_store: str, jump: int = 0) -> Identity:
    """Take ownership of the log and return its identity. An empty log becomes a new store with the UUID `fresh_store`.

    `jump` is a random number that is added to the incarnation if the identity was lost. Raises the errors of `read_identity`,
    or `DirectoryUnusable` if there is no space for a new store.
    """
    identity = read_identity(medium, cluster=cluster, log_id=log_id)
    if identity is not None and identity.incarnation and not medium.segments():
        identity = None  # All data was lost, so this is a new store.
    medium.lock(identity)
    try:
        if identity is None:
            identity = Identity(fresh_store, 0, cluster, log_id)
            medium.write_identity(identity)
        elif _decode(medium, medium.read_identity() or b"") != identity:
            identity = replace(identity, incarnation=identity.incarnation + 1 + jump)
            medium.write_identity(identity)
    except JournalFull:
        raise no_space(medium.name) from None
    return identity


def read_identity(medium: Medium, *, cluster: str, log_id: int) -> Identity | None:
    """Return the log's identity, or None for a new store. An unreadable identity is rebuilt from the newest HEAD record.

    Read-only. Raises `WrongCluster`, `NewerFormat`, `DirectoryUnusable` (older format), or `Corrupt` if no HEAD is readable.
    """
    encoded = medium.read_identity()
    if encoded is None and not medium.segments():
        return None
    identity = _decode(medium, encoded) if encoded is not None else None
    if identity is None:
        return _named_in_log(medium, cluster, log_id)
    if (identity.cluster, identity.log_id) != (cluster, log_id):
        raise WrongCluster(
            f"{medium.name} belongs to cluster {identity.cluster} (log {identity.log_id}), not to {cluster} (log {log_id}): "
            "give this cluster another directory or database"
        )
    return identity


def _named_in_log(medium: Medium, cluster: str, log_id: int) -> Identity:
    for number in reversed(medium.segments()):
        with contextlib.suppress(Corrupt, ProtocolError):
            file = SegmentReader(medium, number)
            header = decode_header(file.view(0, HEADER_BYTES), 0, file.size)
            data = file.view(0, header.frame_bytes)
            check_payload(header, data, 0)
            head = decode_control(header, payload_of(data, header), segment=number, offset=0)
            if header.log_id == log_id and isinstance(head, HeadRecord) and head.store:
                return Identity(head.store, head.incarnation, cluster, log_id)
    raise medium.damaged(0, 0, "the store cannot be identified; move it away, and a new store is backfilled in its place")


def encode_identity(identity: Identity) -> bytes:
    fields: dict[str, Any] = {"format": FORMAT, **asdict(identity)}
    return json.dumps({**fields, "crc32": _crc_of(fields)}).encode()


def parse_identity(encoded: bytes) -> tuple[int, Identity | None] | None:
    """Return (format, identity), or None if the data is damaged. The identity is None if a required field is missing."""
    try:
        fields = json.loads(encoded)
    except ValueError:
        return None
    if not isinstance(fields, dict) or not isinstance(fields.get("format"), int) or fields.get("crc32") != _crc_of(fields):
        return None
    match fields:
        case {"store": str(store), "incarnation": int(incarnation), "cluster": str(cluster), "log_id": int(log_id)}:
            return fields["format"], Identity(store, incarnation, cluster, log_id)
    return fields["format"], None


def _crc_of(fields: dict[str, Any]) -> int:
    return crc32(json.dumps({key: fields[key] for key in sorted(fields) if key != "crc32"}).encode())


def _decode(medium: Medium, encoded: bytes) -> Identity | None:
    """Return the decoded identity, or None if it is damaged."""
    version, identity = parse_identity(encoded) or (FORMAT, None)
    if version > FORMAT:
        raise NewerFormat(f"{medium.name} has format {version}; this program knows format {FORMAT}: upgrade it")
    if version < FORMAT:
        raise DirectoryUnusable(
            f"{medium.name} has format {version}, and the rest of the system has format {FORMAT}: if it is an old copy of one "
            "store, move it away, and a new store is backfilled in its place"
        )
    return identity


def no_space(name: str) -> DirectoryUnusable:
    return DirectoryUnusable(f"{name} has no space for a new store: free some, or give another directory")


def unusable(directory: Path, error: OSError) -> DirectoryUnusable:
    if error.errno in _FULL:
        return no_space(str(directory))
    reason = error.strerror
    return DirectoryUnusable(f"{directory} cannot be written ({reason}): make it writable, or give another directory")


def _try_to_write(directory: Path) -> None:
    """Create and remove a file, because permission bits mislead for root and on read-only mounts. A full disk is no error."""
    probe = directory / "probe.tmp"
    try:
        os.close(private(probe, os.O_WRONLY | os.O_CREAT))
        os.unlink(probe)
    except OSError as error:
        if error.errno not in _FULL:
            raise
