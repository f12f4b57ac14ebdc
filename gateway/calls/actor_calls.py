"""The routes that call durable actors (docs/guides/web/calling-actors.md). Rules:

1. Rights are checked before the class is looked up, so a refusal does not reveal which classes exist. Arguments are checked
   before anything is stored.
2. The cached catalogue is refreshed when it is older than `CATALOGUE_FRESH_S`. A call that does not match the cached copy also
   causes a refresh before it is refused. If the catalogue cannot be fetched, valid calls are served with the cached copy.
3. A call goes through the gateway's in-memory outbox, under the member's name. After a 503 or 504 the call may still run.
4. A member sees all of an error only if it may read the actor's commits, which contain it anyway (``format.handler_sessions``).
5. If the connection closes or the member loses its access, the wait for the result ends. The call is still stored and run.
6. Each member is a restricted caller (``restricted_calls``). The gateway has the system's token, so it marks
   the members' calls itself, and keeps their other changes away from actors' sessions.
7. Without the right to read an actor, a member gets only the outcomes of its own calls (``call_rights``).
"""

import asyncio
import contextlib
import logging
import math
import re
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from trilogue.actors.protocol.errors import (
    CallStalled,
    CallTimeout,
    ClientClosed,
    ConflictingKey,
    InvalidArguments,
    NoResult,
    Overloaded,
    SessionClosed,
    TerminalError,
    Unavailable,
    UsageError,
)
from trilogue.actors.protocol.format.handler_sessions import for_restricted
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.disk_space import full_disk_in
from trilogue.actors.protocol.rights import CALL as CALLING
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation
from trilogue.actors.protocol.sequencing.restricted_calls import is_call, name_refusal, not_exposed, only_calls_text
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.calls.caller import RepeatedOutcome
from trilogue.client.client import parts_of
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.commits.calls.call_messages import CALL, SEND, pack_call, session_of
from trilogue.commits.calls.outcomes import VALUE, failure_in
from trilogue.commits.calls.readable import result_json
from trilogue.durable.catalogue.arguments import encode_json, encode_texts
from trilogue.durable.catalogue.entries import Catalogue, ClassDescription, NotInCatalogue, read_catalogue
from trilogue.durable.catalogue.schema_check import MayBeSlow
from trilogue.gateway import responses, traces
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.calls import openapi
from trilogue.gateway.calls.call_rights import check_may_see, origin_of, shown_to
from trilogue.gateway.console.access import may_read_commits
from trilogue.gateway.heavy_work import INLINE_S_MAX, HeavyWork
from trilogue.gateway.proxies import root_path_of
from trilogue.gateway.responses import RETRY_SOON, BadRequest, HttpResponse, ProblemType, json_response, problem
from trilogue.values.class_changes.classes import name_of

logger = logging.getLogger(__name__)

CATALOGUE_FRESH_S: Final = 1.0
CATALOGUE_PATIENCE_S: Final = 0.25
"""How long a request waits for the cached catalogue to be refreshed."""
CONVERSION_S_PER_BYTE: Final = 100e-9
"""About how long it takes to convert a Python caller's result to JSON."""
WAIT_S_MIN: Final = 0.25
WAIT_S_MAX: Final = 240.0
CHECK_PARSINGS: Final = 16
"""Checking and encoding arguments takes up to this many times as long as parsing them."""
_EXPECTED_ERRORS: Final = frozenset(map(name_of, (TerminalError, InvalidArguments)))
_MAY_RUN: Final = "The call may still run: repeat it only with the same Idempotency-Key"
_UNKNOWN: Final = f"the system does not answer. {_MAY_RUN}"


class Target(NamedTuple):
    """The parts of the path `CLASS/ID/LAST`. LAST is a method's name or a call's seq. The id may contain slashes."""

    class_name: str
    actor_id: str
    last: str
    session: str


