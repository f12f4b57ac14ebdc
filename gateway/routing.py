"""The gateway's ASGI application: HTTP routes on top of one client. Rules:

1. The gateway holds no state that another gateway would need. A write gets its response only after it is committed.
2. Checks run in this order: token, the member's limits, body, rights (``access``). All of them precede any request about a
   session, so a refusal does not reveal whether a session exists.
3. At most `http_bodies_bytes_max` of request bodies are held in memory. Further requests wait before their body is read.
4. After a 503, a write may have been applied. After any other error status, the write was not applied. Calls to actors
   have their own rules (``actor_calls``).
5. A request whose connection has closed no longer counts as a connection of its member. If it is queued or only reads, it
   ends. A write that has begun is completed.
6. A restore from a backup ends the gateway's client. The gateway then ends its live reads, and replaces the client and all that
   it has cached. Requests get a 503 meanwhile.
"""

import asyncio
import contextlib
import logging
import os
import random
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, quote

from trilogue.actors.protocol.errors import (
    ClientClosed,
    HistoryTrimmed,
    InvalidArguments,
    MessageTooLarge,
    NotAuthorized,
    SessionClosed,
    TrilogueError,
    Unavailable,
    Unsent,
    UsageError,
    VersionMismatch,
)
from trilogue.actors.protocol.format.read_positions import QueuedPosition
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.protocol.replication.disk_space import full_disk_in
from trilogue.actors.protocol.retention_policy import policy_as_json
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationResult
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.tasks import Tasks, shielded
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.cluster.metrics.gateway_reports import STOPPED, Reporter
from trilogue.cluster.status_types import GatewayReport
from trilogue.cluster.terminal import write_lines
from trilogue.gateway import proxies, responses, traces
from trilogue.gateway.auth import owner
from trilogue.gateway.auth.access import READ_PART, Access, MemberRights
from trilogue.gateway.auth.authentication import Admission, AdmittedRequest, Members, TokenPolicy
from trilogue.gateway.auth.grant_cache import GrantCache
from trilogue.gateway.calls import call_events
from trilogue.gateway.calls.actor_calls import ActorRoutes
from trilogue.gateway.calls.call_routes import PROGRESS, CallRoutes
from trilogue.gateway.console.access import check_may_watch
from trilogue.gateway.console.routes import ConsoleRoutes
from trilogue.gateway.disconnects import EARLY_BODY_BYTES_MAX, DisconnectWatch
from trilogue.gateway.heavy_work import INLINE_S_MAX, HeavyWork
from trilogue.gateway.responses import HttpResponse, Receive, Scope, Send, json_response, problem
from trilogue.gateway.rooms import membership
from trilogue.gateway.rooms.lists import ListRoutes
from trilogue.gateway.rooms.membership import serve_grants
from trilogue.gateway.rooms.signals import SignalRoute
from trilogue.gateway.sessions import batches, listing, streams
from trilogue.gateway.sessions.backwards import page_before
from trilogue.gateway.sessions.checks import Check, Checker, check_callable
from trilogue.gateway.sessions.following import PatternResponse, follow_query_of
from trilogue.gateway.sessions.live import FollowedSession, Live, LiveReader
from trilogue.gateway.sessions.streams import FIRST, NOW, StreamPage, StreamReadQuery
from trilogue.gateway.sessions.writing import Writer
from trilogue.gateway.static_files import static_file
from trilogue.gateway.sync.events import problem_event
from trilogue.gateway.sync.hub import SyncHub

logger = logging.getLogger(__name__)


NO_SNIFF: Final = b"x-content-type-options", b"nosniff"
PREFLIGHT: Final = (
    (b"access-control-allow-methods", b"GET, HEAD, POST, PUT, DELETE"),
    (b"access-control-allow-headers", b"*, authorization"),
    (b"access-control-max-age", b"7200"),
)
CONSOLE_API: Final = "/console/api/"
WITHOUT_PARAMETERS: Final = frozenset(("read", "retention", "me", "token/", "openapi.json"))
"""The other routes check their own queries."""
LIST_HEADERS: Final = frozenset((b"content-encoding", b"prefer", b"message-headers"))
"""Headers whose repeated values are joined into one list. A repeated Message-Headers then fails, instead of being dropped."""
POSITION_S: Final = 5e-6
"""The estimated time to check one read position."""
RENEWAL_RETRY_S: Final = 1.0
STOPPING_S: Final = 120
"""For this many seconds after a stop signal, the gateway keeps ending streams, because the server may still accept new ones."""


type Route = Callable[[AdmittedRequest], Awaitable[HttpResponse | None]]
"""A route handler. It returns None if it has already sent the response."""


