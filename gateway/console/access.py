"""What a member may see and do in the console. No I/O. Rules:

1. The right to read a session shows its messages, and an actor's calls with their outcomes and events. No grant shows those.
2. States, schedules, steps, waits, signals and tracebacks also need the right to read the actor's commits, which contain them.
3. The system's health and the lists of unfinished and failed calls need the right to watch.
4. An *operator* of a session may watch the system, and may trim that session. Such a token could delete the calls anyway.
5. A browser may use the console's routes only from the console's own origin, even if the gateway allows others.
6. Resuming a failed call stores a call, so an operator also needs the right to write.
"""

from trilogue.actors.protocol.ids import HIDDEN, partition_of
from trilogue.actors.protocol.rights import Rights
from trilogue.commits.commit import GroupSessionNames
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
    """Browsers send Sec-Fetch-Site only to HTTPS and loopback, and otherwise at least the Origin of a POST."""
    if (site := headers.get(b"sec-fetch-site")) is not None:
        is_own = site in (b"same-origin", b"none")
    else:
        is_own = b"origin" not in headers or headers[b"origin"].partition(b"://")[2] == headers.get(b"host")
    if not is_own:
        raise BadRequest(403, "the console accepts no requests from other sites: open it at the gateway's own address")