class ActorRoutes:
    def __init__(self, client: Client, tasks: Tasks, work: HeavyWork, limits: Limits, serves_owner: bool) -> None:
        self._client = client
        self._tasks = tasks
        self._work = work
        self._limits = limits
        self._caller, self._clock = parts_of(client).caller, asyncio.get_running_loop().time
        self._caller.acts_for_members, self._caller.acts_for_owner = True, serves_owner
        self._catalogue: Catalogue | None = None
        self._checked_s = -math.inf

    def end_waits(self) -> None:
        """Make all requests that wait for a stored call respond now with the result's URL, so that the server can stop."""
        self._caller.time_out_acked()

    async def call(self, admitted: AdmittedRequest) -> HttpResponse:
        request = admitted.request
        rights = admitted.rights
        target = target_of(admitted, "actor/CLASS/ID/METHOD")
        pairs = responses.query_of(request)
        if b"message-headers" in request.headers:
            raise BadRequest(400, "a call cannot have Message-Headers: pass the values as arguments")
        is_one_way = request.method == "POST" and _is_one_way(pairs)
        await admitted.access.require("write" if is_one_way else CALLING, [target.session])
        self.check_name(rights)
        described, arguments = await self.with_catalogue(partial(_checked, self._work, admitted, target, pairs))
        group, session = described.group, target.session
        admitted.access.check_unchanged()
        body = pack_call(SEND if is_one_way else CALL, target.last, arguments, True)
        is_async, wait_s = _preferences(request.headers)
        if described.methods[target.last].is_read_only:
            if is_one_way:
                raise BadRequest(400, f"{target.last} is read-only, so a one-way call would have no effect")
            waiting = self._caller.query(group, session, body, self._timeout_s(admitted, wait_s), rights.name)
            return await self._responded(self._result(admitted, group, session, waiting), partial(_timed_out, None))
        key = responses.idempotency_key_of(request)
        if is_one_way or (is_async and not wait_s):
            return await self._responded(self._store(admitted, target, group, body, key, is_one_way))
        waiting = self._caller.call(group, session, body, key, self._timeout_s(admitted, wait_s), rights.name)
        late = partial(_accepted if is_async else _timed_out, _results_path(admitted, target))
        return await self._responded(self._result(admitted, group, session, waiting), late)

    async def result(self, admitted: AdmittedRequest) -> HttpResponse:
        """Return the result of a stored call, or 202 if it has none yet."""
        target = target_of(admitted, "result/CLASS/ID/SEQ")
        if not target.last.isdigit() and (target.last == "cancel" or target.actor_id.endswith("/signals")):
            raise BadRequest(405, "use POST to stop or signal a call", (b"allow", b"POST"))
        await admitted.access.require(CALLING, [target.session])
        seq = seq_of(target)
        group = await self.group_of(target.class_name)
        await self.check_may_see(admitted, group, target.session, seq)
        _, timeout_s = _preferences(admitted.request.headers)
        waiting = self._caller.outcome(group, target.session, seq, self._timeout_s(admitted, timeout_s))
        late = partial(_accepted, _results_path(admitted, target))
        return await self._responded(self._result(admitted, group, target.session, waiting, seq), late)

    async def document(self, admitted: AdmittedRequest) -> HttpResponse:
        current = await self.current_catalogue()
        rights = await admitted.access.rights_by_class(current.entries)
        estimate_s = openapi.document_s(current, rights)
        catalogue = current if estimate_s <= INLINE_S_MAX else Catalogue(current.number, current.entries)  # without its cache
        arguments = catalogue, rights, root_path_of(admitted.scope)
        return await self._work.run(admitted, estimate_s, openapi.document_response, *arguments)

    async def check_change(self, rights: Rights, mutation: Mutation) -> None:
        """Raise `BadRequest` if the mutation changes an actor's session, and the member may not trim that."""
        session = mutation.session
        class_name, slash, _ = session.partition("/")
        if not slash or session.startswith(HIDDEN):
            return
        if has_call := any(is_call(session, body) for body in mutation.bodies):
            self.check_name(rights)
        if rights.may("trim")(session):
            return
        # An actor ignores any other message, so a catalogue that lacks its newest classes is good enough for those.
        is_harmless = mutation.action == APPEND and not mutation.closes and not has_call
        await self._refresh(CATALOGUE_FRESH_S if is_harmless else -math.inf)
        catalogue = self._catalogue or await self.current_catalogue()
        if class_name in catalogue.entries and class_name in (await self.current_catalogue()).entries:
            raise BadRequest(403, only_calls_text(session))

    async def check_may_see(self, admitted: AdmittedRequest, group: str, session: str, seq: int) -> None:
        """Raise `BadRequest` unless the member may see the outcome and the events of this call."""
        if admitted.rights.may("read")(session):
            return
        try:
            origin = await origin_of(parts_of(self._client), group, session, seq)
        except UsageError:  # There is no such call.
            origin = None

        async def check(catalogue: Catalogue) -> None:
            check_may_see(admitted.rights, origin, partial(catalogue.described, session.partition("/")[0]))

        await self.with_catalogue(check)

    def check_name(self, rights: Rights) -> None:
        """Raise `BadRequest` if the member has a name that belongs to actors."""
        if refusal := name_refusal(rights.name):
            raise BadRequest(403, refusal)

    # ------------------------------------------------------------------ the catalogue

    async def group_of(self, class_name: str) -> str:
        """Return the group of a class. Raises `BadRequest` if there is no such class."""

        async def group_in(catalogue: Catalogue) -> str:
            return catalogue.group_of(class_name)

        return await self.with_catalogue(group_in)

    async def class_names(self) -> Collection[str]:
        """Return the names of the classes, as far as they are known without a long wait."""
        with contextlib.suppress(TimeoutError, Unavailable):
            if self._catalogue:
                await self._refresh(CATALOGUE_FRESH_S)
            else:
                await asyncio.wait_for(self.current_catalogue(), CATALOGUE_FRESH_S)
        return self._catalogue.entries if self._catalogue else ()

    async def _refresh(self, age_s_max: float) -> None:
        if self._catalogue is not None and self._clock() - self._checked_s > age_s_max:
            self._checked_s = self._clock()
            with contextlib.suppress(TimeoutError, Unavailable):
                await asyncio.wait_for(self.current_catalogue(), CATALOGUE_PATIENCE_S)

    async def with_catalogue[T](self, use: Callable[[Catalogue], Awaitable[T]]) -> T:
        """Return the result of `use` for the cached catalogue. If that raises a refusal, try the current one."""
        await self._refresh(CATALOGUE_FRESH_S)
        try:
            if (cached := self._catalogue) is not None:
                try:
                    return await use(cached)
                except NotInCatalogue, InvalidArguments, BadRequest:
                    if await self.current_catalogue() is cached:
                        raise
            return await use(self._catalogue or await self.current_catalogue())
        except NotInCatalogue as error:
            raise BadRequest(404, str(error)) from None

    async def current_catalogue(self) -> Catalogue:

        async def read() -> Catalogue:
            self._catalogue = await read_catalogue(self._client, self._catalogue)
            self._checked_s = self._clock()
            return self._catalogue

        return await self._tasks.share("the catalogue", read)

    # ------------------------------------------------------------------ outcomes

    def _timeout_s(self, admitted: AdmittedRequest, wait_s: float | None) -> float:
        wanted_s = self._limits.long_poll_ms / 1000 if wait_s is None else wait_s
        return max(WAIT_S_MIN, min(wanted_s, WAIT_S_MAX, admitted.rights.expires_s - time.time()))

    async def _store(
        self, admitted: AdmittedRequest, target: Target, group: str, body: bytes, key: str | None, is_one_way: bool
    ) -> HttpResponse:
        timeout_s = self._limits.http_answer_ms / 1000
        with traces.continuing(admitted.request):
            ack = await self._caller.store(group, target.session, body, key, timeout_s, admitted.rights.name)
        return json_response({"seq": ack.seq}, 202) if is_one_way else _stored(_results_path(admitted, target), ack.seq)

    async def _result(
        self, admitted: AdmittedRequest, group: str, session: str, waiting: Awaitable[bytes], seq: int = 0
    ) -> HttpResponse:
        with traces.continuing(admitted.request):
            try:
                async with admitted.connection.cancelling(), admitted.access.cancelling(_MAY_RUN):
                    outcome = await waiting
            except CallStalled as stalled:
                if not await self.may_read_commits(admitted, group, session):
                    stalled.message = ""
                raise
        if type(outcome) is RepeatedOutcome:
            await self.check_may_see(admitted, group, session, outcome.seq)
            outcome = bytes(outcome)
        if (failure := failure_in(outcome)) is None:
            is_slow = outcome[:1] == VALUE and len(outcome) > self._limits.commit_bytes_max
            estimate_s = CONVERSION_S_PER_BYTE * len(outcome) if is_slow else 0.0
            return responses.json_text_response(await self._work.run(admitted, estimate_s, result_json, outcome))
        if not (sees_all := await self.may_read_commits(admitted, group, session)):
            failure = failure_in(for_restricted(outcome)) or failure
        error: dict[str, object] = {"type": failure.type_name, "message": failure.message}
        if seq and (later := await self._caller.resumed_as(group, session, seq)) is not None:
            error["resumed_as"] = later
        if sees_all:
            error["traceback"] = failure.traceback
        return problem(500 if _EXPECTED_ERRORS.isdisjoint(failure.classes) else 422, str(failure), error=error)

    async def may_read_commits(self, admitted: AdmittedRequest, group: str, session: str) -> bool:
        return may_read_commits(admitted.rights, group, session, (await parts_of(self._client).links.layout()).partitions)

    async def _responded(
        self, responding: Awaitable[HttpResponse], late: Callable[[CallTimeout], HttpResponse] | None = None
    ) -> HttpResponse:
        """Await a call, and convert its errors to HTTP responses. On a timeout, `late` builds the response."""
        try:
            return await responding
        except ConflictingKey:
            detail = "this Idempotency-Key was used for a different call to this actor: nothing was stored"
            return problem(409, detail, kind=ProblemType.KEY_REUSED)
        except SessionClosed:
            return problem(409, "this actor's session is closed: nothing was stored", kind=ProblemType.SESSION_CLOSED)
        except NoResult as error:
            return problem(404, str(error), kind=ProblemType.NO_RESULT)
        except Overloaded:
            return problem(429, "this gateway has too many calls that are not stored yet: send it again", RETRY_SOON)
        except (Unavailable, ClientClosed) as error:
            is_stored = isinstance(error, CallTimeout) and error.seq is not None
            if not is_stored and (full_disk := full_disk_in(str(error))):
                return problem(503, f"{full_disk}. {_MAY_RUN}", RETRY_SOON)
            if isinstance(error, CallTimeout) and late is not None:
                return late(error)
            logger.warning("a call has failed: %s", error)  # Only log the error: it may contain internal addresses.
            return problem(503, _UNKNOWN, RETRY_SOON)


