"""Maps Durable Streams 1.0 (github.com/durable-streams/durable-streams, PROTOCOL.md) onto sessions. No I/O. Rules:

1. A stream is a session, and one POST is one message. An *offset* is a 16-digit seq; a read starts after it.
   A restored system adds its `restore_number`, except for clients that count in seqs themselves (`counts_seqs`).
2. A posted JSON array is stored without its outer brackets. A read joins the bodies with commas into one array.
3. Python clients may write any bytes to any session. In a JSON response, a text (``provenance``) is returned as a string.
4. A request that reuses a Producer-Seq with a different body is refused. Durable Streams itself specifies that such a
   request is silently dropped.
5. Messages can be erased, so caches must always revalidate. The ETag includes the session's revision.
6. The official producer clients retry at once after a 403, and after a 409 that looks like a gap in Producer-Seq. To avoid
   useless retries, a producer gets 403 only for a stale Producer-Epoch. Every 409 carries a Producer-Expected-Seq, from which
   the client can tell whether there is a gap.
7. A content type is stored without its parameters, except for the charset. For JSON, which is always UTF-8, the charset is
   dropped too.
8. A message's headers arrive as a JSON object in Message-Headers. They are returned only inside JSON, never as HTTP headers.
9. A POST's Idempotency-Key names a producer that sends one message, so a key belongs to its member and its session. Producer
   numbers take precedence over a key. The other methods are idempotent without one.
10. The protocol demands that a read at an offset ignores unknown parameters. Those that resemble the gateway's own, or come
    with one of them, are refused like all others.
"""

import base64
import codecs
import re
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import parse_qsl
from zlib import crc32

from trilogue.actors.protocol import provenance
from trilogue.actors.protocol.errors import InvalidHeaders
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import CLIENT_HEADER, pack_headers
from trilogue.actors.protocol.ids import EPOCH_NUMBERS
from trilogue.actors.protocol.limits import CONTENT_TYPE_BYTES_MAX, Limits
from trilogue.actors.protocol.messages import Edit, Message
from trilogue.actors.protocol.provenance import form_of, values_of
from trilogue.actors.protocol.sequencing import mutations
from trilogue.actors.protocol.sequencing.mutations import APPEND, DELETE, EPOCH_MAX, REPLACE, MutationOutcome, number_of
from trilogue.cluster.config.quantities import parse_time
from trilogue.gateway import responses
from trilogue.gateway.responses import NO_STORE, BadRequest, HttpResponse, ProblemType, parsing_s, problem, whole_number
from trilogue.gateway.sessions.message_json import needs_text

BYTES: Final = "application/octet-stream"
FIRST, NOW = -1, -2
"""Special offsets: the oldest retained message, and the session's current end."""
# The cursor constants are from section 8.1 of the protocol.
CURSOR_BEGIN_S = 1_728_432_000
CURSOR_STEP_S = 20
CURSOR_JUMP_MAX = 180
CURSORS_PER_RESTORE = 10**10
RESTORE_NUMBERS = 899_999  # With these, a cursor stays below 2**53.
EVENTS_HEADERS: Final = (
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-cache, no-transform"),  # A compressor would hold events back.
    (b"x-accel-buffering", b"no"),
)
_CONTROL_BYTE: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")
UP_TO_DATE: Final = b"stream-up-to-date", b"true"
CLOSED: Final = b"stream-closed", b"true"
NOT_BUILT: Final = {
    b"stream-seq": (400, "Stream-Seq is not supported: use Producer-Id, Producer-Epoch and Producer-Seq, or If-Match"),
    b"stream-ttl": (400, "sessions do not expire individually: use `trilogue up --keep-for`"),
    b"stream-expires-at": (400, "sessions do not expire individually: use `trilogue up --keep-for`"),
    b"stream-forked-from": (501, "forks are not supported: copy the messages into a new session"),
}
_PROTOCOL_PARAMETERS: Final = "offset", "live", "cursor"
_OWN_PARAMETERS: Final = "view", "limit", "before", "last", "since", "joined", "revision"
_IGNORED_PARAMETERS_MAX: Final = 16
_KEY_PRODUCER: Final = "\N{OLD KEY} "  # Outside Latin-1, so no Producer-Id header can name it. Never change it.
FORGETS: Final = "\N{WASTEBASKET}"
"""Takes the place of the producer of a DELETE that forgets its session."""
# These headers stop a browser from running a session's content as a page of this origin.
_NO_PAGE: Final = (b"content-security-policy", b"sandbox"), (b"cross-origin-resource-policy", b"same-origin")
_UNESCAPED_PLUS: Final = re.compile(r"(:\d\d(?:\.\d+)?) (\d\d(?::?\d\d)?)$")
REWRITTEN: Final = "trilogue-rewritten"
_OFFSET: Final = re.compile(r"([0-9]{16})(?:-r([0-9]{1,6}))?")
_RESTORED: Final = "the system was restored from a backup since this offset was read: begin again with offset=-1"
_TYPE: Final = re.compile(rb"[a-z0-9!#$&^_.+-]{1,31}/[a-z0-9!#$&^_.+-]{1,95}")
_CHARSET: Final = re.compile(rb';\s*charset\s*=\s*"?([a-z0-9_.:+-]{1,40})"?\s*(?:;|$)')
_MESSAGE_S: Final = 2e-6
_COPIED_BYTE_S: Final = 20e-9
_RECODED_BYTE_S: Final = 500e-9  # Each invalid byte calls the codec's error handler.
_PYTHON_ONLY_CODECS: Final = ("idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined")


