"""The identity of a store: its UUID and its incarnation. Also checks and locks its directory.

The identity lies in `store.json`, or on the Redis server:

    {"format": 3, "store": "…32 hex digits…", "incarnation": 1, "cluster": "…", "log_id": 123, "crc32": 456}

`crc32` covers the other fields, in each format. `incarnation` is 0 until the first segment is on disk. If it is higher and
there is no segment, all data was lost, and this is a new store. If the identity is damaged or missing, it is made again from
the log, whose segments name their store; the next incarnation is a random number higher then, since the last one is not known.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from zlib import crc32

from trilogue.actors.journal.medium import Identity, JournalFull, Medium, SegmentReader
from trilogue.actors.journal.records import HeadRecord, decode_control
from trilogue.actors.locks import DirectoryLock, filesystem_of, lock_directory
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, NewerFormat, ProtocolError, WrongCluster
from trilogue.actors.protocol.frames import HEADER_BYTES, check_payload, decode_header, payload_of

FORMAT = 3
_MEMORY_FILESYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


def try_lock(directory: Path, *, allow_tmpfs: bool = False) -> DirectoryLock:
    """Make the directory if there is none, check that it can be written, and lock it, without waiting.

    Raises `DirectoryUnusable`, or `DirectoryInUse` with the id of the other process.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        kind = filesystem_of(directory)
        if kind in _MEMORY_FILESYSTEMS and not allow_tmpfs:
            raise DirectoryUnusable(
                f"{directory} lies on {kind}, which keeps nothing when the machine stops: "
                "give a directory on a disk, or allow tmpfs if that is what you want"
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
    """Identifies the directory and its `store.json`: another result means that one of them was replaced."""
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
    """Become the owner of the log, and return its identity. A log without data becomes the new store `fresh_store` (a UUID).

    `jump` is a random number, for a lost identity. Raises what `read_identity` raises, or `DirectoryUnusable` (no space for a
    new store).
    """
    identity = read_identity(medium, cluster=cluster, log_id=log_id)
    if identity is not None and identity.incarnation and not medium.segments():
        identity = None  # its data is gone: this is a new store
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
    """The identity of a log, None for a new store. If it is damaged or missing, the log's newest head says it. Changes nothing.

    Raises `WrongCluster`, `NewerFormat`, `DirectoryUnusable` (an older format), or `Corrupt` if not even the log says it.
    """
    said = medium.read_identity()
    if said is None and not medium.segments():
        return None
    identity = _decode(medium, said) if said is not None else None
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
    raise medium.damaged(0, 0, "nothing says which store this is; move it away, and a new store is filled in its place")


def encode_identity(identity: Identity) -> bytes:
    """The identity as JSON, with a CRC."""
    fields: dict[str, Any] = {"format": FORMAT, **asdict(identity)}
    return json.dumps({**fields, "crc32": _crc_of(fields)}).encode()


def parse_identity(encoded: bytes) -> tuple[int, Identity | None] | None:
    """Return the format of an encoded identity, and the identity if it has today's fields; None if it is damaged."""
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


def _decode(medium: Medium, said: bytes) -> Identity | None:
    """The identity; None if it is damaged."""
    version, identity = parse_identity(said) or (FORMAT, None)
    if version > FORMAT:
        raise NewerFormat(f"{medium.name} has format {version}; this program knows format {FORMAT}: upgrade it")
    if version < FORMAT:
        raise DirectoryUnusable(
            f"{medium.name} has format {version}, and the rest of the system has format {FORMAT}: if it is an old copy of one "
            "store, move it away, and a new store is backfilled in its place"
        )
    return identity


def no_space(name: str) -> DirectoryUnusable:
    """The error for a disk or server that is too full for a new store."""
    return DirectoryUnusable(f"{name} has no space for a new store: free some, or give another directory")


def unusable(directory: Path, error: OSError) -> DirectoryUnusable:
    """The error for a directory that cannot be written."""
    if error.errno in _FULL:
        return no_space(str(directory))
    why = error.strerror
    return DirectoryUnusable(f"{directory} cannot be written ({why}): make it writable, or give another directory")


def _try_to_write(directory: Path) -> None:
    """Make and remove a file: for root, or on a read-only file system, the file mode says nothing. A full disk is no error."""
    probe = directory / "probe.tmp"
    try:
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT, 0o600))
        os.unlink(probe)
    except OSError as error:
        if error.errno not in _FULL:
            raise