class Gateway:
    """An ASGI application that serves sessions and actors.

    Run it with `uvicorn.run(Gateway(keys=["jwt.key"]), lifespan="on")`, or inside FastAPI or Ray Serve.

    Args:
        keys: Files with the keys that verify tokens, reread when they change. By default, the gateway accepts only
            the tokens of `owner_token`, and prints one when it opens in a terminal.
        origins: Further web origins whose pages may use the gateway, or "*" for all.
        client: A factory, called with `limits=`, that returns a client with the system's own token.
        limits: The gateway's limits and timeouts.
        audiences: If given, a token's `aud` must be one of these.
        issuers: If given, a token's `iss` must be one of these.
        leeway_s: Seconds of tolerance for both `nbf` and `exp`. By default a token may be 60 s early, but never late.
        before_write: A function, plain or async, that gets a `Draft` of each message, edit, erasure and signal of a member. It
            returns the body to store, or raises `TerminalError` to refuse it. After any other outcome, or after 5 s, nothing is
            stored and the client retries. It may be called again for the same message, and from several threads at once.
    """

    def __init__(
        self,
        *,
        keys: Sequence[str | Path] = (),
        origins: Sequence[str] = (),
        client: Callable[..., Client] = Client,
        limits: Limits = DEFAULT_LIMITS,
        audiences: Sequence[str] = (),
        issuers: Sequence[str] = (),
        leeway_s: float | None = None,
        before_write: Check | None = None,
    ) -> None:
        if before_write is not None:
            check_callable(before_write)
        self._check = before_write
        self._keys = keys
        self._make_client = client
        self._limits = limits
        self._origins = {origin.rstrip("/").encode() for origin in origins}
        self._policy = TokenPolicy(_listed(audiences), _listed(issuers), plain_number(leeway_s))
        self._open_in: asyncio.AbstractEventLoop | None = None
        self._opening: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._counts = Counter[str]()
        changes: dict[str, Route] = dict.fromkeys(("POST", "PUT", "DELETE"), self._change)
        self._routes: dict[str, dict[str, Route]] = {
            "stream/": {"GET": self._get, "HEAD": self._get, **changes},
            "batch/": {"POST": self._batch},
            "message/": {"PUT": self._edit, "DELETE": self._edit},
            "sessions": {"GET": self._sessions},
            "follow": {"GET": self._follow},
            "sync": {"GET": self._sync},
            "signal/": {"POST": lambda call: self._signals.post(call)},
            "presence": {"GET": self._presence},
            "unread-counts": {"GET": lambda call: self._lists.unread_counts(call)},
            "rooms": {"GET": lambda call: self._lists.rooms(call)},
            "rooms/": {"POST": lambda call: self._lists.set_room(call)},
            "members/": {"GET": lambda call: self._lists.members(call)},
            "read": {"POST": self._read},
            "retention": {"GET": self._retention},
            "me": {"GET": self._me},
            "token/": {"POST": self._token},
            "grants/": dict.fromkeys(("GET", "POST"), lambda call: serve_grants(call, self._parts.grants, self._work, limits)),
            "actor/": dict.fromkeys(("GET", "POST"), lambda call: self._actors.call(call)),
            "result/": {"GET": self._result, "POST": lambda call: self._calls.post(call)},
            "openapi.json": {"GET": lambda call: self._actors.document(call)},
            CONSOLE_API: dict.fromkeys(("GET", "POST"), lambda call: self._console.serve(call)),
        }

    async def open(self, url: str = "") -> None:
        """Read the keys and connect to the system. `url` appears in `trilogue status`. Raises the errors of `Client.open`.

        An ASGI server calls this at startup. A mounted app gets no startup event, so its first request calls this method.
        """
        limits = self._limits
        self._members, self._admission = Members(self._keys, limits, self._policy, self._system_token), Admission(limits)
        client = await self._open_client()
        self._work = HeavyWork()
        self._checker = None if self._check is None else Checker(self._check, limits.http_answer_ms / 2000)
        self._serve_with(client, url)
        if self._members.serves_owner and not url:
            self._invite()

    def _invite(self) -> None:
        """Say how to sign in. Only the server around the gateway knows its URL, and that server's output is usually a log."""
        is_terminal = hasattr(sys.stderr, "isatty") and sys.stderr.isatty()  # A server may put any writer in its place.
        token = owner.owner_token(self._system_token()) if is_terminal else f"$({owner.COMMAND})"
        write_lines(f"trilogue: to sign in, open the gateway's URL with /#token={token} at its end", stderr=True)

    def _system_token(self) -> str:
        return self._parts.links.routes.trust.tokens()[0]

    async def _open_client(self) -> Client:
        limits = self._limits
        client = await self._make_client(limits=replace(limits, request_timeout_ms=limits.http_answer_ms // 3)).open()
        try:
            parts_of(client).links.routes.trust.need_all_rights("be a gateway")
        except NotAuthorized:
            await client.close()
            raise
        return client

    def _serve_with(self, client: Client, url: str) -> None:
        limits = self._limits
        self._client, self._parts = client, parts_of(client)
        self._parts.links.routes.restores.listeners.append(partial(self._on_restored, url))
        self._tasks = Tasks(lambda name, error: logger.error("%s has ended", name, exc_info=error))
        self._live = Live(self._client, self._parts.mutations, self._tasks, limits)
        self._grants = GrantCache(self._parts, self._tasks, limits.http_answer_ms / 1000)
        self._signals: SignalRoute = SignalRoute(self._parts.links, self._checker)
        self._lists: ListRoutes = ListRoutes(self._parts, lambda: self._actors.class_names())
        self._hub = SyncHub(self._client, self._open_client, lambda: self._actors.class_names())
        self._actors: ActorRoutes = ActorRoutes(self._client, self._tasks, self._work, limits, self._members.serves_owner)
        self._writer = Writer(self._parts, self._actors.check_change, self._checker, self._system_token, limits)
        self._calls: CallRoutes = CallRoutes(self._parts, self._actors, self._work)
        self._console: ConsoleRoutes = ConsoleRoutes(self._client, self._tasks, self._work, self._actors)
        self._loop = self._open_in = asyncio.get_running_loop()
        self._reporter = Reporter(self._parts.links.routes, limits, partial(self._status, url))
        self._tasks.spawn(self._maintain(), "the gateway's maintenance")
        self._tasks.spawn(self._watch_keys(), "the gateway's watch of its keys")
        self._tasks.spawn(self._reporter.run(), "the gateway's reports")

    def _on_restored(self, url: str) -> None:
        if self._open_in is not None:
            self._live.end_readers()
            self._renewing = asyncio.create_task(self._renew_client(url))

    async def _renew_client(self, url: str) -> None:
        await self._hub.close()
        await self._tasks.end(Unavailable("the system was restored from a backup"))
        with contextlib.suppress(Unsent):
            await self._client.close()
        while True:
            try:
                client = await self._open_client()
            except TrilogueError as error:
                logger.warning("the gateway cannot connect to the restored system yet: %s", error)
                await asyncio.sleep(RENEWAL_RETRY_S)
            else:
                self._live.end_readers()
                self._serve_with(client, url)
                return

    def end_streams(self) -> None:
        """End all requests that are waiting for messages, results or admission, because they would delay a shutdown."""
        if self._open_in is not None:
            self._live.end_readers()
            self._actors.end_waits()
            self._admission.end_waits()

    async def close(self) -> None:
        """Close all streams and disconnect from the system. Does nothing if the gateway is not open."""
        if self._open_in is None:
            return
        self.end_streams()
        self._open_in = None
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])
            self._renewing = None
        client, reporter, work = self._client, self._reporter, self._work
        await self._hub.close()
        await self._tasks.end(ClientClosed("this gateway is shutting down"))
        await work.close()
        await reporter.report(STOPPED)
        with contextlib.suppress(Unsent):  # If calls remain unsent, their HTTP requests have already received a 503.
            await client.close()

    async def _open_on_demand(self) -> None:
        """Open the gateway once for all concurrent requests. After a failure, the next request tries again."""
        if self._opening is None or self._opening.done() or self._opening.get_loop() is not asyncio.get_running_loop():
            self._opening = asyncio.create_task(self._open_in_server())
        try:
            await shielded(self._opening)
        except TrilogueError as error:
            raise Unavailable(f"the gateway cannot start: {error}") from None

    async def _open_in_server(self) -> None:
        """Open the gateway inside another program's server.

        Such a server waits for all requests before it sends the lifespan's shutdown event, and an event stream can last for an
        hour. So the gateway ends its streams as soon as a stop signal arrives, and then calls the server's own signal handler.
        """
        if self._open_in is not asyncio.get_running_loop():
            await self.open()
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM):
                if callable(handler := signal.getsignal(number)):
                    signal.signal(number, partial(self._on_signal, handler))

    def _on_signal(self, handler: Callable[..., object], *arguments: object) -> None:
        if self._open_in is not None and not self._open_in.is_closed():
            self._open_in.call_soon_threadsafe(lambda: self._tasks.spawn(self._keep_ending_streams(), "the end of streams"))
        handler(*arguments)

    async def _keep_ending_streams(self) -> None:
        for _ in range(STOPPING_S):
            self.end_streams()
            await asyncio.sleep(1)

    async def _maintain(self) -> None:
        while True:
            await self._live.wake_and_expire()
            self._admission.drop_idle_accounts()
            self._writer.forget_gaps()

    async def _watch_keys(self) -> None:
        while True:
            self._members.reload()
            await asyncio.sleep(self._limits.http_keys_poll_ms / 1000)

    @property
    def _restore(self) -> int:
        return streams.restore_number(self._parts.links.routes.restores.restore_id)

    @property
    def _session_count(self) -> int:
        return self._live.session_count + self._hub.room_count

    def _status(self, url: str) -> GatewayReport:
        place = url.partition("://")[2] or f"pid-{os.getpid()}"
        name = f"{socket.gethostname()}/{place}"
        return {
            "name": name,
            "url": url,
            "readers": self._live.reader_count,
            "sessions": self._session_count,
            "requests": self._counts["requests"],
            "delayed": self._admission.delayed,
            "refused": self._counts["refused"],
            "failed": self._counts["failed"],
        }

    # ------------------------------------------------------------------ dispatch

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            if scope["type"] == "lifespan":
                await self._lifespan(receive, send)
            else:
                await send({"type": "websocket.close"})
            return
        headers = dict(scope["headers"])
        for listed in headers.keys() & LIST_HEADERS:
            headers[listed] = b",".join(text for name, text in scope["headers"] if name == listed)
        self._counts["requests"] += 1
        try:
            response = await self._dispatch(scope, headers, receive, send)
        except responses.BadRequest as bad:
            response = bad.response
        except TrilogueError as error:
            response = _error_response(error)
        if response is not None:
            if self._open_in and self._restore and not streams.counts_seqs(scope["query_string"], headers):
                response = streams.in_restored(response, self._restore)
            status, own, body = streams.for_producer(response) if b"producer-id" in headers else response
            if status >= 400:
                self._counts["refused" if status < 500 else "failed"] += 1
            size = [] if status in (204, 304) or scope["method"] == "HEAD" else [(b"content-length", b"%d" % len(body))]
            all_headers = [*own, *size, *self._added_headers(headers)]
            await send({"type": "http.response.start", "status": status, "headers": all_headers})
            await send({"type": "http.response.body", "body": body if size else b""})

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        try:
            await self._open_in_server()
        except TrilogueError as error:
            await send({"type": "lifespan.startup.failed", "message": str(error)})
            raise
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await self.close()
        await send({"type": "lifespan.shutdown.complete"})

    def _added_headers(self, headers: dict[bytes, bytes]) -> Sequence[responses.Header]:
        now = b"trilogue-time", b"%d" % (wall_us() // 1000)  # It also tells this response from a proxy's or a portal's.
        if not self._origins or not self._origins & {b"*", origin := headers.get(b"origin", b"*")}:
            return NO_SNIFF, now
        cors = (b"access-control-allow-origin", origin), (b"access-control-expose-headers", b"*"), (b"vary", b"origin")
        return NO_SNIFF, now, *cors

    async def _dispatch(self, scope: Scope, headers: dict[bytes, bytes], receive: Receive, send: Send) -> HttpResponse | None:
        method, path = scope["method"], scope["path"].removeprefix(scope.get("root_path", "").rstrip("/"))
        if method == "OPTIONS":
            return HttpResponse(204, PREFLIGHT)
        if self._open_in is not asyncio.get_running_loop():
            await self._open_on_demand()
        scope = proxies.as_sent(scope, path, headers)
        route, name = _route_of(path)
        if (methods := self._routes.get(route)) is None:
            return await self._public(method, path)
        if method not in methods:
            return problem(405, f"use {' or '.join(methods)}", (b"allow", ", ".join(methods).encode()))
        rights, key = self._members.credentials_of(headers, time.time())
        streams.check_not_reserved(name)
        if scope["query_string"].count(b"&") >= responses.QUERY_PARAMETERS_MAX:
            return problem(400, f"a query has {responses.QUERY_PARAMETERS_MAX} parameters at most")
        request = responses.Request(method, name, scope["query_string"], headers)
        if request.query and route in WITHOUT_PARAMETERS:
            responses.query_of(request, ())
        connection, access = DisconnectWatch(receive), Access(rights, self._grants)
        try:
            with self._members.watching(access, key):
                return await self._admit(methods[method], request, rights, access, scope, connection, send)
        finally:
            connection.stop()

    async def _admit(
        self,
        route: Route,
        request: responses.Request,
        rights: MemberRights,
        access: Access,
        scope: Scope,
        connection: DisconnectWatch,
        send: Send,
    ) -> HttpResponse | None:
        headers, bytes_max = request.headers, self._limits.body_bytes_max
        length, encoding = headers.get(b"content-length", b""), responses.encoding_of(headers)
        declared = int(length) if length.isdigit() else None
        if declared is not None and declared > bytes_max:
            raise responses.too_large(bytes_max)
        is_read = request.method in ("GET", "HEAD")
        if declared is None and is_read and b"transfer-encoding" not in headers:
            declared = 0
        is_stream = route == self._sync or (route == self._result and request.name.endswith(call_events.SUFFIX))
        is_live = is_stream or (is_read and "live" in dict(parse_qsl(request.query.decode("latin-1"))))
        reserved = bytes_max if declared is None or encoding else declared
        if declared is not None and declared <= EARLY_BODY_BYTES_MAX:
            connection.start()
        async with connection.cancelling():
            ticket = await self._admission.enter(rights, is_live=is_live, body_bytes=reserved)
        try:
            body = await _read_body(headers, connection.receive, declared, bytes_max)
            connection.start()
            admitted = AdmittedRequest(request, rights, ticket.account, scope, connection, send, access)
            try:
                decoding_s = responses.decoding_s(body, encoding)
                body = await self._work.run(admitted, decoding_s, responses.decoded, body, encoding, bytes_max)
            except responses.BadRequest:
                self._admission.received(ticket, rights, bytes_max)  # Charge the maximum size for an undecodable body.
                raise
            self._admission.received(ticket, rights, len(body))
            access.check_unchanged()
            admitted = admitted._replace(request=request._replace(body=body))
            with connection.calling(partial(self._admission.disconnected, ticket)):
                # A live read may have begun its response, so it ends by itself (`_live_reader`).
                async with connection.cancelling() if is_read and not is_live else contextlib.nullcontext():
                    response = await route(admitted)
            if response is not None and is_read:
                access.check_unchanged()
            if response is not None and response.body:
                ticket.account.budget.spend(rights, self._loop.time(), size_bytes=len(response.body))
            return response
        finally:
            access.close()
            self._admission.leave(ticket)

    async def _public(self, method: str, path: str) -> HttpResponse:
        if path == "/healthz":
            links = self._parts.links
            for log in (await links.layout()).logs:
                links.link(log)
            standing = self._client.state.standing
            health = {"system": standing, "readers": self._live.reader_count, "sessions": self._session_count}
            return json_response(health, 503 if standing == "offline" else 200)
        found = static_file(path) if method in ("GET", "HEAD") else None
        return found or problem(404, "nothing is here: use /v1/stream/SESSION or /v1/actor/CLASS/ID/METHOD")

    # ------------------------------------------------------------------ writing

    async def _change(self, call: AdmittedRequest) -> HttpResponse:
        mutation, producer = await self._work.run(call, streams.change_s(call.request), streams.change_of, call.request)
        response = await self._mutate(call, traces.with_trace(mutation, call.request, self._limits), producer)
        if response.status != 201:
            return response
        # The protocol's conformance suite demands an absolute URL.
        location = f"{proxies.origin_of(call.scope)}{proxies.root_path_of(call.scope)}/v1/stream/{quote(mutation.session)}"
        return HttpResponse(201, [*response.headers, (b"location", location.encode())])

    async def _batch(self, call: AdmittedRequest) -> HttpResponse:
        estimate_s = 2 * responses.parsing_s(call.request.body)
        mutation, producer = await self._work.run(call, estimate_s, batches.batch_of, call.request, self._limits)
        return await self._mutate(call, traces.with_trace(mutation, call.request, self._limits), producer)

    async def _edit(self, call: AdmittedRequest) -> HttpResponse:
        mutation = await self._work.run(call, streams.change_s(call.request), streams.edit_of, call.request)
        return await self._mutate(call, mutation._replace(of_anyone=await call.access.may_edit_any(mutation)), "")

    async def _mutate(self, call: AdmittedRequest, mutation: Mutation, producer: str) -> HttpResponse:
        return await self._writer.write(call, mutation, producer, self._restore)

    # ------------------------------------------------------------------ members

    async def _me(self, call: AdmittedRequest) -> HttpResponse:
        return json_response({"name": call.rights.name, "tokens": True})  # Clients recognize a gateway by both fields.

    async def _token(self, call: AdmittedRequest) -> HttpResponse:
        """Give the owner its token under another name. That lasts no longer than the token with which it asks."""
        if not self._members.serves_owner:
            return problem(403, "this gateway issues no tokens, because it has a key file: ask the application")
        rights, key = self._members.credentials_of(call.request.headers, time.time())
        return json_response({"token": owner.signed(key, call.request.name, rights.expires_s)})

    async def _retention(self, call: AdmittedRequest) -> HttpResponse:
        check_may_watch(call.rights)
        return json_response(policy_as_json(await self._client.retention()))

    def _charge(self, call: AdmittedRequest, sessions: int) -> None:
        call.account.budget.spend(call.rights, self._loop.time(), requests=sessions // self._limits.http_request_sessions_max)

    async def _read(self, call: AdmittedRequest) -> HttpResponse:
        body, most = call.request.body, self._limits.heads_sessions_max
        estimate_s = responses.parsing_s(body) + min(body.count(b":"), most) * POSITION_S
        positions, unmatched = await self._work.run(call, estimate_s, membership.positions_of, body, call.rights, most)
        await call.access.require(READ_PART, unmatched)
        self._charge(call, len(positions))
        is_queued = any(isinstance(one, QueuedPosition) for one in positions.values())
        if is_queued and len(unmatched) < len(positions):  # A session that the token allows may be granted as well.
            await call.access.refresh()
        seqs = await self._parts.positions.change(call.rights.name, positions, call.access.granted, wall_us() // 1000)
        return json_response(seqs) if is_queued else HttpResponse(204)

    # ------------------------------------------------------------------ reading

    async def _sessions(self, call: AdmittedRequest) -> HttpResponse:
        query, limits = listing.listing_query_of(call.request, call.rights), self._limits
        try:
            async with asyncio.timeout(limits.http_answer_ms / 1000):
                charge = partial(self._charge, call, limits.records_sessions_max)
                page = await listing.find_page(self._parts.links, query, call.access, charge)
        except TimeoutError:
            return problem(503, "the search has taken too long: give a prefix, or a pattern that starts with more text")
        self._charge(call, len(page))
        return listing.listed(query, page)

    async def _get(self, call: AdmittedRequest) -> HttpResponse | None:
        request, session = call.request, call.request.name
        await call.access.require(READ_PART, [session])
        query = streams.in_restore(streams.read_query_of(request, self._limits), self._restore)
        if call.access.hidden_upto(session) > max(query.after, 0) and query.after != NOW:
            await call.access.refresh()  # A wider grant works as soon as it is acked.
            await call.access.require(READ_PART, [session])
        hidden_upto = call.access.hidden_upto(session)
        state = await self._parts.mutations.look(session)
        if not state.exists:
            return streams.missing(state)
        if request.method == "HEAD":
            return streams.described(state)
        if query.view == "edits":
            bulk = self._parts.bulk
            edits, more = await bulk.with_stores_of(session, partial(bulk.edits, after=(session, query.revision)))
            _, resume_after = more or (session, None)
            edits = [one for one in edits if one.seq > hidden_upto]
            estimate_s = streams.encoding_s(state, (one.body or b"" for one in edits), query.view)
            return await self._work.run(call, estimate_s, streams.edits_read, state, edits, resume_after)
        if query.is_since_joining and isinstance(query.since, datetime):
            await call.access.refresh()
            is_granted = session in call.access.granted
            after = await membership.seq_at_joining(self._parts, call.rights.name, session, query.since, is_granted=is_granted)
            query = query._replace(after=max(min(max(after, state.properties.after), state.head), hidden_upto), since=None)
        if query.after > max(state.head, hidden_upto):
            return problem(400, "this offset is past the session's end: begin again with offset=-1")
        page = await self._first_page(session, query, state, hidden_upto)
        call.access.check_no_calls(page.messages)
        if query.live == "sse":
            call.access.check_unchanged()
            await self._send_events(call, query, page)
            return None
        if query.live and not page.messages and not page.is_end:
            page = await self._poll(call, query, page)
            call.access.check_no_calls(page.messages)
        if page.state.properties.life != state.properties.life:
            return streams.missing(page.state)
        cursor = streams.cursor_of(query, time.time(), random.random())
        estimate_s = streams.encoding_s(page.state, (one.body for one in page.messages), query.view)
        return await self._work.run(call, estimate_s, streams.read, request, query, page, cursor)

    async def _first_page(self, session: str, query: StreamReadQuery, state: MutationResult, hidden_upto: int) -> StreamPage:
        if query.before:
            return await page_before(self._parts.history, session, query, state, hidden_upto, self._limits.history_bytes_max)
        if 0 <= query.after < hidden_upto:
            raise HistoryTrimmed(session, query.after + 1, hidden_upto + 1)
        after = {FIRST: state.properties.after, NOW: state.head}.get(query.after, query.after)
        if query.since is not None:
            after = min((await self._parts.history.seek([session], query.since, with_gone=True))[session].start(0), state.head)
        after = max(after, hidden_upto)
        while True:
            try:
                return await self._page(session, state, after, query.limit)
            except HistoryTrimmed as trimmed:
                if query.after != FIRST or query.since is not None:
                    raise
                after = trimmed.first_available - 1

    async def _page(
        self, session: str, state: MutationResult, after: int, limit: int, followed: FollowedSession | None = None
    ) -> StreamPage:
        """Return the messages after `after`, up to `state.head`. Readers at the same offset share one read."""
        if (limit := min(limit, state.head - after)) <= 0:
            return StreamPage(state, after)
        if followed is None or not (messages := followed.after(after, limit)):
            read = partial(self._parts.history.messages, session, after, limit, self._limits.page_bytes_max)
            messages, _ = await self._tasks.share(f"{after} {limit} {state.properties.revision} {session}", read)
        return StreamPage(state, after + len(messages), messages)

    @contextlib.contextmanager
    def _live_reader(self, call: AdmittedRequest, seconds: float) -> Iterator[LiveReader]:
        """Register a live reader that ends after `seconds`, or when it loses its token, its access or its connection."""
        reader = LiveReader()
        timer = self._loop.call_later(min(seconds, call.rights.expires_s - time.time()), reader.end)
        try:
            with self._live.registered(reader), call.connection.calling(reader.end), call.access.ending(reader.end):
                yield reader
        finally:
            timer.cancel()

    async def _poll(self, call: AdmittedRequest, query: StreamReadQuery, page: StreamPage) -> StreamPage:
        with (
            self._live_reader(call, self._limits.long_poll_ms / 1000) as reader,
            self._live.reading(call.request.name, page.state, reader) as followed,
        ):
            while not reader.is_over and not followed.has_news(page):
                await reader.wait()
            call.access.check_unchanged()
            return await self._page(call.request.name, followed.state, page.upto, query.limit, followed)

    async def _send_events(self, call: AdmittedRequest, query: StreamReadQuery, page: StreamPage) -> None:
        """Stream server-sent events. On an error the stream just closes; the client gets the error when it reconnects."""
        send = call.send
        budget = call.account.budget
        first = page.state.properties
        cursor = streams.cursor_of(query, time.time(), random.random())
        write_now = call.scope.get(responses.WRITE_NOW)

        def write_news() -> bool:
            nonlocal page
            news, now_s = followed.news(page, query, cursor), self._loop.time()
            if news is None or write_now is None or budget.wait_s(now_s) or not write_now(news[1]):
                return False
            page = news[0]
            budget.spend(call.rights, now_s, size_bytes=len(news[1]))
            return True

        await self._begin_events(call, streams.events_headers(page.state, query.view))
        with (
            self._live_reader(call, self._limits.sse_ms / 1000) as reader,
            self._live.reading(call.request.name, page.state, reader) as followed,
            contextlib.suppress(TrilogueError, responses.BadRequest),
        ):
            while (page.state.properties.life, page.state.properties.content_type) == (first.life, first.content_type):
                events = streams.with_restore(await self._data_event(call, followed, page, query.view), query.restore)
                events += streams.control_event(page, cursor, query.restore, query.view)
                await send({"type": "http.response.body", "body": events, "more_body": True})
                budget.spend(call.rights, self._loop.time(), size_bytes=len(events))
                page, events = StreamPage(page.state, page.upto), b""  # Free the messages while waiting.
                await reader.pause(budget.wait_s(self._loop.time()))
                while not (reader.is_over or page.is_end or followed.has_news(page)):
                    reader.write_news = write_news
                    await reader.wait()
                    reader.write_news = None
                    if not followed.has_news(page):
                        await send({"type": "http.response.body", "body": responses.COMMENT, "more_body": True})
                if reader.is_over or page.is_end:
                    break
                page = await self._page(call.request.name, followed.state, page.upto, query.limit, followed)
                call.access.check_no_calls(page.messages)
        await send({"type": "http.response.body", "body": b""})

    async def _data_event(self, call: AdmittedRequest, followed: FollowedSession, page: StreamPage, view: str) -> bytes:
        if not page.messages:
            return b""
        if (event := followed.cached_event(page, view)) is not None:
            return event
        estimate_s = streams.encoding_s(page.state, (one.body for one in page.messages), view, is_event=True)
        if estimate_s <= INLINE_S_MAX:
            return await self._work.run(call, estimate_s, followed.event, page, view)
        key = call.request.name, view, page.upto, len(page.messages), page.state.properties.revision
        return await self._work.run(call, estimate_s, streams.data_event, page, view, key=key)

    async def _follow(self, call: AdmittedRequest) -> HttpResponse | None:
        query, budget = follow_query_of(call.request, self._limits), call.account.budget
        response = PatternResponse(self._client, query, call, self._limits)

        async def send(event: bytes) -> None:
            await call.send({"type": "http.response.body", "body": event, "more_body": True})
            budget.spend(call.rights, self._loop.time(), size_bytes=len(event))
            await reader.pause(budget.wait_s(self._loop.time()))

        async with response.reading():
            if not query.is_live:
                return await response.page()
            await self._begin_events(call)
            with self._live_reader(call, self._limits.sse_ms / 1000) as reader:
                await response.send_events(reader, send)
        await call.send({"type": "http.response.body", "body": b""})
        return None

    async def _result(self, call: AdmittedRequest) -> HttpResponse | None:
        if not call.request.name.endswith(call_events.SUFFIX):
            responses.query_of(call.request, ())
            return await (self._calls.progress(call) if call.request.name.endswith(PROGRESS) else self._actors.result(call))
        restore = self._restore
        source = await self._calls.events(call, restore)
        with self._live_reader(call, self._limits.sse_ms / 1000) as reader:
            await self._begin_events(call)
            await call_events.send_events(call, source, reader, restore)
        return None

    async def _presence(self, call: AdmittedRequest) -> None:
        await self._hub.prepare_presence(call)
        with self._live_reader(call, self._limits.sse_ms / 1000) as reader:
            await self._begin_events(call)
            await self._hub.presence.serve(call, reader)
        await call.send({"type": "http.response.body", "body": b""})

    async def _begin_events(self, call: AdmittedRequest, own: Sequence[responses.Header] = streams.EVENTS_HEADERS) -> None:
        headers = [*own, *self._added_headers(call.request.headers)]
        await call.send({"type": "http.response.start", "status": 200, "headers": headers})

    async def _sync(self, call: AdmittedRequest) -> None:
        await self._hub.prepare(call)
        with self._live_reader(call, self._limits.sse_ms / 1000) as reader:
            await self._begin_events(call)
            error = await self._hub.serve(call, reader)
        refusal = error and (error.response if isinstance(error, responses.BadRequest) else _error_response(error))
        await call.send({"type": "http.response.body", "body": problem_event(refusal) if refusal else b""})


def _route_of(path: str) -> tuple[str, str]:
    if path.startswith(CONSOLE_API):
        return CONSOLE_API, path.removeprefix(CONSOLE_API)
    word, slash, name = path.removeprefix("/v1/").partition("/")
    return word + slash, name


def _listed(values: Sequence[str]) -> list[str]:
    return [values] if isinstance(values, str) else [*values]


async def _read_body(headers: dict[bytes, bytes], receive: Receive, declared: int | None, bytes_max: int) -> bytes:
    body, is_more = bytearray(), True
    while is_more:
        event = await receive()
        if event["type"] != "http.request":
            raise responses.BadRequest(400, "the request has ended before its body was complete")
        body += event.get("body", b"")
        if len(body) > bytes_max:
            raise responses.too_large(bytes_max)
        is_more = event.get("more_body", False)
    if not body and b"upgrade" in headers and (declared or b"transfer-encoding" in headers):
        advice = 'omit that header, or run uvicorn with http="h11"'
        raise responses.BadRequest(400, f"the server has dropped the body because of Upgrade: {advice}")
    return bytes(body)


def _error_response(error: TrilogueError) -> HttpResponse:
    if isinstance(error, HistoryTrimmed):
        return streams.gone(error.first_available)
    if isinstance(error, MessageTooLarge):
        return problem(413, str(error))
    if isinstance(error, InvalidArguments):
        return problem(400, str(error), kind=responses.ProblemType.INVALID_ARGUMENTS)
    if isinstance(error, SessionClosed):
        return problem(400, str(error), kind=responses.ProblemType.SESSION_CLOSED)
    if isinstance(error, UsageError):
        return problem(400, str(error))
    if isinstance(error, VersionMismatch):
        logger.warning("a request is refused: %s", error)
        detail = "a part of the system is too old for this request: finish its upgrade first"
        return problem(501, detail, kind=responses.ProblemType.UPGRADE_NEEDED)
    logger.warning("a request has failed: %s", error)  # The error may contain internal addresses, so it is only logged.
    cause = full_disk_in(str(error)) or "the system does not answer"
    return problem(503, f"{cause}. A message may be stored: send it again, with the same number", responses.RETRY_SOON)