def check_not_reserved(session: str) -> None:
    """Raise `BadRequest` for the paths that the protocol reserves for its control API."""
    if session.partition("/")[0] == "__ds":
        detail = "__ds is reserved for the protocol's subscriptions and webhooks, which are not supported"
        raise BadRequest(400, detail, kind=ProblemType.NOT_SUPPORTED)


def for_producer(response: HttpResponse) -> HttpResponse:
    if response.status != 403 or b"producer-epoch" in dict(response.headers):
        return response
    return problem(400, f"forbidden: {responses.value_of(response.body)['detail']}", kind=ProblemType.FORBIDDEN)


def offset_of(seq: int) -> bytes:
    return b"%016d" % seq


# ---------------------------------------------------------------------- writing


def change_of(request: responses.Request) -> tuple[mutations.Mutation, str]:
    """Parse a PUT, POST or DELETE of a session into (mutation, producer id or ""). Raises `BadRequest`."""
    method, session, _, headers, raw = request
    query = responses.query_of(request, ["forget"] if method == "DELETE" else ())
    for name in NOT_BUILT.keys() & headers.keys():
        raise BadRequest(*NOT_BUILT[name], kind=ProblemType.NOT_SUPPORTED)
    closes = headers.get(b"stream-closed", b"").lower() == b"true"
    if_head = if_head_of(headers)
    if method == "DELETE":
        if query and (query != [("forget", "true")] or if_head != mutations.ANY):
            raise BadRequest(400, "forget must be true, and must not be combined with If-Match")
        return mutations.Mutation(session, DELETE, if_head=if_head), FORGETS if query else ""
    if method == "PUT":
        kind = content_type_of(headers[b"content-type"]) if b"content-type" in headers else BYTES
        body = (raw and _stored(kind, raw)) or None
        packed = message_headers(headers, has_message=body is not None)
        return mutations.Mutation(session, mutations.CREATE, body=body, content_type=kind, closes=closes, headers=packed), ""
    kind, body = _message(request) if raw or not closes else ("", None)
    producer, n = _producer(headers)
    if not producer and body is not None and (key := responses.idempotency_key_of(request)) is not None:
        producer, n = _KEY_PRODUCER + key, 1
    packed = message_headers(headers, has_message=body is not None)
    return mutations.Mutation(session, APPEND, "", n, 0, body, kind, closes, mutations.ANY, if_head, headers=packed), producer


def message_headers(headers: dict[bytes, bytes], *, has_message: bool = True) -> bytes:
    """Pack the headers of a request's message. Raises `BadRequest`."""
    text = headers.get(b"message-headers")
    if text is not None and not has_message:
        raise BadRequest(400, "Message-Headers needs a new message: leave it out")
    try:
        own = {} if text is None else responses.value_of(text)
    except BadRequest:
        own = None
    if type(own) is not dict:
        raise BadRequest(400, 'Message-Headers must be one JSON object of strings, such as {"tenant": "acme"}')
    if REWRITTEN in own:
        raise BadRequest(400, f"Message-Headers: only the gateway sets {REWRITTEN}")
    try:
        return pack_headers(own) if own else b""
    except InvalidHeaders as error:
        raise BadRequest(400, f"Message-Headers: {error}") from None


