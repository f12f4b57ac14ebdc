"""What a member may see and do in the console, and the one filter between what the gateway has read and what it shows. No I/O.

The right to read a session shows its messages, and an actor's calls with their outcomes and events. No grant shows those.
States, schedules, steps, waits, signals and tracebacks also need the right to read the actor's commits, which contain them.
An *operator* of a session may watch the system and trim that session: such a token could delete the calls anyway. Resuming a
failed call stores a call, so it also needs the right to write.

The filter names what stays, so a new field or finding is hidden until it is added here. A sentence about the system or an app
may name any actor, error or path. Only a member that may read everything gets it, and the others get the words of its kind.
Whether a view is partial depends only on the token, so saying that reveals nothing.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import COMMITS, for_restricted
from trilogue.actors.protocol.ids import HIDDEN, RESERVED, partition_of
from trilogue.actors.protocol.rights import Rights
from trilogue.cluster.health.doctor import Finding
from trilogue.cluster.health.kinds import KINDS, HealthProblem
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.management.group_status import GroupStatus
from trilogue.durable.management.timeline.building import Timeline, TimelineEntry
from trilogue.durable.management.timeline.reading import ActorPast
from trilogue.gateway.responses import BadRequest


def may_read_commits(rights: Rights, group: str, session: str, partitions: int) -> bool:
    """Return whether the rights cover an actor and its commits, which hold its state, steps, waits and tracebacks."""
    name = GroupSessionNames(group, partition_of(session, partitions), partitions).commits(session)
    return bool(rights.may("read")(session)) and rights.names(name)


def is_operator(rights: Rights, session: str) -> bool:
    return rights.watch and not session.startswith(HIDDEN) and bool(rights.may("trim")(session))


def may_resume(rights: Rights, session: str) -> bool:
    return is_operator(rights, session) and bool(rights.may("write")(session))


def check_may_watch(rights: Rights) -> None:
    if not rights.watch:
        raise BadRequest(403, f"the token of {rights.name} may not watch the system: ask for a token with that right")


def check_same_origin(headers: dict[bytes, bytes]) -> None:
    """Refuse all other origins, even those that the gateway allows. Sec-Fetch-Site comes only over HTTPS and loopback."""
    if (site := headers.get(b"sec-fetch-site")) is not None:
        is_own = site in (b"same-origin", b"none")
    else:
        is_own = b"origin" not in headers or headers[b"origin"].partition(b"://")[2] == headers.get(b"host")
    if not is_own:
        raise BadRequest(403, "the console accepts no requests from other sites: open it at the gateway's own address")


# ---------------------------------------------------------------------- filtering


class ActorRights(NamedTuple):
    """What a member may see of one actor that it may read, and do with it."""

    has_internals: bool  # Whether it may see what only the commits contain.
    may_operate: bool
    may_resume: bool

    def past(self, past: ActorPast) -> ActorPast:
        """Return the records with the outcomes that the member would get as a caller."""
        if self.has_internals:
            return past
        return past._replace(outcomes={seq: for_restricted(outcome) for seq, outcome in past.outcomes.items()})

    def timeline(self, timeline: Timeline) -> Timeline:
        """Return what the member may see of the timeline of `past`."""
        if self.has_internals:
            return timeline
        return Timeline(
            session=timeline["session"],
            group=timeline["group"],
            first_seq=timeline["first_seq"],
            last_seq=timeline["last_seq"],
            handled_seq=timeline["handled_seq"],
            status=timeline["status"],
            reason="",
            needs_choice=timeline["needs_choice"],
            has_worker=timeline["has_worker"],
            schedules=[],
            schedules_more=0,
            entries=[_without_internals(one) for one in timeline["entries"] if one["seq"] is not None],
            older=timeline["older"],
            failures_more=False,
        )


def _without_internals(entry: TimelineEntry) -> TimelineEntry:
    """Keep an error only if it is the call's outcome, which its caller can fetch too."""
    error = entry["error"] if entry["is_answered"] and entry["result"] is None else None
    is_stored, is_call = entry["kind"] != "deleted", entry["kind"] not in ("message", "erased")
    return TimelineEntry(
        key=entry["key"],
        seq=entry["seq"],
        at_ms=entry["at_ms"],
        kind=entry["kind"],
        method=entry["method"] if is_stored else None,
        arguments=entry["arguments"] if is_stored else {},
        detail=entry["detail"] if is_stored else "",
        caller=entry["caller"] if is_stored else "",
        status=entry["status"],
        is_answered=entry["is_answered"],
        result=entry["result"],
        error=error and {**error, "traceback": ""},
        attempts=entry["attempts"],
        retry_ms=entry["retry_ms"],
        running_s=entry["running_s"],
        may_cancel=entry["may_cancel"],
        is_stopping=entry["is_stopping"],
        continues=entry["continues"],
        steps=[],
        steps_more=0,
        awaited_calls=0,
        awaited_calls_ended=0,
        wait=None,
        signals=[],
        failure=None,
        obstacle=None,
        notes=["this token may not read its steps, waits and tracebacks"] if is_call else entry["notes"],
    )


