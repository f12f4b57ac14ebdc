"""Encodes the events of a sync stream. No I/O.

Events with an unread count have a *prefix*, which is the same for all members, and end with `unread_suffix`.
"""

from collections.abc import Sequence
from typing import Any, Final

from trilogue import wire
from trilogue.actors.protocol.delivery.fan_out import cost_of_messages
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.messages import Edit, Message
from trilogue.actors.protocol.sequencing.mutations import MutationResult
from trilogue.gateway.heavy_work import INLINE_S_MAX
from trilogue.gateway.responses import ONE_LINE, BadRequest, HttpResponse, json_of, value_of
from trilogue.gateway.sessions import streams
from trilogue.gateway.sessions.message_json import times_of

READY: Final = b"event: ready\ndata:{}\n\n"
RESUMED: Final = b'event: ready\ndata:{"resumed":true}\n\n'
NO_MESSAGE: Final = b"null"
EVENT_BYTES_MAX: Final = 256 * 1024
"""Larger messages and edits are announced by a row, and the client fetches them."""
PREVIEW_BYTES_MAX: Final = 1_024
PREVIEW_TEXT_CHARACTERS_MAX: Final = 200
SHORT_VALUES_BYTES_MAX: Final = 3_072  # A character may take 12 bytes as an escape.


def event(name: bytes, value: Any) -> bytes:
    return b"event: %b\ndata:%b\n\n" % (name, json_of(value))


def unread_suffix(unread: int, is_capped: bool) -> bytes:
    return (b'%d,"unread_capped":true}\n\n' if is_capped else b"%d}\n\n") % unread


def encoded(properties: Properties, messages: Sequence[Message]) -> bytes | None:
    """Encode messages as `view=messages` does, on one line. Return None if they are too large or costly for an event."""
    state = MutationResult(0, properties=properties)
    if cost_of_messages(messages) > EVENT_BYTES_MAX or _is_costly(state, [one.body for one in messages]):
        return None
    return streams.body_of(streams.StreamPage(state, 0, messages), "messages").translate(ONE_LINE)


def _is_costly(state: MutationResult, bodies: list[bytes]) -> bool:
    return streams.encoding_s(state, bodies, "messages") > INLINE_S_MAX


def messages_prefix(session: str, messages: bytes) -> bytes:
    """Encode the prefix of a `messages` event from the result of `encoded`."""
    return b'event: messages\ndata:{"session":%b,"messages":%b,"unread":' % (json_of(session), messages)


def read_prefix(session: str, position: int) -> bytes:
    return b'event: read\ndata:{"session":%b,"position":%d,"unread":' % (json_of(session), position)


def edits_event(session: str, since: int, properties: Properties, edits: list[Edit]) -> bytes | None:
    """Encode the edits after revision `since`. Return None if they are too large or costly for an event."""
    state, bodies = MutationResult(0, properties=properties), [one.body or b"" for one in edits]
    if sum(map(len, bodies)) > EVENT_BYTES_MAX or _is_costly(state, bodies):
        return None
    listed = streams.edits_read(state, edits, None).body.translate(ONE_LINE)
    fields = json_of(session), since, properties.revision, listed
    return b'event: edits\ndata:{"session":%b,"since":%d,"revision":%d,"edits":%b}\n\n' % fields


def signal_event(signal: wire.Signalled) -> bytes:
    fields = json_of(signal.session), json_of(signal.sender), signal.value
    return b'event: signal\ndata:{"session":%b,"sender":%b,"value":%b}\n\n' % fields


def problem_event(refusal: HttpResponse) -> bytes:
    return b"event: problem\ndata:%b\n\n" % refusal.body.strip()


def rooms_event(rows: list[bytes]) -> bytes:
    return b"event: rooms\ndata:[%b]\n\n" % b",".join(rows)


def preview(properties: Properties, message: Message, whole: bytes | None = None) -> bytes:
    """Encode a row's `last`. `whole` is the result of `encoded` for this message alone, if the caller has it."""
    whole = whole or encoded(properties, [message])
    if whole is not None and len(whole) <= PREVIEW_BYTES_MAX:
        return whole[1:-1]
    fields = {"seq": message.seq, "sender": message.sender, **times_of(message), "shortened": True}
    if message.edit:
        fields["edit"] = message.edit
    if (headers := message.headers) and len(json_of(headers)) <= PREVIEW_BYTES_MAX:
        fields["headers"] = headers
    return b'%b,"values":%b}' % (json_of(fields)[:-1], _short_content(whole) if whole else b"[]")


def _short_content(whole: bytes) -> bytes:
    """Encode the shortened values, followed by the fields `text` and `verbatim` if the message has them."""
    try:
        [message] = value_of(whole)
        values = json_of(_with_short_texts(message["values"]))
        if len(values) <= SHORT_VALUES_BYTES_MAX and value_of(values):  # A number may have overflowed to `Infinity`.
            text = b',"text":%b' % json_of(_with_short_texts(message["text"])) if "text" in message else b""
            return values + text + (b',"verbatim":true' if "verbatim" in message else b"")
    except BadRequest, RecursionError:
        pass
    return b"[]"


def _with_short_texts(value: Any) -> Any:
    if isinstance(value, str):
        return value[:PREVIEW_TEXT_CHARACTERS_MAX]
    if isinstance(value, list):
        return [_with_short_texts(item) for item in value[:PREVIEW_BYTES_MAX]]
    if isinstance(value, dict):
        return {key: _with_short_texts(item) for key, item in value.items()}
    return value
