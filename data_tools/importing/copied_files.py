"""Which files of an export the target of a move has whole, so that a later round can pass over them. Pure.

A file never gains content under its name. So the target records digests of names, which a copy of the export that was continued
separately does not match.
"""

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from trilogue.actors.protocol.format.move_states import MoveState
from trilogue.data_tools.export.manifest import ExportManifest

_DIGEST_BYTES: Final = 7


class CopiedFiles(NamedTuple):
    """The content of `MoveState.copied`. The order of the fields is the stored format."""

    files: int = 0  # So many of the manifest's first data files.
    data_digest: int = 0
    sessions_digest: int = 0  # 0 if some edits were left for a later round.
    keys_digest: int = 0  # 0 if some keys were left for a later round.
    sessions: int = 0  # How many sessions the manifest's data files had.

    @classmethod
    def of(cls, manifest: ExportManifest, files: int, *, has_keys: bool = True) -> CopiedFiles:
        """Describe the manifest's first data files, its descriptions and its keys."""
        data_digest = _digest(file.path for file in manifest.files[:files])
        return cls(files, data_digest, _digest(manifest.session_files), _digest(manifest.key_files) if has_keys else 0)


class Present(NamedTuple):
    """What an earlier round has copied of this manifest: its first data files, and possibly its descriptions and keys."""

    files: int = 0
    has_sessions: bool = False
    has_keys: bool = False
    sessions: int | None = None  # How many the data files have, if neither those nor the descriptions have changed.


def copied_in(states: list[MoveState]) -> tuple[int, ...]:
    """Return what all partitions have recorded, or nothing if they differ."""
    return states[0].copied if len({one.copied for one in states}) == 1 else ()


def present_of(manifest: ExportManifest, states: list[MoveState]) -> Present:
    """Compare a manifest with what the target has recorded."""
    if len(recorded := copied_in(states)) != len(CopiedFiles._fields):
        return Present()
    before = CopiedFiles(*recorded)
    now = CopiedFiles.of(manifest, before.files)
    if now.data_digest != before.data_digest:
        return Present()
    has_sessions = now.sessions_digest == before.sessions_digest
    sessions = before.sessions if has_sessions and before.files == len(manifest.files) else None
    return Present(before.files, has_sessions, now.keys_digest == before.keys_digest, sessions)


def _digest(paths: Iterable[str]) -> int:
    return int.from_bytes(hashlib.blake2b("\n".join(paths).encode(), digest_size=_DIGEST_BYTES).digest())
