"""`trilogue call`, `result`, `progress`, `state`, `timeline`, `calls` and `classes`: work with actors without their code."""

import contextlib
import json
import math
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from trilogue.actors.protocol.errors import CallTimeout, Forbidden, InvalidArguments, TrilogueError, Unsent, UsageError
from trilogue.actors.protocol.ids import check_key, check_session
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.clocks import wall_us
from trilogue.cli.operations.messages import default_sender
from trilogue.client import Client
from trilogue.client.calls.events import progress_json
from trilogue.client.client import parts_of
from trilogue.client.commit_io import chunk_io, event_reader
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to
from trilogue.client.connection.queries import SEQ_MAX, check_count
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, client_of
from trilogue.commits.calls.call_messages import CALL, SEND, pack_call, session_of
from trilogue.commits.calls.outcomes import failure_in
from trilogue.commits.calls.readable import readable, result_json
from trilogue.commits.chunked_log import is_manifest
from trilogue.commits.commit import HandlerCommit, check_group
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.catalogue.entries import CATALOGUE, Catalogue, ClassDescription, NotInCatalogue, read_catalogue
from trilogue.durable.catalogue.secret_paths import STATE, ClassSecrets, hidden, hide_in_call
from trilogue.durable.management import failed_calls, operator_commands
from trilogue.durable.management.timeline.building import Timeline, timeline_of
from trilogue.durable.management.timeline.reading import read_past
from trilogue.durable.management.unfinished_calls import CallQuery
from trilogue.durable.states import MISSING_CHUNKS
from trilogue.durable.workers.awaiting.sleeping_calls import WaitStatus, sleeps_of
from trilogue.values.collections.references import State

type Mode = Literal["wait", "start", "one-way"]


class CommandLineCall(NamedTuple):
    """A call to an actor. `words` holds its arguments: one JSON object, or any number of NAME=VALUE."""

    class_name: str
    actor_id: str
    method: str
    words: Sequence[str | bytes]
    mode: Mode = "wait"
    key: str | None = None


async def call(system: LocatedSystem, wanted: CommandLineCall, timeout_s: float) -> dict[str, Any]:
    """Make a call, and report its `result` or `error`. If the call is stored but has not returned, report its `seq`.

    Raises `UsageError` if nothing was stored, and `CallTimeout` if it is unknown whether the call is stored.
    """
    if "=" in wanted.method or wanted.method.startswith("{"):
        raise UsageError(f"{wanted.method!r:.100} is no method's name: write CLASS/ID METHOD, and then the arguments")
    session, key = session_of(wanted.class_name, wanted.actor_id), None if wanted.key is None else check_key(wanted.key)
    async with _calling(system) as client:
        described = _described(await _catalogue(client), wanted.class_name)
        body = pack_call(SEND if wanted.mode == "one-way" else CALL, wanted.method, _arguments(described, wanted), True)
        caller, group = parts_of(client).caller, described.group
        caller.check_exposed(f"{described.name}.{wanted.method}", (method := described.method(wanted.method)).is_exposed)
        if method.is_read_only:
            if wanted.mode != "wait":
                raise UsageError(f"{wanted.method} is read-only, so its call is not stored: wait for its result")
            return await _report(session, caller.query(group, session, body, timeout_s))
        if wanted.mode == "wait":
            return await _report(session, caller.call(group, session, body, key, timeout_s))
        return {"session": session, "seq": (await caller.store(group, session, body, key, timeout_s)).seq}


async def result(system: LocatedSystem, class_name: str, actor_id: str, seq: int, timeout_s: float) -> dict[str, Any]:
    """Wait for the outcome of a stored call, and report it like `call`. Raises `NoResult`."""
    session, seq = session_of(class_name, actor_id), check_count("SEQ", seq, 1, SEQ_MAX)
    async with client_of(system) as client:
        group = _group_of(await _catalogue(client), class_name)
        caller = parts_of(client).caller
        report = await _report(session, caller.outcome(group, session, seq, timeout_s))
        if "error" in report and (later := await caller.resumed_as(group, session, seq)) is not None:
            report["error"]["resumed_as"] = later
        return report


