"""The stored form of a `HandlerCommit`. No other module knows it, apart from ``old_commits``. Pure.

A commit is the msgpack array of its fields up to `taken`, and then those up to `open_waits` if needed. It differs from the form
in memory in three ways:

- The manifests of record logs are among the steps and in place of the timers, under `LOG_KEY`. The field `logs` has only what
  is spent.
- The signals and the suspension (``long_calls``) are among the cancelled calls, under `WAITS_KEY`. A third item marks a
  suspension as verified.
- The numbers of the sends that change grants are one higher.
"""

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.commits.commit import NO_LOGS, Claim, HandlerCommit, Parked, RecordLogs, Send, pack, unpack
from trilogue.commits.long_calls import CallSignal, Suspension, UnverifiedSuspension
from trilogue.commits.old_commits import flat_trail, with_cause, without_guard
from trilogue.commits.origins import Moved
from trilogue.commits.timers import UnreadTimers, first_due_us

LOG_KEY: Final[Any] = 0
WAITS_KEY: Final[Any] = ""
_STORED_FIELDS: Final = HandlerCommit._fields.index("signals")
_MOVED: Final = HandlerCommit._fields.index("moved")
COMMON_FIELDS: Final = HandlerCommit._fields.index("headers")
RARE_DEFAULTS: Final = HandlerCommit(0)[COMMON_FIELDS:]
_PARKED: Final = HandlerCommit._fields.index("parked")
_TRAIL: Final = HandlerCommit._fields.index("trail")
_CAUSE: Final = Parked._fields.index("cause")
_CLAIM: Final = HandlerCommit._fields.index("claim")
_COMMON_CLAIM_FIELDS: Final = Claim._fields.index("failing")
_NESTED: Final[list[tuple[int, Any]]] = [
    (_PARKED, Parked),
    (_CLAIM, Claim),
    (_MOVED, Moved),
]


def pack_commit(commit: HandlerCommit) -> bytes:
    """Serialize a commit. Its record logs must be up to date (`LogsWrite`)."""
    if commit.open_waits:
        count = _STORED_FIELDS
    elif commit.moved is not None or commit.late or commit.past_runs or commit.journal_end:
        count = _STORED_FIELDS - 1 - (not commit.journal_end)
    else:
        count = _MOVED - (commit.failure_note is None)
    if commit.sends or commit.parked is not None:
        commit = _with_grant_numbers(commit, +1)
    elif commit[COMMON_FIELDS:] == RARE_DEFAULTS:  # Missing fields get their defaults.
        count = COMMON_FIELDS
    if commit.logs is not None or commit.signals or commit.suspension is not None:
        commit = _folded(commit)
    items: tuple[Any, ...] = commit[:count]
    if commit.claim is not None and not commit.claim.failing and commit.claim.stall is None:
        items = (*items[:_CLAIM], commit.claim[:_COMMON_CLAIM_FIELDS], *items[_CLAIM + 1 :])
    return pack(items)


def commit_of(body: bytes) -> HandlerCommit:
    """Deserialize a commit, ignoring fields from later versions."""
    items = unpack(body)[:_STORED_FIELDS]
    if len(items) > _PARKED and (parked := items[_PARKED]) is not None and len(parked) <= _CAUSE:
        items[_PARKED] = with_cause(Parked(*parked))
    if len(items) > _TRAIL and items[_TRAIL]:
        items[_TRAIL] = flat_trail(items[_TRAIL])
    for at, kind in _NESTED:
        if at < len(items) and items[at] is not None:
            items[at] = kind(*items[at][: len(kind._fields)])
    commit = _with_grant_numbers(HandlerCommit(*items), -1)
    is_folded = WAITS_KEY in commit.cancelled or LOG_KEY in commit.steps or LOG_KEY in commit.timers
    return _unfolded(commit) if commit.logs or is_folded else commit


def _with_grant_numbers(commit: HandlerCommit, shift: int) -> HandlerCommit:
    """Shift the numbers of the sends that change grants, which are stored one higher."""
    parked = commit.parked
    refused = parked.refused if parked is not None else ()
    if not (commit.sends or refused) or not any(send[0].startswith(GRANTS) for send in (*commit.sends, *refused)):
        return commit

    def shifted(sends: Sequence[Send]) -> list[Send]:
        return [(to, identity, n + shift * to.startswith(GRANTS), bodies) for to, identity, n, bodies in sends]

    return commit._replace(sends=shifted(commit.sends), parked=parked and parked._replace(refused=shifted(refused)))


def _folded(commit: HandlerCommit) -> HandlerCommit:
    """Move the logs' manifests, the signals and the suspension into the fields in which they are stored."""
    logs = commit.logs or NO_LOGS
    fields: dict[str, Any] = {"logs": logs.spent or None}
    if logs.journal:
        fields["steps"] = {**commit.steps, LOG_KEY: logs.journal}
    if logs.timers:
        fields["timers"] = {LOG_KEY: (first_due_us(commit.timers), logs.timers)}
    if logs.journal or logs.timers or commit.signals or commit.suspension:
        mark = (True,) if commit.suspension is not None and commit.suspension.is_verified else ()
        fields["cancelled"] = {**commit.cancelled, WAITS_KEY: (commit.signals, commit.suspension, *mark)}
    return commit._replace(**fields)


def _unfolded(stored: HandlerCommit) -> HandlerCommit:
    spent: Any = stored.logs or {}
    steps = dict(stored.steps)
    journal = steps.pop(LOG_KEY, b"")
    first_us, timer_log = stored.timers.get(LOG_KEY, (0, b""))
    waits: Any = stored.cancelled.get(WAITS_KEY)
    signals, suspension, *mark = waits or ((), None)
    kind = Suspension if mark else UnverifiedSuspension
    return stored._replace(
        signals=[CallSignal(*one[: len(CallSignal._fields)]) for one in signals],
        suspension=suspension and kind(*suspension[: len(Suspension._fields)]),
        timers=UnreadTimers(first_us) if timer_log else stored.timers,
        steps=steps,
        sends=without_guard(stored.sends),
        cancelled={seq: why for seq, why in stored.cancelled.items() if seq != WAITS_KEY},
        logs=RecordLogs(journal, timer_log, spent) if journal or timer_log or spent else None,
    )
