"""The stored form of a `HandlerCommit`. No other module knows it. Pure.

A commit is the msgpack array of its fields up to `taken`, and then `failure_note` and `moved` if needed. Release 0.3.0 drops
the fields that it does not know, and must not misread a commit that has a record log, signals or a suspension. So these are
stored in fields that it preserves:

1. The manifests are among the steps and in place of the timers, under `LOG_KEY`. That is no string, so code which lists
   steps or schedules raises an error instead of showing too few. The field `logs` has only what is spent.
2. The commit has one more send, `GUARD`, which every SessionActor refuses because its number is too high. A worker runs nothing
   until a commit's sends are stored. It parks and lists the session instead, and a current worker resumes it from that list.
3. Only `skip` drops a refused send. It compares the seqs of the cancelled calls, and so fails on `NO_SKIP` before it writes.
   The signals and the suspension (``signals``) are stored as that key's value. A third item marks a suspension as verified.
4. The numbers of the sends that change grants are stored one too high. That release sends them to an empty session
   (``grants``, rule 1), which refuses any number above 1. So it parks the session and keeps the sends, as in rule 2.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.ids import RESERVED
from trilogue.client.commits.commits import NO_LOGS, Claim, HandlerCommit, Parked, RecordLogs, Send, pack, unpack
from trilogue.client.commits.moves import Moved
from trilogue.client.commits.signals import CallSignal, Suspension, UnverifiedSuspension
from trilogue.client.commits.timers import UnreadTimers, first_due_us

LOG_KEY: Final[Any] = 0
GUARD_TARGET: Final = f"{RESERVED}upgrade-the-workers"
"""The reason for parking quotes this name."""
GUARD: Final = f"{GUARD_TARGET}~0", 0, 2, [b""]
NO_SKIP: Final[Any] = ""
_STORED_FIELDS: Final = HandlerCommit._fields.index("signals")
COMMON_FIELDS: Final = HandlerCommit._fields.index("headers")
RARE_DEFAULTS: Final = HandlerCommit(0)[COMMON_FIELDS:]
_CLAIM: Final = HandlerCommit._fields.index("claim")
_COMMON_CLAIM_FIELDS: Final = Claim._fields.index("failing")
_NESTED: Final[list[tuple[int, Any]]] = [
    (HandlerCommit._fields.index("parked"), Parked),
    (_CLAIM, Claim),
    (HandlerCommit._fields.index("moved"), Moved),
]


def pack_commit(commit: HandlerCommit) -> bytes:
    """Serialize a commit. Its record logs must be up to date (`LogsWrite`)."""
    count = _STORED_FIELDS if commit.moved is not None else _STORED_FIELDS - 1 - (commit.failure_note is None)
    if commit.sends or commit.parked is not None:
        commit = _with_grant_numbers(commit, +1)
    elif commit[COMMON_FIELDS:] == RARE_DEFAULTS:  # Missing fields get their defaults.
        count = COMMON_FIELDS
    if commit.logs is not None or commit.signals or commit.suspension is not None:
        commit = _guarded(commit)
    items: tuple[Any, ...] = commit[:count]
    if commit.claim is not None and not commit.claim.failing:
        items = (*items[:_CLAIM], commit.claim[:_COMMON_CLAIM_FIELDS], *items[_CLAIM + 1 :])
    body: bytes = pack(items)
    return body


def commit_of(body: bytes) -> HandlerCommit:
    """Deserialize a commit, ignoring fields from later versions."""
    items = unpack(body)[:_STORED_FIELDS]
    for at, kind in _NESTED:
        if at < len(items) and items[at] is not None:
            items[at] = kind(*items[at][: len(kind._fields)])
    commit = _with_grant_numbers(HandlerCommit(*items), -1)
    is_guarded = NO_SKIP in commit.cancelled or LOG_KEY in commit.steps or LOG_KEY in commit.timers
    return _unguarded(commit) if commit.logs or is_guarded else commit


def _with_grant_numbers(commit: HandlerCommit, shift: int) -> HandlerCommit:
    """Apply or undo rule 4."""
    parked = commit.parked
    refused = parked.refused if parked is not None else ()
    if not (commit.sends or refused) or not any(send[0].startswith(GRANTS) for send in (*commit.sends, *refused)):
        return commit

    def shifted(sends: Sequence[Send]) -> list[Send]:
        return [(to, identity, n + shift * to.startswith(GRANTS), bodies) for to, identity, n, bodies in sends]

    return commit._replace(sends=shifted(commit.sends), parked=parked and parked._replace(refused=shifted(refused)))


def _guarded(commit: HandlerCommit) -> HandlerCommit:
    """Apply rules 1 to 3."""
    logs = commit.logs or NO_LOGS
    fields: dict[str, Any] = {"logs": logs.spent or None}
    if logs.journal:
        fields["steps"] = {**commit.steps, LOG_KEY: logs.journal}
    if logs.timers:
        fields["timers"] = {LOG_KEY: (first_due_us(commit.timers), logs.timers)}
    if logs.journal or logs.timers or commit.signals or commit.suspension:
        fields["sends"] = [*_without_guard(commit.sends), GUARD]
        mark = (True,) if commit.suspension is not None and commit.suspension.is_verified else ()
        fields["cancelled"] = {**commit.cancelled, NO_SKIP: (commit.signals, commit.suspension, *mark)}
    return commit._replace(**fields)


def _unguarded(stored: HandlerCommit) -> HandlerCommit:
    """Undo rules 1 to 3."""
    spent: Any = stored.logs or {}
    steps = dict(stored.steps)
    journal = steps.pop(LOG_KEY, b"")
    first_us, timer_log = stored.timers.get(LOG_KEY, (0, b""))
    waits: Any = stored.cancelled.get(NO_SKIP)
    signals, suspension, *mark = waits or ((), None)
    kind = Suspension if mark else UnverifiedSuspension
    return stored._replace(
        signals=[CallSignal(*one[: len(CallSignal._fields)]) for one in signals],
        suspension=suspension and kind(*suspension[: len(Suspension._fields)]),
        timers=UnreadTimers(first_us) if timer_log else stored.timers,
        steps=steps,
        sends=_without_guard(stored.sends),
        cancelled={seq: why for seq, why in stored.cancelled.items() if seq != NO_SKIP},
        logs=RecordLogs(journal, timer_log, spent) if journal or timer_log or spent else None,
    )


def _without_guard(sends: Sequence[Send]) -> list[Send]:
    """Return the real sends. A worker may have renamed the guard's target for its partition."""
    return [send for send in sends if not send[0].startswith(GUARD_TARGET)]