def edit_of(request: responses.Request) -> mutations.Mutation:
    """Parse a PUT or DELETE of SESSION/SEQ into a mutation. Raises `BadRequest`."""
    if b"if-match" in request.headers:
        raise BadRequest(400, "an edit cannot be conditional: leave If-Match out")
    message_headers(request.headers, has_message=False)
    if (form := dict(responses.query_of(request, ["form"])).get("form")) not in (None, "value"):
        raise BadRequest(400, "form must be value, or left out")
    session, _, seq = request.name.rpartition("/")
    kind, body = _message(request) if request.method == "PUT" else ("", None)
    number = whole_number("the seq", seq.lstrip("0").encode(), 2**53)
    edit = mutations.Mutation(session, REPLACE, body=body, content_type=kind, seq=number)
    return edit if body is None else edit._replace(form=BodyForm.VALUE if form else BodyForm.POSTED)


def _message(request: responses.Request) -> tuple[str, bytes]:
    if not request.body:
        raise BadRequest(400, "the body is empty: send a message")
    kind = content_type_of(request.headers.get(b"content-type", b""))
    if not (body := _stored(kind, request.body)):
        raise BadRequest(400, "an empty array holds no message: send [[]] to store one")
    return kind, body


def content_type_of(header: bytes) -> str:
    """Return the content type to store for a Content-Type header. Raises `BadRequest`."""
    header = header.lower()
    kind = header.partition(b";")[0].strip()
    if not _TYPE.fullmatch(kind):
        raise BadRequest(400, "give a Content-Type, such as application/json")
    if kind != responses.JSON.encode() and (charset := _CHARSET.search(header)):
        kind += b"; charset=" + charset[1].replace(b"utf8", b"utf-8")
    if len(kind) > CONTENT_TYPE_BYTES_MAX:
        raise BadRequest(400, f"a Content-Type with its charset must have {CONTENT_TYPE_BYTES_MAX} characters at most")
    return kind.decode()


def fits_type(sent: str, stored: str) -> bool:
    """Return whether a body of type `sent` may be appended to a session of type `stored`."""
    if mutations.types_match(sent, stored):
        return True
    sent_codec, stored_codec = _codec_of(sent), _codec_of(stored)
    is_compatible = sent_codec == stored_codec != "" or (sent_codec, stored_codec) == ("ascii", "utf-8")
    return is_compatible and sent.partition(";")[0] == stored.partition(";")[0]


@lru_cache(maxsize=256)
def _codec_of(kind: str) -> str:
    """Return the Python codec name for a content type's charset (UTF-8 by default), or "" if it is unknown."""
    try:
        name = codecs.lookup(kind.partition("; charset=")[2] or "utf-8").name
        b"a".decode(name, "replace")  # This fails for codecs that are not text encodings.
    except LookupError, UnicodeError:
        return ""
    return "" if name in _PYTHON_ONLY_CODECS else name


def text_of(body: bytes, kind: str) -> str:
    """Return the text that readers get for a body in a session of this content type."""
    return body.decode(_codec_of(kind) or "utf-8", "replace")


def _stored(kind: str, body: bytes) -> bytes:
    if kind != responses.JSON:
        return body
    return body.strip()[1:-1].strip() if type(responses.value_of(body)) is list else body.strip()


def _producer(headers: dict[bytes, bytes]) -> tuple[str, int]:
    name = headers.get(b"producer-id")
    epoch = headers.get(b"producer-epoch")
    seq = headers.get(b"producer-seq")
    if name is epoch is seq is None:
        return "", 0
    if not name or epoch is None or seq is None:
        raise BadRequest(400, "give all of Producer-Id, Producer-Epoch and Producer-Seq, or none")
    n = number_of(whole_number("Producer-Epoch", epoch, EPOCH_MAX), whole_number("Producer-Seq", seq, EPOCH_NUMBERS - 1))
    return name.decode("latin-1"), n