async def progress(system: LocatedSystem, class_name: str, actor_id: str, seq: int) -> dict[str, Any]:
    session, seq = session_of(class_name, actor_id), check_count("SEQ", seq, 1, SEQ_MAX)
    async with client_of(system) as client:
        found = await event_reader.progress_of(parts_of(client), _group_of(await _catalogue(client), class_name), session, seq)
    return {"session": session, "seq": seq, **progress_json(found)}


async def state(
    system: LocatedSystem, name: str, actor_id: str | None, group: str | None, *, shortens: bool = False
) -> dict[str, Any]:
    session = check_session(name) if actor_id is None else session_of(name, actor_id)
    async with client_of(system) as client:
        if group is not None:
            groups = [check_group(group)]
        elif actor_id is not None:
            groups = [_group_of(await _catalogue(client), name)]
        else:
            groups = await _group_of_actor(client, session) or await operator_commands.groups(client)
        parts = parts_of(client)
        states = await parts.links.across(lambda _: _states(access_to(parts, session), groups, session))
        secrets = await _secrets_of(client, session)
    found = [one for one in states if one.stored]
    if not found:
        searched = f" in {' or '.join(groups)}" if groups else ""
        why = "nothing has changed it yet, or it was deleted"
        if any(one.wait for one in states):
            why = "its call is sleeping, and stores its changes when it ends; `trilogue timeline` shows the wait"
        raise TrilogueError(f"{session!r} has no stored state{searched}: {why}")
    if len(found) > 1:
        raise UsageError(f"{session!r} has a state in each of {', '.join(one.group for one in found)}: choose one with --group")
    [(group, commit, stored, wait)] = found
    if isinstance(stored, bytes) and is_manifest(stored):
        raise TrilogueError(MISSING_CHUNKS)
    shown = hidden(readable(stored, shortens=shortens), secrets.get(STATE))
    report = {"session": session, "group": group, "seq": commit.cursor, "state": shown}
    return report if wait is None else {**report, "wait": wait}


async def _secrets_of(client: Client, session: str) -> ClassSecrets:
    with contextlib.suppress(Forbidden):
        return (await read_catalogue(client)).secrets_of(session) if "/" in session else {}
    return {}


async def _group_of_actor(client: Client, session: str) -> list[str]:
    with contextlib.suppress(Forbidden, NotInCatalogue):
        return [(await read_catalogue(client)).group_of(session.partition("/")[0])] if "/" in session else []
    return []


async def group_of_actors(system: LocatedSystem, sessions: Sequence[str]) -> str:
    """Return the one group that has all these actors. Raises `UsageError`."""
    async with client_of(system) as client:
        catalogue = await _catalogue(client)
    advice = "name the app first, and then its sessions"
    for session in sessions:
        if "/" not in session or session.partition("/")[0] not in catalogue.entries:
            classes = ", ".join(catalogue.names) or "none"
            raise UsageError(f"{session!r:.100} is no actor (existing classes: {classes}): for a handler, {advice}")
    first, *others = dict.fromkeys(catalogue.group_of(session.partition("/")[0]) for session in sessions)
    if others:
        raise UsageError(f"these actors belong to the apps {first} and {others[0]}: give one command for each")
    return first


class _GroupState(NamedTuple):
    group: str
    commit: HandlerCommit
    stored: State
    wait: WaitStatus | None


async def _states(access: PartitionAccess, groups: list[str], session: str) -> list[_GroupState]:
    names = [*map(access.names_of, groups)]
    newest = await access.newest([one.commits(session) for one in names])
    found = []
    for one, (_, body) in zip(names, newest, strict=True):
        if body:
            commit, stored = await chunk_io.current_state(access, one, session, commit_of(body))
            sleeps = await sleeps_of(access, one.group, {session: commit}, wall_us())
            found.append(_GroupState(one.group, commit, stored, sleeps[session].wait))
    return found


