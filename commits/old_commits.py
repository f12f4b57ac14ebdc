"""The forms of commits that only earlier releases wrote. ``commit_codec`` turns them into the present form. Pure.

- Releases up to 0.8.0 add one more send to a commit with a record log, signals or a suspension. It made release 0.3.0 park the
  session, and is never sent.
- They store only the reason why a session is parked, and drop its cause and its error when they change a commit. Both are then
  taken from the words that those releases wrote. The session's next attempt stores them.
- They store more than 16 timers of a trail as a first entry ``[0, "", timers]``, after which further ones may follow.
- Releases up to 0.7.0 do not mark a suspension as verified, and could suspend a call that had been woken or cancelled.
  ``commit_codec`` returns an `UnverifiedSuspension` for it.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.ids import RESERVED
from trilogue.commits.commit import ParkCause, Parked, Send

_GUARD_TARGET: Final = f"{RESERVED}upgrade-the-workers"
_AWAITS_CODE: Final = "A fix or a rollback continues the call, because each worker that starts tries it again."
_ASKS_CHOICE: Final = "`trilogue handlers retry` lets the call go on with --anyway, or start with --afresh"
_RECURS: Final = "\nTo run it again, let the call go on anyway, or start it afresh"
_PAUSES: Final = {
    "it is being forgotten": ParkCause.FORGETTING,
    "its state is being imported": ParkCause.MOVING,
    "its calls were imported": ParkCause.IMPORTED,
}
_REFUSED_FOR_ITS_AGE: Final = re.compile(rf"{re.escape(_GUARD_TARGET)}|{re.escape(GRANTS)}.*~[0-9]")
_UNREADABLE: Final = re.compile(
    r"trilogue\.[\w.]+\.(UsageError|InvalidArguments|BadValue|Mismatch): "
    r".*(has no public method|got an unexpected (argument|field)|state: the stored bytes cannot be read \(FormatError)"
)
_ERROR_LINE: Final = re.compile(r'^  File ".*\n(?:\s.*\n)*(?:[\w<>]+\.)*(\w+)(?:: |$)', re.MULTILINE)


def without_guard(sends: Sequence[Send]) -> list[Send]:
    """Drop the extra send that releases up to 0.8.0 add. A worker may have renamed its target for its partition."""
    return [send for send in sends if not send[0].startswith(_GUARD_TARGET)]


def flat_trail(trail: Sequence[Any]) -> Sequence[Any]:
    """Unpack the first entry of a trail, in which releases up to 0.8.0 store more than 16 timers."""
    match trail:
        case [after, skipped, more_skipped, [[_, "", nested], *later], *rest]:
            return [after, skipped, more_skipped, [*nested, *later], *rest]
    return trail


def with_cause(parked: Parked) -> Parked:
    """Derive the cause and the error from the words of the reason, if an earlier release has stored only those."""
    if lines := [*_ERROR_LINE.finditer(parked.reason)]:
        parked = parked.with_error(lines[-1][1], parked.reason[lines[-1].end() :])
    return parked._replace(cause=_cause_of(parked))


def _cause_of(parked: Parked) -> ParkCause:
    reason = parked.reason
    if parked.is_paused:
        return next((cause for start, cause in _PAUSES.items() if reason.startswith(start)), ParkCause.OTHER)
    if parked.refused:
        return ParkCause.CODE if _REFUSED_FOR_ITS_AGE.search(reason) else ParkCause.OTHER
    if reason.endswith(_AWAITS_CODE):
        return ParkCause.CHOICE if _ASKS_CHOICE in reason else ParkCause.CODE
    if _RECURS in reason:
        return ParkCause.RECURS
    return ParkCause.CODE if _UNREADABLE.match(reason.rpartition("\n")[2]) else ParkCause.OTHER