def _accepted(results: str, timeout: CallTimeout) -> HttpResponse:
    return problem(503, _UNKNOWN, RETRY_SOON) if timeout.seq is None else _stored(results, timeout.seq, **_stall_of(timeout))


def _stall_of(timeout: CallTimeout) -> dict[str, Any]:
    return {"stalled": {"type": timeout.type_name, "message": timeout.message}} if isinstance(timeout, CallStalled) else {}


def _stored(results: str, seq: int, **members: object) -> HttpResponse:
    status, headers, body = json_response({"seq": seq, "location": f"{results}{seq}", **members}, 202)
    return HttpResponse(status, [*headers, (b"location", f"{results}{seq}".encode())], body)


def _timed_out(results: str | None, timeout: CallTimeout) -> HttpResponse:
    """Return the response to a timed-out call. `results` is the path of the actor's results, or None for a read-only call."""
    if results is None:
        return problem(504, "the read-only call has not returned in time: repeat it, and check that its app is running")
    if (seq := timeout.seq) is None:
        return problem(503, _UNKNOWN, RETRY_SOON)
    location, stall = f"{results}{seq}", _stall_of(timeout)
    what = "is stored and may still run, but has not returned in time"
    if stall:
        what = "is not over, but is retried or parked after an error"
    detail = f"the call {what}: GET {location} for its result"
    return problem(504, detail, (b"location", location.encode()), seq=seq, location=location, **stall)