def if_head_of(headers: dict[bytes, bytes]) -> int:
    """Return the last seq that a request's If-Match expects, or `ANY`. Raises `BadRequest`."""
    if (tag := headers.get(b"if-match")) is None:
        return mutations.ANY
    if not (found := _OFFSET.fullmatch(tag.strip(b'"').decode("latin-1"))):
        raise BadRequest(400, "If-Match takes the Stream-Next-Offset of an earlier response")
    return int(found[1])


def changed(mutation: mutations.Mutation, result: mutations.MutationResult, producer: str = "") -> HttpResponse:
    """Return the HTTP response to a mutation. If the mutation wrote a message, the response's offset points just after it."""
    outcome, properties = result.outcome, result.properties
    if producer.startswith(_KEY_PRODUCER):
        adds_closing = outcome == MutationOutcome.DUPLICATE and mutation.closes and not properties.closed
        if outcome == MutationOutcome.OTHER_BODY or adds_closing:
            return problem(409, "this Idempotency-Key was used for another message: use a new key", kind=ProblemType.KEY_REUSED)
        mutation = mutation._replace(n=0)  # The client has sent no producer number, so the response shows none.
    headers = [(b"stream-next-offset", offset_of(result.seq or result.head))]
    if properties.closed:
        headers.append(CLOSED)
    kind = properties.content_type or BYTES
    if outcome == MutationOutcome.EXISTS and properties.closed == mutation.closes and fits_type(mutation.content_type, kind):
        return HttpResponse(200, [*headers, (b"content-type", kind.encode())])
    if outcome == MutationOutcome.CLOSED and mutation.body is None and not mutation.batch and not mutation.n:
        return HttpResponse(204, headers)
    if outcome > MutationOutcome.DUPLICATE:
        return _refused(mutation, result, headers)
    if mutation.action == mutations.CREATE:
        return HttpResponse(201, [*headers, (b"content-type", mutation.content_type.encode())])
    if mutation.n:
        epoch, count = mutations.split_number(result.last_n)
        headers += (b"producer-epoch", b"%d" % epoch), (b"producer-seq", b"%d" % count)
    return HttpResponse(200 if mutation.n and result.seq and not outcome else 204, headers if mutation.action == APPEND else ())


def _refused(mutation: mutations.Mutation, result: mutations.MutationResult, headers: list[responses.Header]) -> HttpResponse:
    (epoch, count), (last_epoch, last_count) = mutations.split_number(mutation.n), mutations.split_number(result.last_n)
    if mutation.n:
        expected = last_count + 1 if result.outcome == MutationOutcome.OTHER_BODY else count
        headers = [*headers, (b"producer-expected-seq", b"%d" % expected)]
    match result.outcome:
        case MutationOutcome.MISSING:
            return problem(404, "there is no such message, or not any more") if mutation.action == REPLACE else missing(result)
        case MutationOutcome.NOT_OWN:
            return problem(403, "this message is from another sender: that needs a token with the right to trim")
        case MutationOutcome.STALE:
            current = b"producer-epoch", b"%d" % last_epoch
            return problem(403, f"epoch {last_epoch} has taken over: stop", current, kind=ProblemType.STALE_EPOCH)
        case MutationOutcome.GAP if result.last_n and epoch != last_epoch:
            return problem(400, "a new epoch begins with Producer-Seq 0")
        case MutationOutcome.GAP:
            expected = last_count + 1 if result.last_n else 0
            numbers = (b"producer-expected-seq", b"%d" % expected), (b"producer-received-seq", b"%d" % count)
            detail = f"this would leave a gap: send Producer-Seq {expected} first"
            return problem(409, detail, *numbers, kind=ProblemType.PRODUCER_GAP)
        case MutationOutcome.OTHER_BODY:
            detail = "this Producer-Seq was used for another message: send it again in a new epoch"
            return problem(409, detail, *headers, kind=ProblemType.PRODUCER_SEQ_REUSED)
        case MutationOutcome.CLOSED:
            return problem(409, "the session is closed: write to another one", *headers, kind=ProblemType.SESSION_CLOSED)
        case MutationOutcome.OVERTAKEN:
            return problem(412, "another write came first: read the new messages, then decide again", *headers)
    if mutation.action != mutations.CREATE and result.outcome == MutationOutcome.OTHER_TYPE:
        kinds = f"the Content-Type {_kind(result, '')}, and this one has {mutation.content_type}"
        return problem(409, f"this session takes only messages with {kinds}: write to another session", *headers)
    state = "closed" if result.properties.closed else "open"
    return problem(409, f"the session is {state}, and its Content-Type is {_kind(result, '')}", *headers)


