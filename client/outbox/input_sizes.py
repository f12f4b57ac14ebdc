"""The checks of size that every way of sending shares."""

from trilogue.actors.protocol.errors import InvalidBatch, MessageTooLarge
from trilogue.actors.protocol.limits import Limits
from trilogue.client.outbox.parcels import MESSAGE_OVERHEAD_BYTES


def check_size(body_bytes: int, limits: Limits) -> None:
    """Raise `MessageTooLarge` if the body exceeds the size limit."""
    if body_bytes > limits.body_bytes_max:
        text = f"the body has {body_bytes} bytes, but may have {limits.body_bytes_max} at most"
        raise MessageTooLarge(f"{text} (any headers count too); send it in parts or keep it elsewhere")


def check_capacity(messages: int, size_bytes: int, limits: Limits) -> None:
    """Raise `InvalidBatch` if not even an empty outbox can hold this many messages, of this total size."""
    if messages > limits.outbox_messages_max:
        excess = f"{limits.outbox_messages_max:,} messages (outbox_messages_max)"
    elif size_bytes + messages * MESSAGE_OVERHEAD_BYTES > limits.outbox_bytes_max:
        excess = f"{limits.outbox_bytes_max:,} bytes (outbox_bytes_max)"
    else:
        return
    raise InvalidBatch(f"the call has more than {excess}, which the outbox can never hold: divide it into smaller calls")


def at_position(position: int, error: Exception) -> Exception:
    """Return an error of the same class that names the message of a `post_many` which has caused it."""
    return type(error)(f"messages[{position}]: {error}")