# ---------------------------------------------------------------------- requests


async def _checked(
    work: HeavyWork, admitted: AdmittedRequest, target: Target, pairs: list[tuple[str, str]], catalogue: Catalogue
) -> tuple[ClassDescription, dict[str, str]]:
    """Check the method, the member's rights and the arguments. Return the actor class and the encoded arguments."""
    request, described = admitted.request, catalogue.described(target.class_name)
    if (method := described.methods.get(target.last)) is None:
        described = shown_to(admitted.rights, described)  # The error lists the methods.
    elif not (method.is_exposed or admitted.rights.is_owner):
        raise BadRequest(403, str(not_exposed(f"{described.name}.{target.last}")))
    if not described.method(target.last).is_read_only:
        if request.method != "POST":
            raise BadRequest(405, f"{target.last} is not read-only: use POST", (b"allow", b"POST"))
        await admitted.access.require("write", [target.session])
    encode: Callable[[bool], dict[str, str]]
    if request.method == "POST":
        encode = partial(encode_json, described, target.last, request.body)
    elif request.body:
        raise BadRequest(400, "a GET has its arguments in the query: use POST for a body")
    else:
        encode = partial(encode_texts, described, target.last, pairs)
    estimate_s = CHECK_PARSINGS * responses.parsing_s(request.body or "".join([text for _, text in pairs]).encode())
    if estimate_s <= INLINE_S_MAX:
        with contextlib.suppress(MayBeSlow):
            return described, await work.run(admitted, estimate_s, encode, True)
    return described, await work.run(admitted, estimate_s + INLINE_S_MAX, encode, False)


