"""Decides from a body's form (``body_forms``) whether it is text or JSON, and which of a message's times readers show.

- A body has no type. It is text unless it parses as a list of JSON values without its brackets, which is how a gateway stores
  JSON. What an import has marked as text is always text.
- JSON objects from any sender are JSON. So is one array.
- Gateways and Python's batches share their kind of sender id, and a body of unknown form may come from anywhere. Such a body
  may have been posted as JSON, so it is JSON, unless it has surrounding white space, which a gateway strips.
- A written body is JSON only if it is one scalar as `json.dumps` writes it, and no integer that a browser would round.
- A live sender's clock may be wrong, and its message may have waited in an outbox. So only an imported message is shown with
  its send time, and never with a time after its import.
"""

import json
import re
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, Final

from trilogue.actors.protocol import ids
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import CLIENT_HEADER, has_import_mark, unpack_headers
from trilogue.actors.protocol.format.records import EDIT_FORMS, RUN
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID

EDITED: Final = ""
"""Takes the place of the sender id for a body of unknown form."""
SAFE_INTEGER_MAX: Final = 2**53 - 1
WRITE_DELAY_US_MAX: Final = 86_400_000_000
"""An import keeps the sender id of `Client.write`, and such a message may lack its mark (``headers``). `write`
has no outbox, so a message that took longer than this was imported too."""
_IDS_OF_IMPORTS: Final = *ids.IMPORTED_IDS, SHARED_ID
_IMPORTED_FORMS: Final = {
    ids.IMPORTED_TEXT_ID: BodyForm.TEXT,
    ids.IMPORTED_WRITTEN_ID: BodyForm.WRITTEN,
    ids.IMPORTED_POSTED_ID: BodyForm.POSTED,
}
_SPACE: Final = " \t\r\n"
_JSON_START: Final = re.compile(r'[ \t\r\n]*(?:[-0-9"\[{]|true|false|null)')


def no_constant(name: str) -> None:
    """Refuse NaN and Infinity, as the `parse_constant` of a JSON decoder."""
    raise ValueError(f"{name} is not valid JSON")


_decode: Final = json.JSONDecoder(parse_constant=no_constant).raw_decode


def form_of(kind: int, sender_id: str = EDITED) -> BodyForm:
    """Return the form of a received run or edit. A JavaScript client's VALUE counts as POSTED: only its header tells."""
    if kind != RUN or sender_id == EDITED:
        return EDIT_FORMS.get(kind, BodyForm.UNKNOWN)
    if ids.is_imported_id(sender_id):
        return _IMPORTED_FORMS.get(sender_id[-ids.OUTBOX_ID_HEX_DIGITS :], BodyForm.UNKNOWN)
    return BodyForm.POSTED if ids.has_epochs(sender_id) else BodyForm.WRITTEN


def form_of_message(message: Message) -> BodyForm:
    return BodyForm(getattr(message, "edit_form", 0)) if message.edit else form_of(RUN, message.sender_id)


def imported_id_of(form: BodyForm, body: bytes, packed_headers: bytes = b"") -> str:
    """Return the outbox id under which a new message reads like this body, preferably `IMPORTED_ID` or `IMPORTED_TEXT_ID`."""
    text = body.decode(errors="replace") if form else ""
    if (values := values_of(text, BodyForm.UNKNOWN)) is None:
        return ids.IMPORTED_ID
    if form == BodyForm.TEXT or (
        form == BodyForm.WRITTEN and not (are_structures(values) or _are_other_json(text, values, form))
    ):
        return ids.IMPORTED_TEXT_ID
    if packed_headers and CLIENT_HEADER in unpack_headers(packed_headers):
        return ids.IMPORTED_WRITTEN_ID if form == BodyForm.WRITTEN else ids.IMPORTED_ID
    return ids.IMPORTED_POSTED_ID if form == BodyForm.POSTED and len(values) > 1 else ids.IMPORTED_ID


def values_of(text: str, form: BodyForm) -> list[Any] | None:
    """Return the JSON values of a body, or None if it is text."""
    if not _JSON_START.match(text) or form == BodyForm.TEXT:
        return None
    try:
        values: list[Any]
        values, end = _decode(f"[{text}]")
    except ValueError, RecursionError:
        return None
    if end != len(text) + 2:
        return None
    return values if are_structures(values) or _are_other_json(text, values, form) else None


def are_structures(values: list[Any]) -> bool:
    """Return whether these values are JSON objects or one array, which are JSON from any sender."""
    return type(values[0]) in (dict, list) if len(values) == 1 else all(type(value) is dict for value in values)


def _are_other_json(text: str, values: list[Any], form: BodyForm) -> bool:
    if text != text.strip(_SPACE):
        return False
    if form != BodyForm.WRITTEN:
        return True
    value = values[0]
    if len(values) > 1 or (type(value) is int and abs(value) > SAFE_INTEGER_MAX):
        return False
    return type(value) is str or (str(value) if type(value) is int else json.dumps(value)) == text


def original_times_us(
    sender_id: str, sent_at_us: Sequence[int], stored_at_us: int, packed_headers: Sequence[bytes] = ()
) -> Sequence[int]:
    """Return the `original_time_us` of a run's messages, or nothing if all are `stored_at_us`."""
    if not sender_id.endswith(_IDS_OF_IMPORTS):
        return ()
    messages = zip_longest(sent_at_us, packed_headers)
    times = [original_time_us(sender_id, sent, stored_at_us, headers or b"") for sent, headers in messages]
    return () if times.count(stored_at_us) == len(times) else times


def original_time_us(sender_id: str, sent_at_us: int, stored_at_us: int, packed_headers: bytes = b"") -> int:
    """Return when a message was originally sent, as far as that can be trusted."""
    if sender_id.endswith(SHARED_ID):
        is_imported = has_import_mark(packed_headers) or stored_at_us - sent_at_us > WRITE_DELAY_US_MAX
    else:
        is_imported = ids.is_imported_id(sender_id)
    return min(sent_at_us, stored_at_us) if is_imported else stored_at_us


def shown_time_us(message: Message) -> int:
    if not message.sender_id.endswith(_IDS_OF_IMPORTS):
        return message.stored_at_us
    packed_headers = getattr(message, "packed_headers", b"")
    return original_time_us(message.sender_id, message.sent_at_us, message.stored_at_us, packed_headers)