# ---------------------------------------------------------------------- reading


class StreamReadQuery(NamedTuple):
    """The parsed query of a GET. `after` is a seq, `FIRST` or `NOW`. `since` is set only with `FIRST`.

    With `before`, the read goes backwards: it is for the newest `limit` messages below that seq.
    """

    after: int
    live: str
    view: str
    limit: int
    cursor: int
    revision: int
    since: datetime | timedelta | None = None
    resumed_restore: int | None = None  # The `restore_number` of the live read that this one resumes, if that is known.
    is_since_joining: bool = False
    before: int = 0
    restore: int = 0  # The system's `restore_number`.


class StreamPage(NamedTuple):
    """A page of `messages` ending at seq `upto`. `state` is the session's state just before the page was read."""

    state: mutations.MutationResult
    upto: int
    messages: Sequence[Message] = ()
    has_older: bool = False  # Only a read backwards tells.

    @property
    def is_end(self) -> bool:
        return self.state.properties.closed and self.upto >= self.state.head


def read_query_of(request: responses.Request, limits: Limits) -> StreamReadQuery:
    """Parse the query of a GET. Raises `BadRequest`."""
    pairs = responses.query_of(request)
    if not _has_only_ignored({name for name, _ in pairs}):
        responses.query_of(request, (*_PROTOCOL_PARAMETERS, *_OWN_PARAMETERS))
    params, offsets = dict(pairs), [value for name, value in pairs if name == "offset"]
    live = params.get("live", "")
    view = params.get("view", "")
    cursor = params.get("cursor", "").encode()
    if live not in ("", "sse", "long-poll") or view not in ("", "messages", "edits") or (live and view == "edits"):
        raise BadRequest(400, "live must be sse or long-poll; view must be messages, or edits without live")
    if len(offsets) > 1 or (live and not offsets and "since" not in params):
        raise BadRequest(400, "give one offset: -1 for all messages, now for new ones")
    offset = params.get("offset", "-1")
    cursor_number = int(cursor) if responses.NUMBER.fullmatch(cursor) else 0
    resumed_restore = cursor_number // CURSORS_PER_RESTORE if cursor_number else None
    if live == "sse" and b"last-event-id" in request.headers:
        event_offset, _, number = request.headers[b"last-event-id"].partition(b"-r")
        offset = event_offset.decode("latin-1")
        resumed_restore = whole_number("Last-Event-ID", number or b"0", RESTORE_NUMBERS)
    found = _OFFSET.fullmatch(offset)
    after = int(found[1]) if found else {"-1": FIRST, "now": NOW}.get(offset)
    if found and (found[2] or (resumed_restore is None and not view)):
        resumed_restore = int(found[2] or 0)
    if after is None:
        raise BadRequest(400, "an offset must be -1, now, or the Stream-Next-Offset of an earlier response")
    limit, revision = (whole_number(name, params.get(name, "0").encode(), 2**53) for name in ("limit", "revision"))
    before = 0
    if params.keys() & {"before", "last"}:
        before, limit = _backwards(params)
    limit = min(limit or limits.page_messages_max, limits.page_messages_max)
    since = since_of(params["since"]) if "since" in params else None
    if since is not None and after == NOW:
        raise BadRequest(400, "since must not be combined with offset=now")
    # An offset overrides `since`, because a client that resumes at an offset still sends its original `since`.
    since = since if after == FIRST else None
    joined = responses.flag_of(params, "joined")
    return StreamReadQuery(after, live, view, limit, cursor_number, revision, since, resumed_restore, joined, before)