class Viewer:
    """The member of one request. `may_read` decides about a session, and includes the member's grants."""

    def __init__(self, rights: Rights, may_read: Callable[[str], bool], partitions: int) -> None:
        self._rights = rights
        self._partitions = partitions
        self.may_read = may_read
        self.reads_all_sessions = "*" in rights.read
        prefixes = [one.removesuffix("*") for one in rights.read if one.startswith(RESERVED) and one.endswith("*")]
        self.reads_everything = self.reads_all_sessions and COMMITS.startswith((*prefixes,))

    def has_internals(self, group: str, session: str) -> bool:
        return may_read_commits(self._rights, group, session, self._partitions)

    def of_actor(self, group: str, session: str) -> ActorRights:
        rights = self._rights
        return ActorRights(self.has_internals(group, session), is_operator(rights, session), may_resume(rights, session))

    def problems(self, problems: Iterable[HealthProblem]) -> list[HealthProblem]:
        return [*(problems if self.reads_everything else dict.fromkeys(one.in_general() for one in problems))]

    def findings(self, findings: Iterable[Finding]) -> list[Finding]:
        return [*(findings if self.reads_everything else map(_in_general, findings))]

    def app(self, status: GroupStatus) -> dict[str, Any]:
        """Return an app's workers. Its backlog counts all its sessions, so that needs the right to read them."""
        return {
            "group": status["group"],
            "workers": status["workers"],
            "behind": status["behind"] if self.reads_all_sessions else None,
            "warnings": status["warnings"] if self.reads_everything else [],
            "is_frozen": "frozen_s" in status,
            "has_warnings": bool(status["warnings"]),
        }

    def held_up(self, sessions: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """Yield those of these sessions that need attention which the member may read."""
        for one in sessions:
            if self.may_read(one["session"]):
                rights = self.of_actor(one["group"], one["session"])
                yield {
                    **{key: one[key] for key in ("session", "group", "status", "seq", "for_s", "waiting", "attempts")},
                    "reason": one["reason"] if rights.has_internals else "",
                    "needs_choice": "needs_choice" in one,
                    "may_operate": rights.may_operate,
                }

    def unlisted(self, status: GroupStatus) -> int:
        """Return how many of an app's parked sessions were not read, unless they may belong to others."""
        return status.get("parked_more", 0) if self.reads_all_sessions else 0


def _in_general(finding: Finding) -> Finding:
    if not finding.kind:
        return Finding(finding.topic, finding.where, "")
    problem = KINDS[finding.kind].problem("", subject=finding.where).in_general()
    return Finding(finding.topic, finding.where, problem.sentence, problem.remedy, finding.kind)
