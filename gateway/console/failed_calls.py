"""The console's list of failed calls, and its resuming of them. Rules:

1. A *kind* is a class, a method and an error type. Errors precede refusals, so that no flood of refusals hides an error.
2. The page fetches a kind's *selection*, asks for confirmation, and sends it back in batches. So it resumes only what it has
   counted, no request is long, and any gateway can serve the next one. Resuming a call twice resumes it once.
3. A kind names its error's type, so it selects refusals too. Closed calls are in no count or selection: each is resumed alone.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from trilogue.actors.runtime.clocks import time_of
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.commits.calls.call_messages import session_of
from trilogue.commits.calls.continuations import Choice
from trilogue.durable.management.failed_calls import OpenFailedCall, fair_share
from trilogue.durable.management.resuming import Included, LeftOut, Result
from trilogue.durable.management.unfinished_calls import FAILED, UnfinishedCall
from trilogue.gateway.console.actions import choice_in, json_body
from trilogue.gateway.responses import BadRequest, Request

SHOWN_KINDS_MAX: Final = 200
SHOWN_CALLS_MAX: Final = 200
BATCH_CALLS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 256 << 10
_TIME_US_MAX: Final = 1 << 53

type MayResume = Callable[[str], bool]
"""Gets an actor's session."""
type Report = Callable[[Sequence[OpenFailedCall], MayResume, int], dict[str, Any]]
"""Builds a report. The number is how many calls of each kind it counts at most."""


def kinds_report(failures: Sequence[OpenFailedCall], may_resume: MayResume, most: int) -> dict[str, Any]:
    """Return the kinds of these failures: errors before refusals, and then with the most calls first."""
    by_kind: dict[tuple[str, str, str], list[OpenFailedCall]] = {}
    for one in failures:
        by_kind.setdefault(one.kind, []).append(one)
    kinds = [_kind(by_kind[kind], may_resume, most) for kind in sorted(by_kind)]
    kinds.sort(key=lambda one: (not one["count"], one["is_refusal"], -one["count"]))
    return {"kinds": kinds[:SHOWN_KINDS_MAX], "kinds_more": max(0, len(kinds) - SHOWN_KINDS_MAX)}


def _kind(calls: Sequence[OpenFailedCall], may_resume: MayResume, most: int) -> dict[str, Any]:
    unclosed = [one for one in calls if not one.is_closed]
    newest = max(unclosed or calls, key=_failed_us)
    class_name, method, error_type = newest.kind
    return {
        "class": class_name,
        "method": method,
        "error_type": error_type,
        "error": newest.note.message,
        "is_refusal": all(one.note.has_refused for one in unclosed or calls),
        "count": min(len(unclosed), most),
        "closed": len(calls) - len(unclosed),
        "has_more": len(unclosed) > most,
        "last_ms": _failed_us(newest) // 1000,
        "may_resume": any(may_resume(one.session) for one in unclosed),
    }


def kind_report(failures: Sequence[OpenFailedCall], may_resume: MayResume, most: int) -> dict[str, Any]:
    """Return the failures' one kind, and its newest calls. Closed ones come last."""
    newest = sorted(failures, key=lambda one: (one.is_closed, -_failed_us(one)))[:SHOWN_CALLS_MAX]
    calls = [
        {**_name_of(one), "error": one.note.message, "sender": one.note.continuation.sender}
        | {"may_resume": may_resume(one.session), "is_closed": one.is_closed, "is_refusal": one.note.has_refused}
        for one in newest
    ]
    return {"kind": _kind(failures, may_resume, most) if failures else None, "calls": calls}


def selection_report(failures: Sequence[OpenFailedCall], may_resume: MayResume, most: int) -> dict[str, Any]:
    """Return the calls to resume. Those of each actor are in the order of their failures."""
    allowed = [one for one in failures if may_resume(one.session)]
    unclosed = [one for one in allowed if not one.is_closed]
    calls = [*map(_name_of, fair_share(unclosed, most))]
    return {"calls": calls, "has_more": len(unclosed) > most, "closed": len(allowed) - len(unclosed)}


def _failed_us(one: OpenFailedCall) -> int:
    return one.note.continuation.failed_us


def _name_of(one: OpenFailedCall) -> dict[str, Any]:
    """A scheduled call has no seq, so its time identifies it."""
    class_name, _, actor_id = one.session.partition("/")
    return {"class": class_name, "id": actor_id, "seq": one.note.seq or None, "failed_us": _failed_us(one)}


def batch_of(request: Request) -> tuple[list[UnfinishedCall], Included, Choice | None]:
    match json_body(request, BATCH_BYTES_MAX):
        case {"calls": list(calls), **more} if 0 < len(calls) <= BATCH_CALLS_MAX:
            included = Included(closed=more.get("include_closed") is True, refusals=True)
            return [*map(_call_named, calls)], included, choice_in(more)
    raise BadRequest(400, f"give 1 to {BATCH_CALLS_MAX} calls")


def _call_named(name: object) -> UnfinishedCall:
    match name:
        case {"class": str(class_name), "id": str(actor_id), "seq": seq, "failed_us": int(failed_us)}:
            if (seq is None or (type(seq) is int and 0 < seq <= SEQ_MAX)) and 0 < failed_us < _TIME_US_MAX:
                class_name, _, actor_id = session_of(class_name, actor_id).partition("/")
                return UnfinishedCall(
                    class_name=class_name,
                    id=actor_id,
                    method=None,
                    seq=seq,
                    status=FAILED,
                    waits_for=(),
                    stored_at=None,
                    due=None,
                    queued=0,
                    failed_at=time_of(failed_us),
                )
    raise BadRequest(400, "give the class, the id, the seq and the failed_us of each call")


def resumed_report(results: Sequence[Result]) -> dict[str, Any]:
    shown = ("the call was closed meanwhile" if isinstance(one, LeftOut) else one for one in results)
    return {"results": [{"seq": one} if isinstance(one, int) else {"problem": str(one)} for one in shown]}