def since_of(text: str) -> datetime | timedelta:
    """Parse the parameter `since`. The plus sign of a time zone may have become a space in the URL. Raises `BadRequest`."""
    try:
        since = parse_time(_UNESCAPED_PLUS.sub(r"\1+\2", text))
    except ValueError as error:
        raise BadRequest(400, f"since must be an age such as 10m, or a time such as 2030-01-31T09:30Z: {error}") from None
    if isinstance(since, datetime) and since.tzinfo is None:
        raise BadRequest(400, "since needs a time of day with a time zone, as in 2030-01-31T09:30Z")
    return since


def _has_only_ignored(names: set[str]) -> bool:
    """Return whether these are the parameters of a protocol's read, and others that it must ignore."""
    others = names.difference(_PROTOCOL_PARAMETERS)
    if "offset" not in names or len(others) > _IGNORED_PARAMETERS_MAX:
        return False
    meaningful = *_PROTOCOL_PARAMETERS, *_OWN_PARAMETERS, "after"
    return not any(get_close_matches(name[:32].lower(), meaningful, cutoff=0.75) for name in others)


def _backwards(params: dict[str, str]) -> tuple[int, int]:
    """Parse a backward read into `before` and the number of messages, which is 0 for a whole page."""
    if params.keys() & {"offset", "since", "live", "limit"} or params.get("view") == "edits":
        raise BadRequest(400, "a read backwards takes only before=SEQ, last=COUNT and view=messages")
    numbers = {name: whole_number(name, params[name].encode(), 2**53, least=1) for name in ("before", "last") if name in params}
    return numbers.get("before", 2**53), numbers.get("last", 0)


def restore_number(restore_id: str | None) -> int:
    """Return the number for a restore id in cursors, event ids and ETags. It is 0 if the system was never restored."""
    return crc32(restore_id.encode()) % RESTORE_NUMBERS + 1 if restore_id else 0


def in_restore(query: StreamReadQuery, restore: int) -> StreamReadQuery:
    """Return the query for a system with this `restore_number`. Raises `BadRequest` if its offset predates the restore."""
    if query.resumed_restore in (None, restore) or (not restore and query.cursor):
        return query._replace(restore=restore)
    if query.after > 0:
        raise BadRequest(400, _RESTORED)
    return query._replace(restore=restore, cursor=0)


def counts_seqs(query: bytes, headers: dict[bytes, bytes]) -> bool:
    """Return whether the client takes offsets for seqs: it reads them in a view, or is the JavaScript client."""
    views = (value for name, value in parse_qsl(query.decode("latin-1")) if name == "view")
    return any(views) or b'"%b"' % CLIENT_HEADER.encode() in headers.get(b"message-headers", b"")


def check_condition(request: responses.Request, restore: int) -> None:
    """Raise `BadRequest` if the request's If-Match predates the restore."""
    if (tag := request.headers.get(b"if-match")) and tag.strip(b'"')[len(offset_of(0)) :] != suffix_of(restore):
        raise BadRequest(412, "the system was restored from a backup since this offset was read: take the offset of a HEAD")


def in_restored(response: HttpResponse, restore: int) -> HttpResponse:
    names, suffix = (b"stream-next-offset", b"stream-first-offset"), suffix_of(restore)
    return response._replace(headers=[(name, text + suffix if name in names else text) for name, text in response.headers])


def cursor_of(query: StreamReadQuery, now_s: float, chance: float) -> int:
    """Return a Stream-Cursor that is greater than the request's cursor, so that no HTTP cache repeats an empty response.

    `chance` is a random number in [0, 1).
    """
    now = int(now_s - CURSOR_BEGIN_S) // CURSOR_STEP_S + query.restore * CURSORS_PER_RESTORE
    return now if query.cursor < now else query.cursor + 1 + int(chance * CURSOR_JUMP_MAX)


def missing(state: mutations.MutationResult) -> HttpResponse:
    """Return the 404 response for a session. That of a deleted one says where the deleted messages end."""
    if not state.properties.was_deleted:
        return problem(404, "there is no such session: PUT creates it")
    first = b"stream-first-offset", offset_of(state.properties.after)
    return problem(404, "the session was deleted: PUT creates it again", first)


def gone(first_available: int) -> HttpResponse:
    first = b"stream-first-offset", offset_of(first_available - 1)
    return problem(410, f"the messages before seq {first_available} are gone: continue at Stream-First-Offset", first)


