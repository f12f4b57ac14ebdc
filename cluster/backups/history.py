"""Decides which earlier states a place keeps. Pure. Rules:

1. A state is kept until it is `keep_s` older than the newest one. The newest one never expires.
2. `keep_s` belongs to the place: a run that is not given one uses the last. A new value applies to all states.
3. A state can also be *held* until a fixed time (``succession``).
4. The states that share a piece are consecutive. The newest manifest lists the piece with the last of them, so a run reads no
   other manifest.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from trilogue.cluster.backups.manifest import BackupManifest, KeptState, run_of

STATES_MAX: Final = 2_500
"""Every manifest lists the earlier states. This bound allows a run every five minutes for a week."""


def as_earlier(path: str, manifest: BackupManifest, shared: Collection[str], held_until_ms: int = 0) -> list[KeptState]:
    """Return all states of a place whose newest manifest is `manifest`, once a state with the pieces `shared` follows.

    If the newest state is held, the others are held for as long as they would have been kept.
    """
    earlier = list(manifest.earlier)
    if held_until_ms:
        earlier = [one._replace(held_until_ms=max(one.held_until_ms, one.made_ms + 1000 * manifest.keep_s)) for one in earlier]
    own = tuple(piece.path for piece in manifest.pieces if piece.path not in shared)
    return [*earlier, KeptState(path, manifest.made_ms, held_until_ms, own)]


def is_expired(state: KeptState, keep_s: int, now_ms: int) -> bool:
    """Apply rules 1 and 3."""
    return now_ms >= state.held_until_ms and (not keep_s or now_ms >= state.made_ms + 1000 * keep_s)


def kept_states(states: Sequence[KeptState], keep_s: int, now_ms: int, files: Collection[str]) -> tuple[KeptState, ...]:
    """Return the states that stay, with the pieces that they need. A state whose manifest is not in `files` is gone."""
    lasting = [state.manifest for state in states if state.manifest in files and not is_expired(state, keep_s, now_ms)]
    staying = set(lasting[-STATES_MAX:])
    kept: list[KeptState] = []
    for state in states:
        if state.manifest in staying:
            kept.append(state)
        elif kept:
            last = kept[-1]
            older = (path for path in state.pieces if run_of(path) <= run_of(last.manifest))
            kept[-1] = last._replace(pieces=(*last.pieces, *older))
    return tuple(kept)


def files_of(states: Sequence[KeptState]) -> set[str]:
    """Return the files that these states need beyond those of the newest state."""
    return {path for state in states for path in (state.manifest, *state.pieces)}
