"""The files of a backup, and the *manifest* that lists them. Pure.

::

    store-1/manifest-RUN.json     the manifest. If there are several, that of the highest run is valid
    store-1/journal-RUN-N.frames  a *piece*: consecutive frames of one log. It never changes
    store-1/claim-RUN             empty: this run has begun (``destination``)
    cluster.json, token, apps.json   *copies* of what the manifest contains, for commands that read a data directory

RUN is a counter and a random suffix, so no two runs write the same piece or manifest. Writing the manifest is the one step
that replaces the previous backup.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Corrupt, NewerFormat
from trilogue.actors.release import RELEASE
from trilogue.cluster.files import BACKUP_FORMAT, ClusterRecord, record_of, record_text, store_name

FORMAT: Final = 1
FOLDER: Final = store_name(1)
RECORD, TOKEN, APPS = "cluster.json", "token", "apps.json"
_OF_A_RUN: Final = re.compile(rf"{FOLDER}/(manifest|journal|claim)-([0-9]{{10}}-[0-9a-f]{{8}})(\.json|-[0-9]+\.frames|)")


class ChainEnd(NamedTuple):
    """The last frame of a part of a log."""

    frame: int = 0
    crc: int = 0
    epoch: int = 0


class Piece(NamedTuple):
    """A file with the frames after the previous piece's end, up to `end`."""

    path: str
    size: int
    sha256: str
    end: ChainEnd


class LogCopy(NamedTuple):
    """One log's pieces, in order.

    `writer_epoch` is the epoch of the log's writer during the backup. The pieces have all changes that `store` had made to its
    frames as of `rewrites`, which only that store interprets (``store.rewrites``).
    """

    log: int
    pieces: tuple[Piece, ...] = ()
    writer_epoch: int = 0
    store: str = ""
    rewrites: str = ""

    @property
    def end(self) -> ChainEnd:
        return self.pieces[-1].end if self.pieces else ChainEnd()


class BackupManifest(NamedTuple):
    """A whole backup.

    Attributes:
        files: The text of the data directory's record, token and apps.
        copies: The checksums that each copy may have: a run that is killed after its manifest leaves the previous copies.
        voter_set: The number of the system's voter set.
        doubt: Why the logs may end at different moments, or "".
    """

    made_at: str
    files: dict[str, str]
    copies: dict[str, list[str]]
    voter_set: int
    doubt: str
    logs: tuple[LogCopy, ...]

    @property
    def record(self) -> ClusterRecord:
        fields = json.loads(self.files[RECORD])
        record = record_of({name: value for name, value in fields.items() if name not in ("format", "written_by")})
        if record is None:
            raise Corrupt("the backup's manifest has invalid settings")
        return record

    @property
    def pieces(self) -> list[Piece]:
        return [piece for log in self.logs for piece in log.pieces]

    @property
    def size(self) -> int:
        """The total size of the pieces, in bytes."""
        return sum(piece.size for piece in self.pieces)


def checksum(content: bytes) -> str:
    return sha256(content).hexdigest()


def encode_manifest(manifest: BackupManifest) -> bytes:
    fields = {"format": FORMAT, "written_by": RELEASE, **manifest._asdict(), "logs": [log._asdict() for log in manifest.logs]}
    return json.dumps({**fields, "sha256": checksum(json.dumps(fields).encode())}).encode()


def decode_manifest(content: bytes, name: str) -> BackupManifest:
    """Parse the manifest that users know as `name`. Raises `Corrupt` or `NewerFormat`."""
    try:
        fields = json.loads(content)
        if fields.pop("sha256") != checksum(json.dumps(fields).encode()):
            raise Corrupt(f"{name} is damaged: its checksum is wrong")
        if fields["format"] > FORMAT:
            raise NewerFormat(f"{name} has format {fields['format']}: upgrade trilogue to {fields['written_by']}")
        logs = tuple(map(_log_of, fields["logs"]))
        return BackupManifest(**{**{key: fields[key] for key in BackupManifest._fields}, "logs": logs})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise Corrupt(f"{name} is damaged: it is not a whole manifest") from None


def _log_of(fields: dict[str, Any]) -> LogCopy:
    pieces = tuple(Piece(path, size, digest, ChainEnd(*end)) for path, size, digest, end in fields["pieces"])
    if any(_kind_of(piece.path) != "journal" for piece in pieces):
        raise ValueError("a piece lies outside the backup")
    return LogCopy(**{**{key: fields[key] for key in LogCopy._fields}, "pieces": pieces})


def copies_of(manifest: BackupManifest) -> dict[str, bytes]:
    """Return the content of each copy."""
    texts = {**manifest.files, RECORD: record_text(manifest.record, in_backup=True)}
    return {path: text.encode() for path, text in texts.items()}


def backed_up_cluster(content: bytes | None) -> str | None:
    """Return the system that the content of `RECORD` names, or None if that is not the record in a backup."""
    with contextlib.suppress(ValueError, RecursionError):
        match json.loads(content or b""):
            case {"format": int(version), "cluster": str(cluster)} if version == BACKUP_FORMAT:
                return cluster
    return None


# ---------------------------------------------------------------------- names


def next_run(paths: Iterable[str], suffix: str) -> str:
    """Return a run that is higher than those of all `paths`. `suffix` has eight random hex digits."""
    number, _, _ = max(map(run_of, paths), default="").partition("-")
    return f"{int(number or 0) + 1:010d}-{suffix}"


def run_of(path: str) -> str:
    """Return the run that wrote a piece, manifest or claim, or "" for any other file. Runs compare as strings."""
    found = _OF_A_RUN.fullmatch(path)
    return found[2] if found else ""


def _kind_of(path: str) -> str:
    found = _OF_A_RUN.fullmatch(path)
    return found[1] if found else ""


def valid_manifest(paths: Iterable[str]) -> str | None:
    """Return the path of the valid manifest, or None if there is none."""
    return max((path for path in paths if _kind_of(path) == "manifest"), default=None)


def manifest_path(run: str) -> str:
    return f"{FOLDER}/manifest-{run}.json"


def claim_path(run: str) -> str:
    return f"{FOLDER}/claim-{run}"


def piece_path(run: str, number: int) -> str:
    return f"{FOLDER}/journal-{run}-{number:06d}.frames"