def _kind(state: mutations.MutationResult, view: str) -> str:
    return responses.JSON if view else state.properties.content_type or BYTES


def _is_text(kind: str) -> bool:
    return kind == responses.JSON or kind.startswith("text/")


def _values(message: Message) -> bytes:
    try:
        is_json = not message.body or values_of(message.body.decode(), provenance.form_of_message(message)) is not None
    except UnicodeDecodeError:
        is_json = False
    return message.body if is_json else responses.json_of(message.body.decode(errors="replace"))


def _content(kind: str, body: bytes, form: BodyForm, *, is_edit: bool) -> bytes:
    """Encode a message's "values", "text" and "base64" fields for a JSON view (``message_json``)."""
    if not body:
        return b'"values":[]'
    if kind not in (responses.JSON, "") and _is_text(kind):
        return b'"values":[%b]' % responses.json_of(text_of(body, kind))
    try:
        text = body.decode() if kind in (responses.JSON, "") else None
    except UnicodeDecodeError:
        text = None
    if text is None:
        replaced = responses.json_of(body.decode(errors="replace")) if kind == responses.JSON else b""
        return b'"values":[%b],"base64":"%b"' % (replaced, base64.b64encode(body))
    if (values := values_of(text, form)) is not None:
        if not needs_text(text, values, form):
            return b'"values":[%b]' % body
        is_verbatim = is_edit and form != BodyForm.UNKNOWN and len(values) == 1 and type(values[0]) is str
        return b'"values":[%b],"text":%b%b' % (body, responses.json_of(text), b',"verbatim":true' if is_verbatim else b"")
    if not kind and (body.isspace() or _CONTROL_BYTE.search(body)):  # It may be text, or bytes that happen to decode.
        return b'"base64":"%b","values":[%b]' % (base64.b64encode(body), responses.json_of(text))
    return b'"values":[%b]' % responses.json_of(text)


def _message_json(kind: str, message: Message) -> bytes:
    at, sent_at, headers = message.stored_at_us // 1000, provenance.shown_time_us(message) // 1000, message.headers
    more = b'"sent_at":%d,' % sent_at if sent_at != at else b""
    if headers:
        more += b'"headers":%b,' % responses.json_of(headers)
    if message.edit:
        more += b'"edit":"%b",' % message.edit.encode()
    form = provenance.form_of_message(message)
    if CLIENT_HEADER in headers and not message.edit and form in (BodyForm.POSTED, BodyForm.UNKNOWN):
        form = BodyForm.VALUE
    content = _content(kind, message.body, form, is_edit=bool(message.edit))
    return b'{"seq":%d,"sender":%b,"at":%d,%b%b}' % (message.seq, responses.json_of(message.sender), at, more, content)


def body_of(page: StreamPage, view: str) -> bytes:
    kind, messages = page.state.properties.content_type, page.messages
    if view:
        return b"[%b]" % b",".join([_message_json(kind, one) for one in messages])
    if kind == responses.JSON:
        return b"[%b]" % b",".join(filter(None, map(_values, messages)))
    return b"".join(one.body for one in messages)


def encoding_s(state: mutations.MutationResult, bodies: Iterable[bytes], view: str, *, is_event: bool = False) -> float:
    """Estimate the longest time to encode these bodies for a response or an event (``heavy_work``)."""
    kind = state.properties.content_type
    if kind == responses.JSON or (view and not kind):
        return sum(parsing_s(body) + _MESSAGE_S for body in bodies)
    if not (view or is_event):
        return 0.0
    byte_s = _RECODED_BYTE_S if _is_text(kind) and _codec_of(kind) not in ("utf-8", "") else _COPIED_BYTE_S
    return sum(len(body) * byte_s + _MESSAGE_S for body in bodies)


def change_s(request: responses.Request) -> float:
    """Estimate the longest time that `change_of` or `edit_of` takes."""
    return parsing_s(request.body) if responses.JSON.encode() in request.headers.get(b"content-type", b"").lower() else 0.0


