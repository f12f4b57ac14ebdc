"""The files of a backup, and the *manifest* that lists them.

::

    store-1/manifest-RUN.json                the manifest of one *snapshot*. That of the highest run is the newest
    store-1/journal-RUN-LOG-END-HASH.frames  a *piece*: one log's consecutive frames up to END. It never changes
    store-1/claim-RUN                        empty: this run has begun (``destination``)
    cluster.json, token, apps.json           *copies* from the newest manifest, for commands that read a data directory

RUN is a counter and a random suffix, so no two runs write the same piece or manifest. Writing the manifest is the one step
that adds a snapshot. In format 1, a piece has a number in place of LOG-END-HASH.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Corrupt, NewerFormat, ProtocolError
from trilogue.actors.protocol.format.compacted_frame import encode_at_location, is_compacted
from trilogue.actors.protocol.format.folds import ChainFollower
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, decode_header
from trilogue.actors.release import RELEASE
from trilogue.cluster.config.quantities import KEEP_S_MAX
from trilogue.cluster.files import RECORD, ClusterRecord, record_of, record_text
from trilogue.cluster.restoring import FOLDER, RUN_FILE, backed_up_cluster
from trilogue.data_tools.backups.places import BackupPlace, read_file

FORMAT: Final = 3
FOREVER_S: Final = KEEP_S_MAX
"""The period of a place that keeps every snapshot."""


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
    frames as of `rewrites`, which only that store interprets (``store.rewrites``). Only the pieces in `stale` may lack some,
    because the place had no room to replace them.
    """

    log: int
    pieces: tuple[Piece, ...] = ()
    writer_epoch: int = 0
    store: str = ""
    rewrites: str = ""
    stale: tuple[str, ...] = ()

    @property
    def end(self) -> ChainEnd:
        return self.pieces[-1].end if self.pieces else ChainEnd()


class KeptSnapshot(NamedTuple):
    """An earlier snapshot that the place keeps (``destination``). `pieces` are those that no later snapshot has."""

    manifest: str
    made_ms: int  # Both are Unix times.
    held_until_ms: int
    pieces: tuple[str, ...]


class BackupManifest(NamedTuple):
    """One snapshot of the system.

    Attributes:
        files: The text of the data directory's record, token and apps.
        copies: The checksums that each copy may have: a run that is killed after its manifest leaves the previous copies.
        voter_set: The number of the system's voter set.
        doubt: Why the logs may end at different moments, or "".
        keep_s: How long the place keeps earlier snapshots, or 0 if this run has kept none.
        earlier: Those snapshots, the oldest first.
        store_urls: Where the system kept its stores, or () for its data directory.
        addresses, home, taken_from: Which copy of the system has written the snapshot (``writing``).
    """

    made_at: str
    files: dict[str, str]
    copies: dict[str, list[str]]
    voter_set: int
    doubt: str
    logs: tuple[LogCopy, ...]
    keep_s: int = 0
    earlier: tuple[KeptSnapshot, ...] = ()
    store_urls: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    home: str = ""
    taken_from: str | None = None

    @property
    def record(self) -> ClusterRecord:
        fields = json.loads(self.files[RECORD])
        record = record_of({name: value for name, value in fields.items() if name not in ("format", "written_by")})
        if record is None:
            raise Corrupt("the backup's manifest has invalid settings")
        return record

    @property
    def made_ms(self) -> int:
        return self.record.backed_up_ms

    @property
    def pieces(self) -> list[Piece]:
        return [piece for log in self.logs for piece in log.pieces]

    @property
    def size(self) -> int:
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
        earlier = tuple(KeptSnapshot(*map(_frozen, snapshot)) for snapshot in fields.get("earlier", ()))
        known = {key: _frozen(fields[key]) for key in BackupManifest._fields if key in fields}
        return BackupManifest(**known)._replace(logs=tuple(map(_log_of, fields["logs"])), earlier=earlier)
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise Corrupt(f"{name} is damaged: it is not a whole manifest") from None


def _log_of(fields: dict[str, Any]) -> LogCopy:
    pieces = tuple(Piece(path, size, digest, ChainEnd(*end)) for path, size, digest, end in fields["pieces"])
    if any(_kind_of(piece.path) != "journal" for piece in pieces):
        raise ValueError("a piece lies outside the backup")
    return LogCopy(**{key: _frozen(fields[key]) for key in LogCopy._fields if key in fields})._replace(pieces=pieces)


