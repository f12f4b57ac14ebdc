"""The routes below a call's result, which show, follow, stop and signal the call (docs/guides/web/calling-actors.md). Rules:

1. The rights for the session are checked first, and then those for the call (``call_rights``). A refusal stores nothing.
2. An id may contain slashes, so a path is read from its end. A slash in a signal's name must be percent-encoded.
3. An Idempotency-Key belongs to its member.
"""

import logging
import secrets
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from trilogue.actors.protocol.errors import ClientClosed, InvalidArguments, Overloaded, Unavailable, UsageError
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.replication.disk_space import full_disk_in
from trilogue.actors.protocol.rights import CALL
from trilogue.client.calls.events import progress_json
from trilogue.client.commit_io.cancelling import SignalRequest, cancel_call, check_call_exists, signal_call
from trilogue.client.commit_io.event_reader import EventReader, progress_of
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import check_name
from trilogue.commits.long_calls import SIGNALS_BYTES_MAX, STOP
from trilogue.durable.catalogue import exact_json
from trilogue.durable.catalogue.entries import Catalogue
from trilogue.gateway import responses
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.calls import call_events
from trilogue.gateway.calls.actor_calls import CHECK_PARSINGS, ActorRoutes, seq_of, target_of
from trilogue.gateway.calls.call_rights import check_may_signal, origin_of
from trilogue.gateway.heavy_work import HeavyWork
from trilogue.gateway.responses import BadRequest, HttpResponse, json_response

logger = logging.getLogger(__name__)

PROGRESS: Final = "/progress"
_FORMS: Final = "result/CLASS/ID/SEQ/cancel or /v1/result/CLASS/ID/SEQ/signals/NAME"


class CallAddress(NamedTuple):
    class_name: str
    session: str
    seq: int