def target_of(admitted: AdmittedRequest, form: str, path: str | None = None) -> Target:
    """Parse the request's path, or this part of it. Raises `BadRequest`, which shows the path's correct `form`."""
    class_name, _, rest = (admitted.request.name if path is None else path).partition("/")
    actor_id, _, last = rest.rpartition("/")
    if not (class_name and actor_id and last):
        raise BadRequest(404, f"nothing is here: the path must be /v1/{form}")
    try:  # Refuse invalid UTF-8. The server replaces invalid bytes, so different ids would name the same actor.
        unquote_to_bytes(admitted.scope.get("raw_path") or b"").decode()
    except UnicodeDecodeError:
        raise BadRequest(400, "the path is not valid UTF-8") from None
    return Target(class_name, actor_id, last, session_of(class_name, actor_id))


def seq_of(target: Target) -> int:
    """Return the seq in which a path ends. Raises `BadRequest`."""
    if not re.fullmatch("[0-9]{1,19}", target.last) or not 0 < (seq := int(target.last)) <= SEQ_MAX:
        raise BadRequest(400, f"{target.last!r:.100} is not the seq of a call: use the Location of its response")
    return seq


def _results_path(admitted: AdmittedRequest, target: Target) -> str:
    return f"{root_path_of(admitted.scope)}/v1/result/{quote(target.class_name)}/{quote(target.actor_id, safe='')}/"


def _is_one_way(pairs: list[tuple[str, str]]) -> bool:
    if pairs not in ([], [("one_way", "true")], [("one_way", "false")]):
        raise BadRequest(400, "the only query of a POST is one_way=true: send the arguments as a JSON object in the body")
    return pairs == [("one_way", "true")]


def _preferences(headers: dict[bytes, bytes]) -> tuple[bool, float | None]:
    """Parse the Prefer header (RFC 7240) into (whether it has `respond-async`, `wait` in seconds). Ignore other preferences."""
    found: dict[Any, bytes] = {}
    for preference in headers.get(b"prefer", b"").lower().split(b","):
        name, _, value = preference.partition(b";")[0].partition(b"=")
        found.setdefault(name.strip(), value.strip(b' \t"'))
    if (wait := found.get(b"wait")) is not None and not re.fullmatch(rb"[0-9]+(\.[0-9]+)?", wait):
        raise BadRequest(400, "the wait in Prefer must be a number of seconds, such as wait=5")
    return b"respond-async" in found, None if wait is None else float(wait)