def _frozen(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def copies_of(manifest: BackupManifest) -> dict[str, bytes]:
    texts = {**manifest.files, RECORD: record_text(manifest.record, in_backup=True)}
    return {path: text.encode() for path, text in texts.items()}


# ---------------------------------------------------------------------- names


def next_run(paths: Iterable[str], suffix: str) -> str:
    """Return a run that is higher than those of all `paths`. `suffix` has eight random hex digits."""
    number, _, _ = max(map(run_of, paths), default="").partition("-")
    return f"{int(number or 0) + 1:010d}-{suffix}"


def run_of(path: str) -> str:
    """Return the run that wrote a piece, manifest or claim, or "" for any other file. Runs compare as strings."""
    found = RUN_FILE.fullmatch(path)
    return found[2] if found else ""


def _kind_of(path: str) -> str:
    found = RUN_FILE.fullmatch(path)
    return found[1] if found else ""


def manifests_in(paths: Iterable[str]) -> list[str]:
    return sorted((path for path in paths if _kind_of(path) == "manifest"), reverse=True)


def newest_manifest(paths: Iterable[str]) -> str:
    return max(manifests_in(paths), default="")


def manifest_path(run: str) -> str:
    return f"{FOLDER}/manifest-{run}.json"


def claim_path(run: str) -> str:
    return f"{FOLDER}/claim-{run}"


def piece_path(run: str, log: int, last_frame: int, digest: str) -> str:
    """Return a piece's path. It describes the content, so that a later run can use the pieces of an unfinished one."""
    return f"{FOLDER}/journal-{run}-{log}-{last_frame}-{digest[:32]}.frames"


def piece_end(path: str) -> tuple[int, int] | None:
    """Return the log and the last frame that a path names, or None if it does not come from `piece_path`."""
    found = RUN_FILE.fullmatch(path)
    return (int(found[4]), int(found[5])) if found and found[4] else None


# ---------------------------------------------------------------------- reading


def follow(end: ChainEnd, frame: bytes, stop: ChainEnd | None) -> tuple[ChainEnd, bytes]:
    """Check that a store's frame or span continues the log after `end`. Return the new end, and the bytes that a piece holds.

    A span is clipped at `stop`, and otherwise taken to its own end, because only there is its CRC known. The bytes do not
    depend on where the store keeps the frame. Raises `Corrupt` or `ProtocolError`.
    """
    chain = ChainFollower(*end)
    taken = chain.take(frame, sys.maxsize) if stop is None else chain.take(frame, stop.frame, stop.crc)
    assert chain.crc is not None
    return ChainEnd(chain.index, chain.crc, chain.epoch), encode_at_location(taken, 0, 0) if is_compacted(taken) else taken


def read_piece(place: BackupPlace, piece: Piece) -> list[bytes]:
    """Return a piece's frames. Raises `Corrupt`."""
    content = read_file(place, piece.path)
    if problem := _size_problem(piece, None if content is None else len(content)):
        raise Corrupt(f"{piece.path} {problem}")
    if content is None or checksum(content) != piece.sha256:
        raise Corrupt(f"{piece.path} is damaged: its checksum is wrong")
    frames: list[bytes] = []
    at = 0
    try:
        while at < len(content):
            size = decode_header(content, at, ANY_FRAME_BYTES).frame_bytes
            frames.append(content[at : at + size])
            at += size
    except ProtocolError as error:
        raise Corrupt(f"{piece.path} is damaged: {error}") from None
    return frames


def bad_copies(place: BackupPlace, manifest: BackupManifest) -> Iterator[tuple[str, str]]:
    """Yield (path, problem) for each missing or damaged copy. `manifest` is the newest one."""
    for path, checksums in manifest.copies.items():
        if (content := read_file(place, path)) is None:
            yield path, "is missing"
        elif checksum(content) not in checksums:
            yield path, "is damaged: its checksum is wrong"


def bad_pieces(manifest: BackupManifest, files: dict[str, int]) -> Iterator[tuple[str, str]]:
    for piece in manifest.pieces:
        if problem := _size_problem(piece, files.get(piece.path)):
            yield piece.path, problem


def _size_problem(piece: Piece, size: int | None) -> str:
    if size is None:
        return "is missing"
    return "" if size == piece.size else f"is damaged: it has {size:,} bytes instead of {piece.size:,}"


def is_backup(place: BackupPlace, files: dict[str, int]) -> bool:
    """Return whether the place has a backup with a manifest, or any part of one."""
    return any(map(run_of, files)) or (RECORD in files and backed_up_cluster(read_file(place, RECORD)) is not None)


def read_manifest(place: BackupPlace, path: str) -> BackupManifest:
    """Read a manifest. `path` is empty if the place has none. Raises `Corrupt` or `NewerFormat`."""
    if not path:
        raise Corrupt(
            f"{FOLDER}/manifest-*.json is missing: the first backup to {place.name} did not finish, or this copy is incomplete"
        )
    if (content := read_file(place, path)) is None:
        raise Corrupt(f"{path} is missing")
    return decode_manifest(content, path)
