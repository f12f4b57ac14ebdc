"""The gateway as an ASGI callable: its routes, between HTTP and one client. Rules:

1. It keeps nothing that another gateway would need. A change is answered when the system has committed it (G1).
2. First the token, then the member's limits, then the body, then the rights: all before the system is asked. So a refusal does
   not say whether a session exists.
3. At most `http_bodies_bytes_max` of bodies wait for the system. More are refused, for now.
4. 503 means that a change may have been done. Any other refusal means that it was not (G8).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import mimetypes
import random
import time
from collections.abc import Awaitable, Callable, Iterator, MutableMapping, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from trilogue.actors.protocol.errors import (
    ClientClosed,
    HistoryTrimmed,
    NotAuthorized,
    SessionClosed,
    TrilogueError,
    UsageError,
)
from trilogue.actors.protocol.ids import POSITIONS, check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import messages_of
from trilogue.actors.protocol.relays import Relay, Relayed
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.tasks import Tasks
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.cluster.gateway import streams
from trilogue.cluster.gateway.answers import RETRY_SOON, Answer, BadRequest, Header, Request, json_answer, problem, value_of
from trilogue.cluster.gateway.live import Followed, Live, Reader
from trilogue.cluster.gateway.members import Account, Members
from trilogue.cluster.gateway.streams import FIRST, NOW, Page, Reading
from trilogue.cluster.settings import LOOPBACK

logger = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

ALWAYS: Final = ((b"x-content-type-options", b"nosniff"),)
PREFLIGHT: Final = (
    (b"access-control-allow-methods", b"GET, HEAD, POST, PUT, DELETE"),
    (b"access-control-allow-headers", b"*, authorization"),
    (b"access-control-max-age", b"7200"),
)
OF_PAGE: Final = (
    (b"content-security-policy", b"default-src 'self'; frame-ancestors 'none'; base-uri 'none'"),
    (b"cache-control", b"no-cache"),
)


class Call(NamedTuple):
    """A request that was let in."""

    request: Request
    rights: Rights
    account: Account
    scope: Scope
    receive: Receive
    send: Send


Route = Callable[[Call], Awaitable[Answer | None]]
"""Returns None if it has answered by itself."""


class Gateway:
    """Serves sessions over HTTP: ``uvicorn.run(Gateway(keys=["jwt.key"]), lifespan="on")``, or inside Ray Serve.

    `keys` are files with the keys of tokens; without any, only this machine is served. Web pages of these `origins` may use it,
    too ("*": all). `client` is called with `limits=`, and makes a client with the system's own token.
    """

    def __init__(
        self,
        *,
        keys: Sequence[str | Path] = (),
        origins: Sequence[str] = (),
        client: Callable[..., Client] = Client,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self._keys, self._make_client, self._limits = keys, client, limits
        self._origins = {origin.rstrip("/").encode() for origin in origins}
        self._bodies_bytes = 0
        changes: dict[str, Route] = dict.fromkeys(("POST", "PUT", "DELETE"), self._change)
        self._routes: dict[str, dict[str, Route]] = {
            "stream/": {"GET": self._get, "HEAD": self._get, **changes},
            "message/": {"PUT": self._edit, "DELETE": self._edit},
            "unread": {"GET": self._unread},
            "read": {"POST": self._read},
            "me": {"GET": self._me},
        }

    async def open(self) -> None:
        """Read the keys, and reach the system. An ASGI server does this by itself. Raises as `Client.open`."""
        limits = self._limits
        self._members = Members(self._keys, limits)
        self._client = await self._make_client(limits=replace(limits, request_timeout_ms=limits.http_answer_ms // 3)).open()
        self._history, self._relays, self._positions, self._bulk = parts_of(self._client)
        self._tasks = Tasks(lambda name, error: logger.error("%s has ended", name, exc_info=error))
        self._live = Live(self._client, self._relays, self._tasks, limits)
        self._loop = asyncio.get_running_loop()
        self._tasks.spawn(self._go_round(), "the gateway's rounds")
        try:
            self._history.links.routes.trust.need_all_rights("be a gateway")
        except NotAuthorized:
            await self.close()
            raise

    def end_streams(self) -> None:
        """End all requests that wait for messages: a server waits for them before it ends."""
        self._live.end_readers()

    async def close(self) -> None:
        """End it."""
        self.end_streams()
        await self._tasks.end(ClientClosed("this gateway ends"))
        await self._client.close()

    async def _go_round(self) -> None:
        while True:
            await self._live.round()
            self._members.tidy(self._loop.time())

    # ------------------------------------------------------------------ every request

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await (self._lifespan(receive, send) if scope["type"] == "lifespan" else send({"type": "websocket.close"}))
            return
        headers = dict(scope["headers"])
        try:
            answer = await self._answer(scope, headers, receive, send)
        except BadRequest as bad:
            answer = bad.answer
        except TrilogueError as error:
            answer = _answer_of(error)
        if answer is not None:
            status, own, body = answer
            size = [] if status in (204, 304) or scope["method"] == "HEAD" else [(b"content-length", b"%d" % len(body))]
            await send({"type": "http.response.start", "status": status, "headers": [*own, *size, *self._for(headers)]})
            await send({"type": "http.response.body", "body": body if size else b""})

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        try:
            await self.open()
        except TrilogueError as error:
            await send({"type": "lifespan.startup.failed", "message": str(error)})
            raise
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await self.close()
        await send({"type": "lifespan.shutdown.complete"})

    def _for(self, headers: dict[bytes, bytes]) -> Sequence[Header]:
        """The headers of each answer to this asker."""
        if not self._origins or not self._origins & {b"*", origin := headers.get(b"origin", b"*")}:
            return ALWAYS
        return *ALWAYS, (b"access-control-allow-origin", origin), (b"access-control-expose-headers", b"*"), (b"vary", b"origin")

    async def _answer(self, scope: Scope, headers: dict[bytes, bytes], receive: Receive, send: Send) -> Answer | None:
        method, path = scope["method"], scope["path"].removeprefix(scope.get("root_path", "").rstrip("/"))
        if method == "OPTIONS":
            return Answer(204, PREFLIGHT)
        word, slash, name = path.removeprefix("/v1/").partition("/")
        if (methods := self._routes.get(word + slash)) is None:
            return await self._public(method, path)
        if method not in methods:
            return problem(405, f"use {' or '.join(methods)}", (b"allow", ", ".join(methods).encode()))
        if not self._members.has_keys and not self._is_near(scope, headers):
            return problem(403, "a gateway without a key serves only its own machine and origin: give it --key or --origin")
        rights = self._members.rights_of(headers, time.time())
        account, body = self._members.enter(rights, self._loop.time()), bytearray()
        try:
            await self._receive(headers, receive, body)
            request = Request(method, name, scope["query_string"], headers, bytes(body))
            answer = await methods[method](Call(request, rights, account, scope, receive, send))
            if answer is not None and answer.body:
                account.budget.spend(rights, self._loop.time(), size_bytes=len(answer.body))
            return answer
        finally:
            account.open -= 1
            account.budget.spend(rights, self._loop.time(), size_bytes=len(body))
            self._bodies_bytes -= len(body)

    def _is_near(self, scope: Scope, headers: dict[bytes, bytes]) -> bool:
        """Any web page can make a browser send to this machine, also under a name of its own that it has pointed here."""
        host, origin = headers.get(b"host", b""), headers.get(b"origin")
        name = (host if host.endswith(b"]") else host.rsplit(b":", 1)[0]).strip(b"[]").decode("latin-1")
        is_own = origin is None or origin.partition(b"://")[2] == host or bool(self._origins & {b"*", origin})
        return is_own and name in LOOPBACK and (scope.get("client") or ("",))[0] in LOOPBACK

    async def _receive(self, headers: dict[bytes, bytes], receive: Receive, body: bytearray) -> None:
        most, said = self._limits.body_bytes_max, headers.get(b"content-length", b"")
        size, is_more = int(said) if said.isdigit() else 0, True
        while is_more and size <= most:
            if self._bodies_bytes > self._limits.http_bodies_bytes_max and (size or body):
                raise BadRequest(429, "too many messages wait for the system: send it again", RETRY_SOON)
            event = await receive()
            if event["type"] != "http.request":
                raise BadRequest(400, "the request has ended before its body")
            body += (part := event.get("body", b""))
            self._bodies_bytes += len(part)
            size, is_more = len(body), event.get("more_body", False)
        if size > most:
            raise BadRequest(413, f"a message has {most} bytes at most: send it in parts, or keep it elsewhere")

    async def _public(self, method: str, path: str) -> Answer:
        if path == "/healthz":
            links = self._history.links
            for partition in range(await links.partitions()):
                links.link(partition)
            standing = self._client.state.standing
            return json_answer({"system": standing, **self._live.counts}, 503 if standing == "offline" else 200)
        found = _page_files().get("/index.html" if path == "/" else path) if method in ("GET", "HEAD") else None
        return found or problem(404, "nothing is here: sessions are at /v1/stream/NAME")

    # ------------------------------------------------------------------ writing

    async def _change(self, call: Call) -> Answer:
        answer = await self._relay(call.rights, *streams.change_of(call.request))
        if answer.status != 201:
            return answer
        scheme, path = call.scope.get("scheme", "http").encode(), quote(call.scope["path"]).encode()
        return Answer(
            201, [*answer.headers, (b"location", b"%b://%b%b" % (scheme, call.request.headers.get(b"host", b""), path))]
        )

    async def _edit(self, call: Call) -> Answer:
        relay = streams.edit_of(call.request)
        return await self._relay(call.rights, relay._replace(of_anyone=bool(call.rights.may("trim")(relay.session))), "")

    async def _relay(self, rights: Rights, relay: Relay, producer: str) -> Answer:
        _check(rights, relay)
        if relay.session.startswith(POSITIONS):
            return problem(403, "positions are changed by POST /v1/read")
        if producer:
            return streams.changed(relay, await self._relays.of_producer(relay, rights.name, producer))
        return streams.changed(relay, await self._relays.once(relay, rights.name))

    # ------------------------------------------------------------------ members

    async def _me(self, call: Call) -> Answer:
        return json_answer({"name": call.rights.name, "tokens": self._members.has_keys})

    async def _unread(self, call: Call) -> Answer:
        counts = await self._positions.unread(call.rights.name, call.rights.may("read"))
        self._pay_for(call, len(counts))
        return json_answer(counts)

    def _pay_for(self, call: Call, sessions: int) -> None:
        call.account.budget.spend(call.rights, self._loop.time(), requests=sessions // self._limits.http_request_sessions_max)

    async def _read(self, call: Call) -> Answer:
        positions, most = value_of(call.request.body), self._limits.heads_sessions_max
        if not isinstance(positions, dict) or len(positions) > most:
            return problem(400, f'send up to {most} sessions with the last seq that was read in each: {{"kitchen": 17}}')
        self._pay_for(call, len(positions))
        for session, seq in positions.items():
            if seq is not None:
                _check(call.rights, Relay(session))
        await self._positions.read(call.rights.name, positions)
        return Answer(204)

    # ------------------------------------------------------------------ reading

    async def _get(self, call: Call) -> Answer | None:
        request, session = call.request, call.request.name
        _check(call.rights, Relay(session))
        reading, state = streams.reading_of(request, self._limits), await self._relays.look(session)
        if not state.exists:
            return streams.MISSING
        if request.method == "HEAD":
            return streams.described(state)
        if reading.view == "edits":
            stores = self._bulk.stores_of(partition_of(session, await self._bulk.partitions()))
            edits, more = await self._bulk.edits(stores, (session, reading.revision))
            return streams.edits_read(state, edits, more[1] if more else None)
        if reading.after > state.head:
            return problem(400, "this offset is behind the session's end: begin again with offset=-1")
        if reading.live == "sse":
            await self._send_events(call, reading, await self._first_page(session, reading, state))
            return None
        page = await self._first_page(session, reading, state)
        if reading.live and not page.messages and not page.is_end:
            page = await self._poll(call, reading, page)
        if page.state.properties.life != state.properties.life:
            return streams.MISSING
        return streams.read(request, reading, page, streams.cursor_of(reading, time.time(), random.random()))

    async def _first_page(self, session: str, reading: Reading, state: Relayed) -> Page:
        after = {FIRST: state.properties.after, NOW: state.head}.get(reading.after, reading.after)
        while True:
            try:
                return await self._page(session, state, after, reading.limit)
            except HistoryTrimmed as trimmed:
                if reading.after != FIRST:
                    raise
                after = trimmed.first_available - 1

    async def _page(self, session: str, state: Relayed, after: int, limit: int, followed: Followed | None = None) -> Page:
        """The next messages, up to the head that `state` has. Readers at the same place share one read."""
        if (limit := min(limit, state.head - after)) <= 0:
            return Page(state, after)
        if followed is None or not (messages := followed.after(after, limit)):
            read = partial(self._history.page, session, after, limit, self._limits.page_bytes_max)
            runs, _ = await self._tasks.share(f"{after} {limit} {state.properties.revision} {session}", read)
            messages = [message for run in runs for message in messages_of(run)]
        return Page(state, after + len(messages), messages)

    @contextlib.contextmanager
    def _waiting(self, call: Call, state: Relayed, seconds: float) -> Iterator[tuple[Reader, Followed]]:
        """A reader that is over after this time, when its token ends, or when its connection does."""
        reader = Reader()
        left = asyncio.ensure_future(call.receive())  # after the body, only the end of the connection comes
        left.add_done_callback(reader.end)
        timer = self._loop.call_later(min(seconds, call.rights.expires_s - time.time()), reader.end)
        try:
            with self._live.reading(call.request.name, state, reader) as followed:
                yield reader, followed
        finally:
            left.cancel()
            timer.cancel()

    async def _poll(self, call: Call, reading: Reading, page: Page) -> Page:
        with self._waiting(call, page.state, self._limits.long_poll_ms / 1000) as (reader, followed):
            while not reader.is_over and not followed.has_news(page):
                await reader.wait()
            return await self._page(call.request.name, followed.state, page.upto, reading.limit, followed)

    async def _send_events(self, call: Call, reading: Reading, page: Page) -> None:
        """A stream that cannot go on just ends: its reader comes again, and is told why."""
        send, budget, first = call.send, call.account.budget, page.state.properties
        cursor = streams.cursor_of(reading, time.time(), random.random())
        headers = [*streams.events_headers(page.state, reading.view), *self._for(call.request.headers)]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        with (
            self._waiting(call, page.state, self._limits.sse_ms / 1000) as (reader, followed),
            contextlib.suppress(TrilogueError),
        ):
            while (page.state.properties.life, page.state.properties.content_type) == (first.life, first.content_type):
                events = (followed.event(page, reading.view) if page.messages else b"") + streams.control_event(page, cursor)
                await send({"type": "http.response.body", "body": events, "more_body": True})
                budget.spend(call.rights, self._loop.time(), size_bytes=len(events))
                page, events = Page(page.state, page.upto), b""  # a reader that waits holds no message
                if wait_s := budget.wait_s(self._loop.time()):
                    await asyncio.sleep(wait_s)
                while not (reader.is_over or page.is_end or followed.has_news(page)):
                    await reader.wait()
                    if not followed.has_news(page):
                        await send({"type": "http.response.body", "body": b":\n\n", "more_body": True})
                if reader.is_over or page.is_end:
                    break
                page = await self._page(call.request.name, followed.state, page.upto, reading.limit, followed)
        await send({"type": "http.response.body", "body": b""})


def _check(rights: Rights, relay: Relay) -> None:
    check_session(relay.session)
    if refusal := rights.relay_refusal(relay, rights.name):
        raise BadRequest(403, f"{refusal.rpartition(': ask for')[0]}: ask the application for one that may")


def _answer_of(error: TrilogueError) -> Answer:
    if isinstance(error, HistoryTrimmed):
        return streams.gone(error.first_available)
    if isinstance(error, UsageError | SessionClosed):
        return problem(400, str(error))
    logger.warning("a request has failed: %s", error)  # it may name the system's addresses
    return problem(503, "the system does not answer. A message may be stored: send it again, with the same number", RETRY_SOON)


@cache
def _page_files() -> dict[str, Answer]:
    def answer_with(file: Path) -> Answer:
        kind = f"{mimetypes.guess_type(file)[0] or 'text/plain'}; charset=utf-8"
        return Answer(200, [(b"content-type", kind.encode()), *OF_PAGE], file.read_bytes())

    return {f"/{file.name}": answer_with(file) for file in Path(__file__).with_name("page").glob("*.*")}