async def timeline(
    system: LocatedSystem, class_name: str, actor_id: str, before: int | None, limit: int, *, shortens: bool = False
) -> Timeline:
    session = session_of(class_name, actor_id)
    async with client_of(system) as client:
        group = _group_of(await _catalogue(client), class_name)
        past, secrets = await read_past(parts_of(client), group, session, before, limit), await _secrets_of(client, session)
    found = timeline_of(past, sys.maxsize if shortens else math.inf)
    for call in (*found["entries"], *found["schedules"]):
        hide_in_call(call, secrets)
    return found


async def calls(system: LocatedSystem, only: str | None, query: CallQuery, limit: int) -> dict[str, Any]:
    async with client_of(system) as client:
        catalogue = await _catalogue(client)
        groups = {name: _group_of(catalogue, name) for name in (catalogue.names if only is None else [only])}
        return await failed_calls.listing_report(client, replace(query, classes=groups), limit)


async def classes(system: LocatedSystem, only: str | None) -> list[ClassDescription]:
    async with client_of(system) as client:
        catalogue = await _catalogue(client)
    return [_described(catalogue, name) for name in (catalogue.names if only is None else [only])]


@contextlib.asynccontextmanager
async def _calling(system: LocatedSystem) -> AsyncIterator[Client]:
    await check_system_responds(system)
    client = await system.client(sender=default_sender(system), close_timeout_s=DEFAULT_LIMITS.command_close_ms / 1000).open()
    try:
        yield client
    finally:
        with contextlib.suppress(Unsent):  # The command has already reported any message that was not sent.
            await client.close()


async def _catalogue(client: Client) -> Catalogue:
    try:
        return await read_catalogue(client)
    except Forbidden:
        advice = f"ask for one that may (`trilogue tokens new --read '{CATALOGUE}' …`)"
        raise Forbidden(f"this token may not read the catalogue of actor classes: {advice}") from None


def _named[Result](catalogue: Catalogue, find: Callable[[str], Result], name: str) -> Result:
    """Look up a class with one of the catalogue's methods. If it is unknown, the error lists the others."""
    try:
        return find(name)
    except NotInCatalogue as error:
        raise NotInCatalogue(f"{error}; existing classes: {', '.join(catalogue.names) or 'none'}") from None


def _described(catalogue: Catalogue, name: str) -> ClassDescription:
    return _named(catalogue, catalogue.described, name)


def _group_of(catalogue: Catalogue, name: str) -> str:
    return _named(catalogue, catalogue.group_of, name)


def _arguments(described: ClassDescription, wanted: CommandLineCall) -> dict[str, str]:
    from trilogue.durable.catalogue.arguments import encode_json, encode_texts  # jsonschema is slow to import.

    words = wanted.words
    if len(words) == 1 and (isinstance(words[0], bytes) or words[0].lstrip().startswith("{")):
        return encode_json(described, wanted.method, words[0])
    parameters, pairs = described.method(wanted.method).parameters, []
    for word in map(str, words):
        name, equals, text = word.partition("=")
        if not equals:
            form = " ".join(f"{one}=…" for one in parameters) or "no arguments"
            raise InvalidArguments(f"{word!r:.100} is neither NAME=VALUE nor a JSON object: {wanted.method} takes {form}")
        pairs.append((name, text))
    return encode_texts(described, wanted.method, pairs, is_query=False)


async def _report(session: str, waiting: Awaitable[bytes]) -> dict[str, Any]:
    try:
        outcome = await waiting
    except CallTimeout as error:
        if error.seq is None:
            raise
        return {"session": session, "seq": error.seq, "timeout": str(error)}
    if (failure := failure_in(outcome)) is None:
        return {"session": session, "result": json.loads(result_json(outcome))}
    shown = {"type": failure.type_name, "message": failure.message, "traceback": failure.traceback}
    return {"session": session, "error": shown}
