"""The routes under `/console/api/`. Rights are checked before anything is looked up, as on the public routes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import Overloaded, UsageError
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.calls.call_messages import session_of
from trilogue.client.client import parts_of
from trilogue.client.commits.chunked_log import manifest_of
from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.commits.state_io import current_state
from trilogue.durable.catalogue.entries import Catalogue
from trilogue.durable.management.failures.failed_calls import listing_report, open_failures
from trilogue.durable.management.failures.resuming import resume_listed
from trilogue.durable.management.statuses import HELD_UP
from trilogue.durable.management.timeline.reading import read_page, read_past
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery, statuses_of
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.calls.actor_calls import ActorRoutes
from trilogue.gateway.console import access, actions, call_events, failed_calls, views
from trilogue.gateway.console.system_view import SystemView
from trilogue.gateway.heavy_work import INLINE_S_MAX, HeavyWork
from trilogue.gateway.responses import BadRequest, HttpResponse, json_response, problem, query_of

PAGE_ENTRIES: Final = 50
PAGE_ENTRIES_MAX: Final = 200
STATE_BYTES_MAX: Final = 256 << 10
"""A state whose change log is larger is loaded only on request, because a page polls for it."""
LARGE_STATE_BYTES_MAX: Final = 128 << 20
LISTING_S_MAX: Final = 20.0
_DECODING_S: Final = 4 * INLINE_S_MAX
_KIND: Final = "class", "method", "error_type"
Route = Callable[[AdmittedRequest], Awaitable[HttpResponse]]


class ConsoleRoutes:
    """Serves the console's data through an open client."""

    def __init__(self, client: Client, tasks: Tasks, work: HeavyWork, actors: ActorRoutes) -> None:
        self._client = client
        self._parts = parts_of(client)
        self._work = work
        self._actors = actors
        self._system = SystemView(client, tasks)
        self._large_state = asyncio.Lock()
        self._listing = asyncio.Lock()
        self._reads: dict[str, Route] = {
            "me": self._me,
            "system": self._health,
            "doctor": self._findings,
            "classes": self._classes,
            "marks": self._marks,
            "calls": self._calls,
            "failures": partial(self._failures, failed_calls.kinds_report, ()),
            "failure": partial(self._failures, failed_calls.kind_report, _KIND),
            "selection": partial(self._failures, failed_calls.selection_report, _KIND),
            "timeline": self._timeline,
            "events": self._events,
            "state": self._state,
            "messages": self._messages,
        }

    async def serve(self, call: AdmittedRequest) -> HttpResponse:
        """Respond to a request, whose name is the rest of its path."""
        request = call.request
        access.check_same_origin(request.headers)
        routes = self._reads if request.method == "GET" else {"action": self._act, "resume": self._resume}
        if request.name not in routes:
            return problem(404, "nothing is here: reload the console")
        return await routes[request.name](call)

    async def _me(self, call: AdmittedRequest) -> HttpResponse:
        return json_response({"name": call.rights.name, "watch": call.rights.watch})

    async def _health(self, call: AdmittedRequest) -> HttpResponse:
        access.check_may_watch(call.rights)
        return json_response(await self._system.health(call.rights, await self._actors.class_names()))

    async def _findings(self, call: AdmittedRequest) -> HttpResponse:
        access.check_may_watch(call.rights)
        found = await self._system.findings()
        if "*" not in call.rights.read:  # These findings name actors.
            found["findings"] = [one for one in found["findings"] if one["topic"] != "handlers"]
        return json_response(found)

    async def _classes(self, call: AdmittedRequest) -> HttpResponse:
        catalogue = await self._actors.current_catalogue()
        uncached = Catalogue(catalogue.number, catalogue.entries)
        rights = await call.access.rights_by_class(catalogue.entries)
        return await self._decode(call, views.classes_response, uncached, rights)

    async def _marks(self, call: AdmittedRequest) -> HttpResponse:
        """Respond with the statuses that the list of actors shows. The parameter `id` repeats."""
        query = query_of(call.request, ("class", "id"))
        class_name, ids = dict(query).get("class", ""), {value for name, value in query if name == "id"}
        if not 0 < len(ids) <= PAGE_ENTRIES:
            raise BadRequest(400, f"give 1 to {PAGE_ENTRIES} ids")
        sessions = [session_of(class_name, one) for one in ids]
        await call.access.require("read", sessions)
        statuses = await statuses_of(self._parts, await self._actors.group_of(class_name), sessions)
        return json_response({"marks": {session: status for session, status in statuses.items() if status in HELD_UP}})

    async def _calls(self, call: AdmittedRequest) -> HttpResponse:
        """Respond with the unfinished calls of those actors whose commits the member may read."""
        access.check_may_watch(call.rights)
        query = dict(query_of(call.request, ("class", "status", "waits_for")))
        visible = await self._visible_calls(call, query.get("class"))
        wanted = replace(visible, status=query.get("status"), waits_for=query.get("waits_for"))
        async with self._listing_turn():
            return json_response(await listing_report(self._client, wanted, PAGE_ENTRIES_MAX))

    async def _failures(self, report: failed_calls.Report, parameters: tuple[str, ...], call: AdmittedRequest) -> HttpResponse:
        """Respond with a report on the failed calls that the member may see. A page omits parameters that are empty."""
        access.check_may_watch(call.rights)
        query = dict.fromkeys(parameters, "") | dict(query_of(call.request, parameters))
        visible = await self._visible_calls(call, query.get("class"))
        wanted = replace(visible, status=FAILED, method=query.get("method"), error_type=query.get("error_type"))
        async with self._listing_turn():
            found = await open_failures(self._client, replace(wanted, limit=failed_calls.COUNTED_CALLS_MAX + 1))
        return json_response(report(found, partial(access.may_resume, call.rights)))

    async def _visible_calls(self, call: AdmittedRequest, class_name: str | None) -> CallQuery:
        catalogue = await self._actors.current_catalogue()
        classes = {name: catalogue.group_of(name) for name in catalogue.names if class_name in (None, name)}
        await call.access.refresh()

        def may_see(group: str, session: str) -> bool:
            return call.access.may("read", session) and self._may_read_commits(call, group, session)

        return CallQuery(classes, may_see=may_see)

    @asynccontextmanager
    async def _listing_turn(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(LISTING_S_MAX), self._listing:
                yield
        except TimeoutError:
            raise BadRequest(503, "the calls could not be listed in time: use `trilogue calls`") from None

    async def _timeline(self, call: AdmittedRequest) -> HttpResponse:
        query = dict(query_of(call.request, ("class", "id", "before", "limit")))
        group, session = await self._actor_of(call, query)
        limit = _limit_of(query)
        has_internals = self._may_read_commits(call, group, session)
        past = await read_past(self._parts, group, session, _number_of(query, "before"), limit, with_failures=has_internals)
        rights = has_internals, access.is_operator(call.rights, session), access.may_resume(call.rights, session)
        return await self._decode(call, views.timeline_response, past, limit, *rights)

    async def _events(self, call: AdmittedRequest) -> HttpResponse:
        query = dict(query_of(call.request, ("class", "id", "seq", "after")))
        group, session = await self._actor_of(call, query)
        if not (seq := _number_of(query, "seq")):
            raise BadRequest(400, "give the seq of a call")
        read = partial(call_events.read_records, session, seq, _number_of(query, "after"))
        page = await with_partition_for(self._parts, group, session, read)
        if not page.bodies:
            return call_events.events_response(page, seq)
        return await self._decode(call, call_events.events_response, page, seq)

    async def _state(self, call: AdmittedRequest) -> HttpResponse:
        query = dict(query_of(call.request, ("class", "id", "large")))
        group, session = await self._actor_of(call, query)
        if not self._may_read_commits(call, group, session):
            raise BadRequest(403, f"the token of {call.rights.name} may not read states: they are in $trilogue/commits/*")
        if query.get("large") != "true":
            found = await with_partition_for(self._parts, group, session, partial(_read_state, session, STATE_BYTES_MAX))
        else:
            async with self._large_state:
                read = partial(_read_state, session, LARGE_STATE_BYTES_MAX)
                found = await with_partition_for(self._parts, group, session, read)
        return await self._decode(call, views.state_response, *found)

    async def _messages(self, call: AdmittedRequest) -> HttpResponse:
        query = dict(query_of(call.request, ("session", "before", "after", "limit")))
        session, limit = query.get("session", ""), _limit_of(query)
        await call.access.require("read", [session])
        before, after = _number_of(query, "before"), _number_of(query, "after")
        page = await read_page(self._parts.history, session, limit, before=before, after=after)
        class_name, _, actor_id = session.partition("/")
        is_actor = bool(actor_id) and class_name in await self._actors.class_names()
        if not page.messages:
            return views.messages_response(page, limit, is_actor)
        return await self._decode(call, views.messages_response, page, limit, is_actor)

    async def _act(self, call: AdmittedRequest) -> HttpResponse:
        action = actions.action_of(call.request)
        if not access.is_operator(call.rights, action.session):
            text = "an action needs the rights to watch the system and to trim the session"
            return problem(403, f"the token of {call.rights.name} is not an operator's: {text}")
        try:
            return json_response(await actions.apply(self._client, action))
        except (UsageError, Overloaded) as error:
            return problem(409, str(error))

    async def _resume(self, call: AdmittedRequest) -> HttpResponse:
        calls, included, choice = failed_calls.batch_of(call.request)
        if not all(access.may_resume(call.rights, session_of(one.class_name, one.id)) for one in calls):
            text = "resuming needs the rights to watch the system, and to trim and write each call's session"
            return problem(403, f"the token of {call.rights.name} is not an operator's: {text}")
        classes = {name: await self._actors.group_of(name) for name in {one.class_name for one in calls}}
        try:
            resumed = await resume_listed(self._client, classes, calls, included, choice)
            return json_response(failed_calls.resumed_report(resumed))
        except (UsageError, Overloaded) as error:
            return problem(409, str(error))

    async def _actor_of(self, call: AdmittedRequest, query: dict[str, str]) -> tuple[str, str]:
        """Return the group and the session of the actor that the query names, if the member may read it."""
        class_name = query.get("class", "")
        session = session_of(class_name, query.get("id", ""))
        await call.access.require("read", [session])
        return await self._actors.group_of(class_name), session

    def _may_read_commits(self, call: AdmittedRequest, group: str, session: str) -> bool:
        partitions = self._parts.links.known_layout.partitions
        return access.may_read_commits(call.rights, group, session, partitions)

    async def _decode(self, call: AdmittedRequest, view: Callable[..., HttpResponse], *arguments: Any) -> HttpResponse:
        return await self._work.run(call, _DECODING_S, view, *arguments)


async def _read_state(session: str, bytes_max: int, partition: PartitionAccess, names: GroupSessionNames) -> tuple[Any, ...]:
    """Return the arguments of `state_response`."""
    _, commit = await partition.newest_commit(names, session)
    if manifest_of(commit.state).cost_bytes > bytes_max:
        return views.version_of(commit.state), _stored_bytes(commit.state), None, False
    commit, state = await current_state(partition, names, session, commit)
    return views.version_of(commit.state), _stored_bytes(commit.state), *views.abridged(state)


def _stored_bytes(state_field: bytes) -> int:
    """Return the size of a state with its change log, which is the only size that is known without loading it."""
    return manifest_of(state_field).cost_bytes or len(state_field)


def _number_of(query: dict[str, str], name: str) -> int | None:
    if name in query and not re.fullmatch("[0-9]{1,18}", query[name]):
        raise BadRequest(400, f"{name} must be a whole number")
    return int(query[name]) if name in query else None


def _limit_of(query: dict[str, str]) -> int:
    return min(_number_of(query, "limit") or PAGE_ENTRIES, PAGE_ENTRIES_MAX)