def _offset_headers(page: StreamPage) -> list[responses.Header]:
    headers = [(b"stream-next-offset", offset_of(page.upto)), (b"stream-revision", b"%d" % page.state.properties.revision)]
    if page.upto >= page.state.head:
        headers.append(UP_TO_DATE)
    if page.is_end:
        headers.append(CLOSED)
    return headers


def described(state: mutations.MutationResult) -> HttpResponse:
    offsets = _offset_headers(StreamPage(state, state.head))
    return HttpResponse(200, [(b"content-type", _kind(state, "").encode()), NO_STORE, *offsets])


def read(request: responses.Request, query: StreamReadQuery, page: StreamPage, cursor: int) -> HttpResponse:
    headers = [*_offset_headers(page), *_NO_PAGE]
    if page.has_older:
        headers.append((b"stream-before", b"%d" % page.messages[0].seq))
    if query.live:
        headers.append((b"stream-cursor", b"%d" % cursor))
    if query.live and not page.messages:
        return HttpResponse(204, [*headers, NO_STORE])
    version = page.upto, len(page.messages), page.state.properties.revision, page.upto >= page.state.head
    tag = b'"%d:%d:%d:%d%b"' % (*version, suffix_of(query.restore))
    headers += [NO_STORE] if query.after == NOW or query.before else [(b"etag", tag), (b"cache-control", b"private, no-cache")]
    if not query.before and tag in request.headers.get(b"if-none-match", b""):
        return HttpResponse(304, headers)
    return HttpResponse(200, [*headers, (b"content-type", _kind(page.state, query.view).encode())], body_of(page, query.view))


def edits_read(state: mutations.MutationResult, edits: list[Edit], upto: int | None) -> HttpResponse:
    """Return the response for `view=edits`. `upto` is the revision to resume after, or None if no edits remain."""

    def row(edit: Edit) -> bytes:
        content = _content(state.properties.content_type, edit.body or b"", form_of(edit.kind), is_edit=True)
        return b'{"seq":%d,"edit":"%b",%b}' % (edit.seq, b"erased" if edit.body is None else b"replaced", content)

    revision = b"%d" % (state.properties.revision if upto is None else upto)
    headers = [(b"content-type", responses.JSON.encode()), NO_STORE, (b"stream-revision", revision)]
    if upto is None:
        headers.append(UP_TO_DATE)
    return HttpResponse(200, headers, b"[%b]" % b",".join(map(row, edits)))


def events_headers(state: mutations.MutationResult, view: str) -> list[responses.Header]:
    return [*EVENTS_HEADERS] if _is_text(_kind(state, view)) else [*EVENTS_HEADERS, (b"stream-sse-data-encoding", b"base64")]


def data_event(page: StreamPage, view: str) -> bytes:
    """Encode the page as one SSE data event. Line breaks in the messages cannot start another event."""
    data, kind = body_of(page, view), _kind(page.state, view)
    if _is_text(kind) and _codec_of(kind) not in ("utf-8", ""):  # An event stream is always UTF-8.
        data = "".join(text_of(one.body, kind) for one in page.messages).encode(errors="replace")
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if _is_text(kind) else base64.b64encode(data)
    # Double a leading space, because SSE strips one.
    fields = (b"\n" + data).replace(b"\n ", b"\n  ").replace(b"\n", b"\ndata:")
    return b"event: data%b\nid:%b\n\n" % (fields, offset_of(page.upto))


def with_restore(event: bytes, restore: int) -> bytes:
    return b"%b%b\n\n" % (event.removesuffix(b"\n\n"), suffix_of(restore)) if restore and event else event


def suffix_of(restore: int) -> bytes:
    """Return the end of an event's id, or of an ETag, for a `restore_number`."""
    return b"-r%d" % restore if restore else b""


def control_event(page: StreamPage, cursor: int, restore: int, view: str) -> bytes:
    more = b'"streamClosed":true' if page.is_end else b'"streamCursor":"%d"' % cursor
    if page.upto >= page.state.head:
        more += b',"upToDate":true'
    offset, revision = offset_of(page.upto), page.state.properties.revision
    event_id = offset + suffix_of(restore)
    offset = offset if view else event_id
    return b'id:%b\nevent: control\ndata:{"streamNextOffset":"%b",%b,"revision":%d}\n\n' % (event_id, offset, more, revision)
