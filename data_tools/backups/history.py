"""Decides which earlier states a place keeps. Pure. Rules:

1. A state serves every moment until the next one, so it is kept for `keep_s` from then on. The newest one never expires.
2. A period belongs to the place: a run that is not given one uses the last, and a new one applies to all states. A place
   that has none keeps every state, because any of them may be the last copy of something. 0 applies to its own run only.
3. A state can also be *held* until a fixed time (``succession``).
4. The states that share a piece are consecutive. The newest manifest lists the piece with the last of them, so a run reads no
   other manifest.
5. Beyond `STATES_MAX`, the states that leave the smallest gaps go, so that the rest still cover the whole period.
   None goes from a place that keeps every state.
"""

import math
from collections.abc import Collection, Sequence
from typing import Final

from trilogue.cluster.restoring.manifest import FOREVER_S, BackupManifest, KeptState, run_of

STATES_MAX: Final = 2_500
"""Every manifest lists the earlier states. This bound allows a run every five minutes for a week."""


def period_s(asked_s: int | None, previous: BackupManifest | None) -> int:
    """Return for how long to keep states: as asked, or else as in the previous run."""
    if asked_s is not None:
        return asked_s
    return previous.keep_s if previous is not None and previous.keep_s else FOREVER_S


def as_earlier(path: str, manifest: BackupManifest, shared: Collection[str], held_until_ms: int = 0) -> list[KeptState]:
    """Return all states of a place whose newest manifest is `manifest`, once a state with the pieces `shared` follows.

    If the newest state is held, the others are held for as long as they would have been kept.
    """
    earlier = list(manifest.earlier)
    if held_until_ms:
        ends = period_ends(earlier, manifest.keep_s, manifest.made_ms)
        earlier = [one._replace(held_until_ms=max(one.held_until_ms, ends[one.manifest])) for one in earlier]
    own = tuple(piece.path for piece in manifest.pieces if piece.path not in shared)
    return [*earlier, KeptState(path, manifest.made_ms, held_until_ms, own)]


def period_ends(states: Sequence[KeptState], keep_s: int, newest_ms: int) -> dict[str, int]:
    """Return the Unix time in ms until which rule 1 keeps each state, by its manifest. A state of `newest_ms` follows them."""
    times = [*(state.made_ms for state in states), newest_ms]
    return {state.manifest: next_ms + 1000 * keep_s if keep_s else 0 for state, next_ms in zip(states, times[1:], strict=True)}


def unexpired(states: Sequence[KeptState], keep_s: int, newest_ms: int, now_ms: int) -> list[KeptState]:
    """Apply rules 1 and 3."""
    ends = period_ends(states, keep_s, newest_ms)
    return [state for state in states if now_ms < max(ends[state.manifest], state.held_until_ms)]


def _thinned(states: Sequence[KeptState], now_ms: int, states_max: int) -> list[KeptState]:
    """Apply rule 5. A state stays if it is the first to cover the period, or is held for longer than the next one."""
    left = list(states)

    def gap_ms(index: int) -> float:
        state, following = left[index], left[index + 1]
        if state.held_until_ms > max(now_ms, following.held_until_ms):
            return math.inf
        if index == 0:
            return math.inf if state.made_ms < following.made_ms else 0
        return following.made_ms - left[index - 1].made_ms

    while len(left) > states_max:
        del left[min(range(len(left) - 1), key=gap_ms)]
    return left


def kept_states(
    states: Sequence[KeptState], keep_s: int, now_ms: int, files: Collection[str], states_max: int = STATES_MAX
) -> tuple[KeptState, ...]:
    """Return the states that stay, with the pieces that they need. A state whose manifest is not in `files` is gone."""
    present = [state for state in states if state.manifest in files]
    if keep_s < FOREVER_S:
        present = _thinned(unexpired(present, keep_s, now_ms, now_ms), now_ms, states_max)
    staying = {state.manifest for state in present}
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
