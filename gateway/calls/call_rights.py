"""Decides whether a member may see, stop or signal a stored call (docs/operate/tokens.md#long-calls).

A member's *own* call is one whose message has the member as its sender. A nameless client's calls have no owner, and a
continuation belongs to the owner of the call that it continues. Once a call's message is gone, its failure or its journal's
copy counts. Without those, the call has no owner, and may be of any method.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.globs import matcher
from trilogue.client.calls.caller import DEFAULT_SENDER
from trilogue.client.commit_io.chunk_io import journal_of
from trilogue.client.commit_io.kept_failures import present_run
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import Party, StoredEvent, unpack_call
from trilogue.commits.calls.continuations import party_of
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.long_calls import STOP
from trilogue.durable.catalogue.entries import ClassDescription
from trilogue.durable.workers.rules.next_commits import kept_message
from trilogue.gateway.auth.access import MemberRights
from trilogue.gateway.responses import BadRequest, ProblemType


class CallOrigin(NamedTuple):
    """Who has made a call, and to which method. Either is "" if it is not known."""

    owner: str = ""
    method: str = ""
    is_restricted: bool = False


async def origin_of(parts: ClientParts, group: str, session: str, seq: int) -> CallOrigin | None:
    """Return the origin of a call, or None if the call has ended permanently and its message is gone. Raises `Unavailable`."""
    for message in await parts.history.left(session, seq - 1, seq):
        if message.edit != "erased":
            return _origin(StoredEvent(seq, message.sender_id, message.body, getattr(message, "packed_headers", b"")))
    return await with_partition_for(parts, group, session, partial(_kept_origin, session, seq))


async def _kept_origin(session: str, seq: int, access: PartitionAccess, names: GroupSessionNames) -> CallOrigin | None:
    run = await present_run(access, names, session, seq)
    if run.failure is not None:
        return _owned(Party(run.failure.continuation.sender, run.failure.continuation.is_restricted), run.failure.method)
    commit, seq = run.commit, run.seq
    if seq != commit.cursor + 1:
        return None if seq <= commit.cursor else CallOrigin()
    if (logged := await journal_of(access, names, session, commit)) is None:
        raise Unavailable(f"a worker has changed the journal of {session!r} concurrently: try again")
    kept = kept_message(commit, logged)
    return CallOrigin() if kept is None else _origin(StoredEvent(seq, kept.sender_id, kept.body, kept.headers))


def _origin(event: StoredEvent) -> CallOrigin:
    if (call := unpack_call(event.body)) is None:
        return CallOrigin()
    return _owned(party_of(event), call.method)


def _owned(party: Party, method: str) -> CallOrigin:
    sender, is_restricted = party
    is_nameless = sender == DEFAULT_SENDER and not is_restricted
    return CallOrigin("" if is_nameless else sender, method, is_restricted)


def shown_to(rights: MemberRights, described: ClassDescription) -> ClassDescription:
    return described if rights.is_owner else described.for_members()


def check_may_see(rights: MemberRights, origin: CallOrigin | None, described: Callable[[], ClassDescription]) -> None:
    """Raise `BadRequest` unless a member that may not read the actor may see this call."""
    advice = "to see it, a token needs the right to read the actor"
    if origin is None or not origin.method:
        raise BadRequest(404, f"there is no such call, or its message is gone: {advice}", kind=ProblemType.NO_RESULT)
    if origin.owner != rights.name:
        raise BadRequest(403, f"this is not a call of {rights.name}: {advice}")
    method = None if origin.is_restricted else described().methods.get(origin.method)
    if not (origin.is_restricted or (method and (method.is_exposed or method.caller_signals))):
        raise BadRequest(403, f"the back end has made this call, and its method is not marked @exposed: {advice}")


def check_may_signal(rights: MemberRights, session: str, described: ClassDescription, origin: CallOrigin, name: str) -> None:
    """Raise `BadRequest` unless the member may send this signal, or `STOP`. It must have the right to write or to trim."""
    verb, method = "stop" if name == STOP else "signal", described.methods.get(origin.method)
    label, may_trim = f"{described.name}.{origin.method:.255}", rights.may("trim")(session)
    if not may_trim and origin.owner != rights.name:
        raise BadRequest(403, f"this is not a call of {rights.name}: to {verb} it, a token needs the right to trim")
    if rights.is_owner or (name != STOP and method and matcher(tuple(method.caller_signals))(name)):
        return
    if method is not None and not method.is_exposed:
        raise BadRequest(403, f"{label} is not marked @exposed, so a member cannot {verb} its calls")
    if not origin.method and not all(one.is_exposed for one in described.methods.values()):
        raise BadRequest(403, f"this call's message is gone, and its method may not be exposed: {verb} it from Python")
    if not may_trim and name != STOP:
        advice = "list the name in @caller_may_signal, or use a token with the right to trim"
        raise BadRequest(403, f"{label} does not let its caller send the signal {name!r}: {advice}")
