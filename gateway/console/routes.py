"""The routes under `/console/api/`. Rights are checked before anything is looked up, as on the public routes."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Overloaded, UsageError
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.commit_io.chunk_io import current_state
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.commits.calls.call_messages import session_of
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import GroupSessionNames
from trilogue.durable.catalogue.entries import Catalogue
from trilogue.durable.catalogue.secret_paths import STATE, ClassSecrets
from trilogue.durable.management.failed_calls import listing_report, open_failures
from trilogue.durable.management.resuming import resume_listed
from trilogue.durable.management.statuses import HELD_UP
from trilogue.durable.management.timeline.reading import read_page, read_past
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery, statuses_of
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.calls.actor_calls import ActorRoutes
from trilogue.gateway.console import access, actions, call_events, failed_calls, views
from trilogue.gateway.console.access import Viewer
from trilogue.gateway.console.system_view import SystemView
from trilogue.gateway.console.whole_values import WHOLE, detached_response, gone, response_of, whole_response
from trilogue.gateway.heavy_work import INLINE_S_MAX, HeavyWork
from trilogue.gateway.responses import BadRequest, HttpResponse, json_response, problem, query_of
from trilogue.values.collections.references import State

PAGE_ENTRIES: Final = 50
PAGE_ENTRIES_MAX: Final = 200
STATE_BYTES_MAX: Final = 256 << 10
"""A state whose change log is larger is loaded only on request, because a page polls for it."""
LARGE_STATE_BYTES_MAX: Final = 128 << 20
LISTING_S_MAX: Final = 20.0
_DECODING_S: Final = 4 * INLINE_S_MAX
_WHOLE_S: Final = 0.5
_ACTOR: Final = "class", "id"
_KIND: Final = "class", "method", "error_type"
type Query = dict[str, str]


class _Route(NamedTuple):
    """A route, and the only query parameters that it takes."""

    respond: Callable[[AdmittedRequest, Query], Awaitable[HttpResponse]]
    parameters: tuple[str, ...] = ()
    needs_watch: bool = False


class ConsoleRoutes:
    def __init__(self, client: Client, tasks: Tasks, work: HeavyWork, actors: ActorRoutes) -> None:
        self._client = client
        self._parts = parts_of(client)
        self._work = work
        self._actors = actors
        self._system = SystemView(client, tasks)
        self._large_value = asyncio.Lock()
        self._listing = asyncio.Lock()
        self._reads: dict[str, _Route] = {
            "me": _Route(self._me),
            "system": _Route(self._health, needs_watch=True),
            "doctor": _Route(self._findings, needs_watch=True),
            "classes": _Route(self._classes),
            "marks": _Route(self._marks, _ACTOR),
            "calls": _Route(self._calls, ("class", "status", "waits_for"), needs_watch=True),
            "failures": _Route(partial(self._failures, failed_calls.kinds_report, ()), needs_watch=True),
            "failure": _Route(partial(self._failures, failed_calls.kind_report, _KIND), _KIND, needs_watch=True),
            "selection": _Route(partial(self._failures, failed_calls.selection_report, _KIND), _KIND, needs_watch=True),
            "timeline": _Route(self._timeline, (*_ACTOR, "before", "limit", WHOLE)),
            "events": _Route(self._events, (*_ACTOR, "seq", "after", "upto", WHOLE)),
            "state": _Route(self._state, (*_ACTOR, "large", WHOLE)),
            "messages": _Route(self._messages, ("session", "before", "after", "limit", WHOLE)),
        }
        self._changes = {"action": _Route(self._act), "resume": _Route(self._resume)}

    async def serve(self, call: AdmittedRequest) -> HttpResponse:
        request = call.request
        access.check_same_origin(request.headers)
        route = (self._reads if request.method == "GET" else self._changes).get(request.name)
        if route is None:
            return problem(404, "nothing is here: reload the console")
        if route.needs_watch:
            access.check_may_watch(call.rights)
        return await route.respond(call, dict(query_of(request, route.parameters)))

    async def _me(self, call: AdmittedRequest, _: Query) -> HttpResponse:
        viewer = self._viewer(call)
        reach = {"reads_all_sessions": viewer.reads_all_sessions, "reads_everything": viewer.reads_everything}
        return json_response({"name": call.rights.name, "watch": call.rights.watch, **reach})

    async def _health(self, call: AdmittedRequest, _: Query) -> HttpResponse:
        await call.access.refresh()
        return json_response(await self._system.health(self._viewer(call), await self._actors.class_names()))

    async def _findings(self, call: AdmittedRequest, _: Query) -> HttpResponse:
        return json_response(await self._system.findings(self._viewer(call)))

    async def _classes(self, call: AdmittedRequest, _: Query) -> HttpResponse:
        catalogue = await self._actors.current_catalogue()
        uncached = Catalogue(catalogue.number, catalogue.entries)
        rights = await call.access.rights_by_class(catalogue.entries)
        return await self._respond(call, views.classes_report, uncached, rights)

    async def _marks(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        """Respond with the statuses that the list of actors shows. The parameter `id` repeats."""
        class_name, ids = query.get("class", ""), {value for name, value in query_of(call.request) if name == "id"}
        if not 0 < len(ids) <= PAGE_ENTRIES:
            raise BadRequest(400, f"give 1 to {PAGE_ENTRIES} ids")
        sessions = [session_of(class_name, one) for one in ids]
        await call.access.require("read", sessions)
        statuses = await statuses_of(self._parts, await self._actors.group_of(class_name), sessions)
        return json_response({"marks": {session: status for session, status in statuses.items() if status in HELD_UP}})

    async def _calls(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        """Respond with the unfinished calls of those actors whose commits the member may read."""
        visible = await self._visible_calls(call, query.get("class"))
        wanted = replace(visible, status=query.get("status"), waits_for=query.get("waits_for"))
        async with self._listing_turn():
            return json_response(await listing_report(self._client, wanted, PAGE_ENTRIES_MAX))

    async def _failures(
        self, report: failed_calls.Report, parameters: tuple[str, ...], call: AdmittedRequest, given: Query
    ) -> HttpResponse:
        """Respond with a report on the failed calls that the member may see. A page omits parameters that are empty."""
        query = dict.fromkeys(parameters, "") | given
        visible = await self._visible_calls(call, query.get("class"))
        wanted = replace(visible, status=FAILED, method=query.get("method"), error_type=query.get("error_type"))
        most = self._parts.links.limits.console_failures_max
        async with self._listing_turn():
            found = await open_failures(self._client, replace(wanted, limit=most + 1))
        return json_response(report(found, partial(access.may_resume, call.rights), most))

    async def _visible_calls(self, call: AdmittedRequest, class_name: str | None) -> CallQuery:
        catalogue = await self._actors.current_catalogue()
        classes = {name: catalogue.group_of(name) for name in catalogue.names if class_name in (None, name)}
        await call.access.refresh()
        return CallQuery(classes, may_see=self._viewer(call).has_internals)

    @asynccontextmanager
    async def _listing_turn(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(LISTING_S_MAX), self._listing:
                yield
        except TimeoutError:
            raise BadRequest(503, "the calls could not be listed in time: use `trilogue calls`") from None

    async def _timeline(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        group, session = await self._actor_of(call, query)
        before, limit, rights = _number_of(query, "before"), _limit_of(query), self._viewer(call).of_actor(group, session)
        past = await read_past(self._parts, group, session, before, limit, with_failures=rights.has_internals)
        report = views.timeline_report, past, limit, rights, await self._secrets_of(session)
        return await self._respond(call, *report, whole=query.get(WHOLE), session=session)

    async def _events(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        group, session = await self._actor_of(call, query)
        if not (seq := _number_of(query, "seq")):
            raise BadRequest(400, "give the seq of a call")
        read = partial(call_events.read_records, session, seq, _number_of(query, "after"), _number_of(query, "upto"))
        page = await with_partition_for(self._parts, group, session, read)
        actor = {name: query[name] for name in _ACTOR}
        return await self._respond(
            call, call_events.events_report, page, seq, actor, whole=query.get(WHOLE), is_trivial=not page.bodies
        )

    async def _state(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        group, session = await self._actor_of(call, query)
        if not self._viewer(call).has_internals(group, session):
            advice = f"that needs the right to read the prefix $trilogue/commits/{group}/ too"
            raise BadRequest(403, f"the token of {call.rights.name} may not read states: {advice}")
        secrets = await self._secrets_of(session)
        is_large = query.get("large") == "true" or WHOLE in query
        async with self._large_value if is_large else nullcontext():
            read = partial(_read_state, session, LARGE_STATE_BYTES_MAX if is_large else STATE_BYTES_MAX)
            field, state = await with_partition_for(self._parts, group, session, read)
            if WHOLE in query:
                if state is None:
                    raise BadRequest(413, "this state is too large for the console: use `trilogue state`")
                return await self._work.run(call, _WHOLE_S, whole_response, state or "null", secrets.get(STATE))
        shown = (None, False) if state is None else views.abridged(state)
        return await self._respond(call, views.state_report, views.version_of(field), _stored_bytes(field), *shown, secrets)

    async def _messages(self, call: AdmittedRequest, query: Query) -> HttpResponse:
        session, limit = query.get("session", ""), _limit_of(query)
        await call.access.require("read", [session])
        before, after = _number_of(query, "before"), _number_of(query, "after")
        page = await read_page(self._parts.history, session, limit, before=before, after=after)
        class_name, _, actor_id = session.partition("/")
        is_actor = bool(actor_id) and class_name in await self._actors.class_names()
        report = views.messages_report, page, limit, is_actor, await self._secrets_of(session) if is_actor else {}
        return await self._respond(call, *report, whole=query.get(WHOLE), session=session, is_trivial=not page.messages)

    async def _act(self, call: AdmittedRequest, _: Query) -> HttpResponse:
        action = actions.action_of(call.request)
        if not access.is_operator(call.rights, action.session):
            text = "an action needs the rights to watch the system and to trim the session"
            return problem(403, f"the token of {call.rights.name} is not an operator's: {text}")
        try:
            return json_response(await actions.apply(self._client, action))
        except (UsageError, Overloaded) as error:
            return problem(409, str(error))

    async def _resume(self, call: AdmittedRequest, _: Query) -> HttpResponse:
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

    async def _actor_of(self, call: AdmittedRequest, query: Query) -> tuple[str, str]:
        class_name = query.get("class", "")
        session = session_of(class_name, query.get("id", ""))
        await call.access.require("read", [session])
        return await self._actors.group_of(class_name), session

    async def _secrets_of(self, session: str) -> ClassSecrets:
        return (await self._actors.current_catalogue()).secrets_of(session)

    def _viewer(self, call: AdmittedRequest) -> Viewer:
        return Viewer(call.rights, partial(call.access.may, "read"), self._parts.links.known_layout.partitions)

    async def _respond(
        self,
        call: AdmittedRequest,
        view: Callable[..., object],
        *arguments: Any,
        whole: str | None = None,
        session: str = "",
        is_trivial: bool = False,
    ) -> HttpResponse:
        """Respond with the view's report, or with its value that has the digest `whole` and may be kept by `session`."""
        estimate_s = 0 if is_trivial else _DECODING_S if whole is None else _WHOLE_S
        found = await self._work.run(call, estimate_s, response_of, whole, view, *arguments)
        if isinstance(found, HttpResponse):
            return found
        await call.access.require("read", [keeper := found.child or session])
        async with self._large_value:
            if (content := await self._parts.values.read(keeper, found.ref)) is None:
                raise gone()
            return await self._work.run(call, _WHOLE_S, detached_response, found, content)


async def _read_state(
    session: str, bytes_max: int, partition: PartitionAccess, names: GroupSessionNames
) -> tuple[bytes, State | None]:
    """Return the state's field in the commit, and the state unless it is too large."""
    _, commit = await partition.newest_commit(names, session)
    if manifest_of(commit.state).cost_bytes > bytes_max:
        return commit.state, None
    commit, state = await current_state(partition, names, session, commit)
    return commit.state, state


def _stored_bytes(state_field: bytes) -> int:
    """Return the size of a state with its change log, which is the only size that is known without loading it."""
    return manifest_of(state_field).cost_bytes or len(state_field)


def _number_of(query: Query, name: str) -> int | None:
    if name in query and not re.fullmatch("[0-9]{1,18}", query[name]):
        raise BadRequest(400, f"{name} must be a whole number")
    return int(query[name]) if name in query else None


def _limit_of(query: Query) -> int:
    return min(_number_of(query, "limit") or PAGE_ENTRIES, PAGE_ENTRIES_MAX)
