"""Tells the user what workers will do with imported calls and imported messages of handlers (``rules.pending_events``)."""

import re
from collections.abc import Callable
from functools import lru_cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Final

from trilogue.commits.calls.call_messages import CALL, SCHEDULE, CallMessage, unpack_call
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.staging import StagedMessage, StagedSession, Staging

ACTORS_CACHED_MAX: Final = 4096
_HANDLER: Final = re.compile(r"@[A-Za-z0-9][A-Za-z0-9_.-]*/(.+)")
WITHOUT_STATES: Final = (
    "the input has no states for these actors. Workers pause each one until `trilogue handlers unpause APP --all`, which "
    "runs its imported calls again to build its state: without their sends, but with their steps and schedules. The actors' "
    "sessions"
)
_INCOMPLETE: Final = "some calls of these actors are missing or erased, so unpausing them may build wrong states"
_AWAITING: Final = "these actors have awaited other actors, so unpausing them stops before it makes those calls a second time"
_SCHEDULED: Final = "these actors have schedules, so unpausing them may repeat scheduled calls that have already run"
_SENT: Final = (
    "the input has messages that handlers have sent. An app sends them again if it handles the imported messages that caused "
    'them, so start it after the import with begin="now". The handled sessions'
)


def has_calls(staging: Staging, session: str) -> bool:
    """Return whether the input has calls for an actor in this session."""
    return "/" in session and any(map(_call_in, staging.messages(session, 0)))


def warn_about_workers(staging: Staging, findings: InputFindings, on_step: Callable[[], object]) -> None:
    """Warn about the planned sessions that get new messages."""
    is_actor = lru_cache(maxsize=ACTORS_CACHED_MAX)(partial(has_calls, staging))
    for session in staging.sessions():
        if session.plan.done < session.last_seq and is_actor(session.name):
            _warn_about_actor(session, staging, findings)
        on_step()
    for sender, sent in groupby(staging.new_from_handlers(), itemgetter(0)):
        if not (handler := _HANDLER.fullmatch(sender)):
            continue
        if not is_actor(handler[1]):
            findings.warn(_SENT, session=handler[1])
        elif any(call and call.kind == CALL for call in (unpack_call(body) for _, body in sent if body)):
            findings.warn(_AWAITING, session=handler[1])
        on_step()


def _warn_about_actor(session: StagedSession, staging: Staging, findings: InputFindings) -> None:
    findings.warn(WITHOUT_STATES, session=session.name)
    is_incomplete = session.first_seq > 1
    has_schedule = False
    for message in staging.messages(session.name, 0):
        is_incomplete |= message.body is None
        has_schedule |= (call := _call_in(message)) is not None and call.kind == SCHEDULE
    if is_incomplete:
        findings.warn(_INCOMPLETE, session=session.name)
    if has_schedule:
        findings.warn(_SCHEDULED, session=session.name)


def _call_in(message: StagedMessage) -> CallMessage | None:
    return unpack_call(message.body) if message.body and not message.body[:1].isascii() else None
