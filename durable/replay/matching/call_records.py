"""Describes a call by digests of its arguments, so that a later attempt can recognize it. Pure."""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final

from trilogue.client.calls.call_messages import Arguments
from trilogue.client.calls.large_values import LARGE_ARGUMENTS
from trilogue.client.commits.commits import pack
from trilogue.client.values.names import without_names
from trilogue.client.values.value_format import MARKED_STARTS, split
from trilogue.durable.replay.journal import CallRecord

PREVIEW_CHARACTERS_MAX: Final = 80
DECODED_ARGUMENT_BYTES_MAX: Final = 4_096
_TIMES_AND_UUIDS: Final = re.compile(
    r"\b(?:[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}"
    r"|\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?"
    r"|(?:1[6-9]|2\d)\d{8}(?:\d{3}){0,3}(?:\.\d+)?\b"
    r"|\d+\.\d{6,})"
)
# Each match begins with eight of these characters, and only a date's time of day can follow their run.
_AS_ZEROS: Final = bytes.maketrans(b"123456789abcdef-.:T", b"0" * 19)
_ZEROS: Final = re.compile(b"000000000*(?: 0+)*")


def digest_of(data: bytes) -> bytes:
    """Return a short digest."""
    return blake2b(data, digest_size=8).digest()


def call_record(session: str, method: str, arguments: Arguments, branch: bytes, name: str = "") -> CallRecord:
    """Describe a call that a branch makes."""
    for value in arguments.values():  # Journals of earlier releases have digests without names.
        if value[:1] in MARKED_STARTS:
            arguments = {key: without_names(one) if isinstance(one, bytes) else one for key, one in arguments.items()}
            break
    if LARGE_ARGUMENTS in arguments:
        text = f"<large arguments, {digest_of(pack(arguments)).hex()}>"
    else:
        text = ", ".join(f"{parameter}={_shown(value)}" for parameter, value in arguments.items())
    shape = digest_of(_without_times_and_uuids(text).encode())
    return CallRecord(session, method, digest_of(pack(arguments)), branch, shape, name, text[:PREVIEW_CHARACTERS_MAX])


def _without_times_and_uuids(text: str) -> str:
    """Search only where a match can be, because the pattern is slow on long prose."""
    classes, kept, at = text.encode("ascii", "replace").translate(_AS_ZEROS), [], 0
    for run in _ZEROS.finditer(classes) if b"00000000" in classes else ():
        for match in _TIMES_AND_UUIDS.finditer(text, run.start(), run.end() + 1):
            kept.append(text[at : match.start()])
            at = match.end()
    return "".join(kept) + text[at:]


def _shown(value: bytes | str) -> str:
    if isinstance(value, str) or len(value) > DECODED_ARGUMENT_BYTES_MAX:
        return f"<{len(value):,} bytes, {digest_of(pack(value)).hex()}>"
    data, _ = split(value)
    return repr(data)


def label_of(call: CallRecord) -> str:
    """Name a call, a message or an agent's run for an error."""
    if not call.session:
        return call.preview
    if not call.method:
        return f"a message to {call.session!r}"
    return f"the call {call.method}({call.preview or '…'}) to {call.session!r}"
