"""Decides from a message's sender id whether its body is text or JSON, and which of its times readers show. Rules:

1. A body has no type. It is text unless it parses as a list of JSON values without its brackets, which is how a gateway stores
   JSON. What an import has marked as text is always text.
2. JSON objects from any sender are JSON. So is one array.
3. Gateways and Python's batches share their kind of sender id, an edit has none, and an import may copy any message. Such a
   body may have been posted as JSON, so it is JSON, unless it has surrounding white space, which a gateway strips.
4. Any other body is JSON only if it is one scalar as `json.dumps` writes it, and no integer that a browser would round.
5. A live sender's clock may be wrong, and its message may have waited in an outbox. So only an imported message is shown with
   its send time, and never with a time after its import.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.ids import FORMER_IMPORTED_ID, IMPORTED_ID, IMPORTED_TEXT_ID, has_epochs, is_imported_id
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID

EDITED: Final = ""
"""Takes the place of the sender id for the body of an edit."""
SAFE_INTEGER_MAX: Final = 2**53 - 1
WRITE_DELAY_US_MAX: Final = 86_400_000_000
"""An import keeps the sender id of `Client.write`, which has no outbox. A message that took longer than this was imported."""
_IDS_OF_IMPORTS: Final = IMPORTED_ID, IMPORTED_TEXT_ID, FORMER_IMPORTED_ID, SHARED_ID
_SPACE: Final = " \t\r\n"
_JSON_START: Final = re.compile(r'[ \t\r\n]*[-0-9"\[{tfn]')


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


_decode: Final = json.JSONDecoder(parse_constant=_no_constant).raw_decode


def may_be_posted(sender_id: str) -> bool:
    """Return whether a body from this sender may have been posted to a gateway (rule 3)."""
    return sender_id == EDITED or has_epochs(sender_id) or is_imported_id(sender_id)


def json_values(text: str, sender_id: str) -> list[Any] | None:
    """Return the JSON values of a body, or None if it is text."""
    if not _JSON_START.match(text) or sender_id.endswith(IMPORTED_TEXT_ID):
        return None
    try:
        values: list[Any]
        values, end = _decode(f"[{text}]")
    except (ValueError, RecursionError):
        return None
    if end != len(text) + 2:
        return None
    return values if are_structures(values) or _are_other_json(text, values, sender_id) else None


def are_structures(values: list[Any]) -> bool:
    """Return whether these values fall under rule 2."""
    return type(values[0]) in (dict, list) if len(values) == 1 else all(type(value) is dict for value in values)


def _are_other_json(text: str, values: list[Any], sender_id: str) -> bool:
    if text != text.strip(_SPACE):
        return False
    if may_be_posted(sender_id):
        return True
    value = values[0]
    if len(values) > 1 or (type(value) is int and abs(value) > SAFE_INTEGER_MAX):
        return False
    return type(value) is str or json.dumps(value) == text


def original_times_us(sender_id: str, sent_at_us: Sequence[int], stored_at_us: int) -> Sequence[int]:
    """Return the `original_time_us` of a run's messages, or nothing if all are `stored_at_us`."""
    if not sender_id.endswith(_IDS_OF_IMPORTS):
        return ()
    times = [original_time_us(sender_id, one, stored_at_us) for one in sent_at_us]
    return () if times.count(stored_at_us) == len(times) else times


def original_time_us(sender_id: str, sent_at_us: int, stored_at_us: int) -> int:
    """Return when a message was originally sent, as far as that can be trusted (rule 5)."""
    is_copied_write = stored_at_us - sent_at_us > WRITE_DELAY_US_MAX and sender_id.endswith(SHARED_ID)
    return min(sent_at_us, stored_at_us) if is_copied_write or is_imported_id(sender_id) else stored_at_us


def shown_time_us(message: Message) -> int:
    """Return the message's `original_time_us`."""
    if not message.sender_id.endswith(_IDS_OF_IMPORTS):
        return message.stored_at_us
    return original_time_us(message.sender_id, message.sent_at_us, message.stored_at_us)
