"""Describes a call by digests of its arguments, so that a later attempt can recognize it. Pure."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from trilogue.client.calls.call_messages import Arguments
from trilogue.client.calls.large_values import LARGE_ARGUMENTS
from trilogue.client.commits.commits import pack
from trilogue.durable.replay.journal import CallRecord
from trilogue.values.class_changes.names import without_names
from trilogue.values.value_format import MARKED_STARTS, split

PREVIEW_CHARACTERS_MAX: Final = 80
DECODED_ARGUMENT_BYTES_MAX: Final = 4_096


def digest_of(data: bytes) -> bytes:
    """Return a short digest."""
    return blake2b(data, digest_size=8).digest()


def call_record(session: str, method: str, arguments: Arguments, branch: bytes, name: str = "") -> CallRecord:
    """Describe a call that a branch makes."""
    for value in arguments.values():  # Stored digests are those without names.
        if value[:1] in MARKED_STARTS:
            arguments = {key: without_names(one) if isinstance(one, bytes) else one for key, one in arguments.items()}
            break
    if LARGE_ARGUMENTS in arguments:
        text = f"<large arguments, {digest_of(pack(arguments)).hex()}>"
    else:
        text = ", ".join(f"{parameter}={_shown(value)}" for parameter, value in arguments.items())
    shape = digest_of(text.encode())
    return CallRecord(session, method, digest_of(pack(arguments)), branch, shape, name, text[:PREVIEW_CHARACTERS_MAX])


def parts_of(call: CallRecord) -> set[bytes | str]:
    """Return the digests of all its arguments, and the single arguments that its preview shows in full."""
    shown = call.preview.split(", ")[: -1 if len(call.preview) == PREVIEW_CHARACTERS_MAX else None]
    parts: list[bytes | str] = [call.digest, call.shape, *shown]
    return {part for part in parts if part}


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
