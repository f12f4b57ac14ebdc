"""Reads a backup's files, and checks them against the manifest. Each error names the file."""

import sys
from collections.abc import Iterator

from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.compacted_frame import encode_at_location, is_compacted
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, decode_header
from trilogue.actors.protocol.format.spans import ChainFollower
from trilogue.cluster.restoring.manifest import BackupManifest, ChainEnd, Piece, checksum
from trilogue.cluster.restoring.places import BackupPlace, read_file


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
    """Yield (path, problem) for each piece that is missing or has the wrong size."""
    for piece in manifest.pieces:
        if problem := _size_problem(piece, files.get(piece.path)):
            yield piece.path, problem


def _size_problem(piece: Piece, size: int | None) -> str:
    if size is None:
        return "is missing"
    return "" if size == piece.size else f"is damaged: it has {size:,} bytes instead of {piece.size:,}"
