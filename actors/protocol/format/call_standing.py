"""Reads from an actor's newest commit where one of its calls stands (``trilogue.commits.commit_codec``). Pure.

It reads no journal, so its cost does not depend on the call's history. For the same reason, a hung call counts as running.
The result has no value, argument or error of the call.
"""

from collections.abc import Container, Sequence
from itertools import count
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.handler_sessions import (
    CANCELLED_FIELD,
    CLAIM_FIELD,
    CURSOR_FIELD,
    PARKED_FIELD,
    PARKED_TIMER_FIELD,
)

ENDED: Final = ""
TURN: Final = "turn"
_STEPS_FIELD: Final = 4
_STEPS_TIMER_FIELD: Final = 5
_OPEN_WAITS_FIELD: Final = 26
_PAUSED_FIELD: Final = 5  # These two are in a commit's `Parked`.
_RETRY_FIELD: Final = 7
_FAILING_FIELD: Final = 6  # In its `Claim`.
_STEP_DUE_FIELD: Final = 5  # In a `FailingStep`.

type OpenWaits = Sequence[tuple[str, int]]
"""Each wait, such as "signal:approval", "sleep:month" or "actor:Card/7", with its due time or 0."""


class Standing(NamedTuple):
    """A call's status or `ENDED`, what it waits for, and when it continues by itself, or 0."""

    status: str
    waits_for: Sequence[str] = ()
    due_us: int = 0

    def without_actors(self) -> Standing:
        """Hide which actors the call awaits, as from a caller that may not read its commits."""
        shown = ("actor" if one.startswith("actor:") else one for one in self.waits_for)
        return self._replace(waits_for=[*dict.fromkeys(shown)])


def waits_of_suspension(suspension: Sequence[Any]) -> OpenWaits:
    """Return the waits of a `Suspension`, each with the time at which the call wakes."""
    _, due_us, _, sleeps, receives, *_ = suspension
    return [*((f"signal:{name}", due_us) for name in receives), *((f"sleep:{name}", due_us) for name in sleeps)]


def standing_in(body: bytes, seq: int, workers: Container[str], now_us: int) -> Standing:
    """Return where the stored call `seq` stands. `body` is empty if the actor has no commit, and `workers` are connected."""
    commit = dict(enumerate(msgpack.unpackb(body, strict_map_key=False) if body else ()))
    cursor, cancelled = commit.get(CURSOR_FIELD, 0), commit.get(CANCELLED_FIELD, {})
    if seq <= cursor or seq in cancelled:
        return Standing(ENDED)
    parked, claim = commit.get(PARKED_FIELD), commit.get(CLAIM_FIELD)
    has_begun = bool(commit.get(_STEPS_FIELD))
    is_behind_timer = parked[PARKED_TIMER_FIELD] if parked else (has_begun or claim) and commit[_STEPS_TIMER_FIELD]
    if is_behind_timer or seq != next(one for one in count(cursor + 1) if one not in cancelled):
        return Standing("waiting", [TURN])
    retry_us = _field(parked, _RETRY_FIELD, 0)
    if parked and not retry_us:
        return Standing("paused" if _field(parked, _PAUSED_FIELD, False) else "parked")
    if parked and not claim:
        return Standing("retrying", (), max(retry_us, now_us))
    signals, suspension, *_ = cancelled.get("") or ((), None)
    received = [f"signal:{name}" for of_seq, name, *_ in signals if of_seq == seq]
    waits = waits_of_suspension(suspension) if suspension else commit.get(_OPEN_WAITS_FIELD, ()) if has_begun else ()
    left = [(name, due_us) for name, due_us in waits if name not in received and not 0 < due_us <= now_us]
    is_running = claim is not None and claim[0] in workers
    retries_us = [step[_STEP_DUE_FIELD] for step in _field(_field(claim, _FAILING_FIELD, ()), 0, ())] if is_running else []
    if parked:
        status = "retrying"
    elif is_running:
        status = "failing" if retries_us else "running"
    else:
        status = "suspended" if suspension and len(left) == len(waits) and len(received) <= suspension[2] else "waiting"
    due_us = min(filter(None, (*retries_us, *(due_us for _, due_us in left))), default=0)
    return Standing(status, [*dict.fromkeys(name for name, _ in left)], due_us)


def last_begun_in(body: bytes) -> int:
    """Return the last seq whose message the actor with this commit no longer needs."""
    commit = msgpack.unpackb(body, strict_map_key=False)
    is_other_event = _field(commit, PARKED_FIELD, None) or _field(commit, _STEPS_TIMER_FIELD, "")
    return int(commit[CURSOR_FIELD]) + bool(_field(commit, _STEPS_FIELD, None) and not is_other_event)


def _field(fields: Sequence[Any] | None, index: int, default: Any) -> Any:
    return fields[index] if fields is not None and index < len(fields) else default