class CallRoutes:
    def __init__(self, parts: ClientParts, actors: ActorRoutes, work: HeavyWork) -> None:
        self._parts = parts
        self._actors = actors
        self._work = work

    async def events(self, admitted: AdmittedRequest, restore: int) -> EventReader:
        """Check a request for a call's events, and return their reader. `restore` is the system's `restore_number`."""
        call = _address_of(admitted, call_events.SUFFIX, "result/CLASS/ID/SEQ/events")
        await admitted.access.require(CALL, [call.session])
        after = call_events.position_of(admitted.request, restore)
        group = await self._group_of(call)
        await self._actors.check_may_see(admitted, group, call.session, call.seq)
        admitted.access.check_unchanged()
        return EventReader(self._parts, group, call.session, call.seq, after, call_events.WINDOW_BYTES)

    async def progress(self, admitted: AdmittedRequest) -> HttpResponse:
        call = _address_of(admitted, PROGRESS, "result/CLASS/ID/SEQ/progress")
        await admitted.access.require(CALL, [call.session])
        group = await self._group_of(call)
        await self._actors.check_may_see(admitted, group, call.session, call.seq)
        shows_actors = await self._actors.may_read_commits(admitted, group, call.session)
        progress = await progress_of(self._parts, group, call.session, call.seq, shows_actors=shows_actors)
        admitted.access.check_unchanged()
        return json_response(progress_json(progress))

    async def post(self, admitted: AdmittedRequest) -> HttpResponse:
        call, name = _change_of(admitted)
        if not admitted.rights.may("trim")(call.session):
            await admitted.access.require("write", [call.session])
        try:
            return await (self._cancel(admitted, call) if name == STOP else self._signal(admitted, call, name))
        except Overloaded as error:
            return responses.problem(429, f"nothing was stored: {error}", responses.RETRY_SOON)
        except (Unavailable, ClientClosed) as error:
            logger.warning("a stop or a signal has failed: %s", error)  # The error may contain internal addresses.
            cause = full_disk_in(str(error)) or "the system does not answer"
            advice = "repeat it" if name == STOP else "repeat it only with the same Idempotency-Key"
            return responses.problem(503, f"{cause}. The request may still take effect: {advice}", responses.RETRY_SOON)

    async def _cancel(self, admitted: AdmittedRequest, call: CallAddress) -> HttpResponse:
        pairs = responses.query_of(admitted.request, ["running"])
        if pairs not in ([], [("running", "true")], [("running", "false")]):
            raise BadRequest(400, "running must be true or false")
        if admitted.request.body.strip() not in (b"", b"{}", b"null"):
            raise BadRequest(400, "a cancellation has no body: to spare a running call, add ?running=false")
        group, _ = await self._authorize(admitted, call, STOP)
        running = pairs != [("running", "false")]
        return json_response({"cancelled": await cancel_call(self._parts, group, call.session, call.seq, running=running)})

    async def _signal(self, admitted: AdmittedRequest, call: CallAddress, name: str) -> HttpResponse:
        request = admitted.request
        if request.query:
            raise BadRequest(400, "a signal has no query: send its value as the body")
        if len(request.body) > SIGNALS_BYTES_MAX:
            raise BadRequest(413, f"a signal has {SIGNALS_BYTES_MAX // 2:,} bytes at most: store the value in a session")
        key = responses.idempotency_key_of(request) or secrets.token_hex()
        value = await self._work.run(admitted, CHECK_PARSINGS * responses.parsing_s(request.body), _value_of, request.body)
        group, is_queued = await self._authorize(admitted, call, name)
        key = repr((admitted.rights.name, key))
        is_restricted = not admitted.rights.may("trim")(call.session)
        signal = SignalRequest(call.seq, name, key, value, is_queued, is_restricted)
        return json_response({"stored": await signal_call(self._parts, group, call.session, signal)})

    async def _authorize(self, admitted: AdmittedRequest, call: CallAddress, name: str) -> tuple[str, bool]:
        """Return the call's group, and whether it queues this signal. Raises `BadRequest` unless the member may send that."""
        group = await self._group_of(call)
        self._actors.check_name(admitted.rights)
        origin = await origin_of(self._parts, group, call.session, call.seq)
        if origin is None:  # Nothing can be stored any more, and the response only tells how the call has ended.
            await self._actors.check_may_see(admitted, group, call.session, call.seq)
            return group, False

        async def check(catalogue: Catalogue) -> bool:
            check_may_signal(admitted.rights, call.session, described := catalogue.described(call.class_name), origin, name)
            method = described.methods.get(origin.method)
            return method is not None and bool(matcher(tuple(method.signal_queues))(name))

        is_queued = await self._actors.with_catalogue(check)
        admitted.access.check_unchanged()
        return group, is_queued

    async def _group_of(self, call: CallAddress) -> str:
        """Return the group of a call's class. Raises `BadRequest` if there is no such class or call."""
        group = await self._actors.group_of(call.class_name)
        try:
            await check_call_exists(self._parts.history, call.session, call.seq)
        except UsageError as error:
            raise BadRequest(404, f"{error}: use the Location of a call's response") from None
        return group


def _address_of(admitted: AdmittedRequest, suffix: str, form: str) -> CallAddress:
    """Parse the path `CLASS/ID/SEQ` that precedes `suffix`. Raises `BadRequest`, which shows the path's correct `form`."""
    target = target_of(admitted, form, admitted.request.name.removesuffix(suffix))
    return CallAddress(target.class_name, target.session, seq_of(target))


def _change_of(admitted: AdmittedRequest) -> tuple[CallAddress, str]:
    """Parse the path of a POST into the call, and the signal's name or `STOP`. Raises `BadRequest`."""
    path, raw_path = admitted.request.name, admitted.scope.get("raw_path") or b""
    name = unquote_to_bytes(raw_path.rpartition(b"/")[2]).decode(errors="replace") if raw_path else path.rpartition("/")[2]
    if path.endswith(suffix := f"/signals/{name}"):
        return _address_of(admitted, suffix, _FORMS), check_name("signal", name)
    if name == "cancel":
        return _address_of(admitted, "/cancel", _FORMS), STOP
    if name.isdigit() or name in ("events", "progress"):
        raise BadRequest(405, "use GET", (b"allow", b"GET"))
    raise BadRequest(404, f"nothing is here: the path must be /v1/{_FORMS}, with a percent-encoded NAME")


def _value_of(body: bytes) -> str:
    """Return a signal's value as canonical JSON. Raises `BadRequest`."""
    if not body.strip():
        raise BadRequest(400, "the body is empty: send the signal's value as JSON, such as true")
    try:
        return exact_json.canonical(exact_json.parse(body))
    except InvalidArguments as error:
        raise BadRequest(400, f"the signal's value is not valid JSON: {str(error).partition(': ')[2]}") from None
