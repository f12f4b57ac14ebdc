"""Builds messages from packed runs. Pure."""

from typing import Final

import msgspec

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import RUN, messages_of, run_of
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.actors.protocol.messages import Message, MessageWithHeaders

SHORT_RUN_MESSAGES_MAX: Final = 8
"""Up to this length, a loop expands a run faster than `messages_of`. With many sessions or senders, most runs are short."""


class _Run(msgspec.Struct, array_like=True, gc=False):
    """A run in the form that readers receive."""

    kind: int
    session: str
    sender_id: str
    first_n: int
    first_seq: int
    stored_at_us: int
    sent_at_us: tuple[int, ...]
    bodies: tuple[bytes, ...]
    headers: tuple[bytes, ...] = ()


_decode: Final = msgspec.msgpack.Decoder(list[_Run]).decode
split_runs: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
"""Returns a view of each run in a packed array. `pack_records` joins such views again."""


def messages_of_packed(packed: bytes) -> list[Message]:
    """Return the messages of a packed array of runs. Raises `ProtocolError` if it has anything else."""
    try:
        return _expanded(_decode(packed))
    except (msgspec.DecodeError, ValueError, IndexError) as error:
        raise ProtocolError(f"a packed run is malformed: {error}") from None


def _expanded(runs: list[_Run]) -> list[Message]:
    """Real traffic has mostly runs of one message, so this calls no Python function for a short run."""
    messages: list[Message] = []
    new, name_end = tuple.__new__, -OUTBOX_ID_HEX_DIGITS - 1
    for run in runs:
        bodies, headers, sender_id = run.bodies, run.headers, run.sender_id
        if run.kind != RUN or (len(bodies) > SHORT_RUN_MESSAGES_MAX and not headers):
            fields = msgspec.structs.astuple(run)
            messages += messages_of(run_of(fields if headers else fields[:-1]))
            continue
        sender, k = sender_id[:name_end], 0
        seq, n = run.first_seq, run.first_n
        for body in bodies:
            if k:
                seq, n = seq + 1, n + 1
            fields = run.session, seq, sender, sender_id, n, body, run.sent_at_us[k], run.stored_at_us, ""
            if headers and headers[k]:
                messages.append(headed := new(MessageWithHeaders, fields))
                headed.packed_headers = headers[k]
            else:
                messages.append(new(Message, fields))
            k += 1  # noqa: SIM113  # `enumerate` would cost a fifth more for a run of one message.
    return messages
