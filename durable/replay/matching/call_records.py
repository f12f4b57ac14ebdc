"""Describes a call by digests of its arguments, so that a later attempt can recognize it. Pure."""

import re
from hashlib import blake2b
from typing import Final

from msgpack import unpackb

from trilogue.commits.calls.call_messages import Arguments
from trilogue.commits.calls.large_values import DetachedArguments
from trilogue.commits.commit import pack
from trilogue.durable.replay.journal import CallRecord
from trilogue.values.class_changes.names import without_names

PREVIEW_CHARACTERS_MAX: Final = 100
_NUMBER_BYTES_MAX: Final = 9
_NUMBER_STARTS: Final = frozenset(  # The first bytes of msgpack's integers, floats, booleans and nil.
    bytes([first]) for first in (*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xCA, 0xD4), *range(0xE0, 0x100))
)


def digest_of(data: bytes) -> bytes:
    """Return a short digest."""
    return blake2b(data, digest_size=8).digest()


def call_record(session: str, method: str, arguments: Arguments, branch: bytes, name: str = "") -> CallRecord:
    """Describe a call that a branch makes."""
    canonical, text = b"", ""
    for parameter, value in arguments.items():
        if len(value) > _NUMBER_BYTES_MAX or value[:1] not in _NUMBER_STARTS:
            from trilogue.values.comparing.call_arguments import describe  # It imports pydantic, which is slow to load.

            canonical, text = describe(arguments.take_whole() if type(arguments) is DetachedArguments else arguments)
            arguments = {key: without_names(one) if isinstance(one, bytes) else one for key, one in arguments.items()}
            break
        text += f"{', ' if text else ''}{parameter}={unpackb(value)}"
    digest = digest_of(pack(arguments))
    return CallRecord(session, method, digest, branch, digest, name, text[:PREVIEW_CHARACTERS_MAX], None, canonical)


def message_record(session: str, body: bytes, branch: bytes) -> CallRecord:
    """Describe a message that is no call."""
    return CallRecord(session, "", digest := digest_of(body), branch, digest, "", f"{len(body):,} bytes", None, b"")


def same_arguments(recorded: CallRecord, present: CallRecord) -> bool | None:
    """Return whether a call has the arguments of a record, or None if the record cannot tell."""
    if recorded.digest == present.digest or (recorded.canonical and recorded.canonical == present.canonical):
        return True
    return None if recorded.canonical is None and present.canonical else False


def arguments_in(preview: str) -> dict[str, str]:
    """Return the named values in a preview, as they are shown."""
    _, *parts = re.split(r"(?:^|, |\()([\w.]+)=", preview)
    return {name: shown.rstrip(")") for name, shown in zip(parts[::2], parts[1::2], strict=True)}


def label_of(call: CallRecord) -> str:
    """Name a call, a message or an agent's run for an error."""
    if not call.session:
        return call.preview
    if not call.method:
        return f"a message to {call.session!r}"
    arguments = call.preview or ("" if call.digest == digest_of(pack({})) else "…")
    return f"the call {call.method}({arguments}) to {call.session!r}"
