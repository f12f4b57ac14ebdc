"""The numbers from which the keys of calls derive (``handlers.keys``). They are stored, so they must never change. Pure."""

import json
from contextlib import suppress
from hashlib import blake2b

import msgpack

from trilogue.actors.protocol.ids import is_handler_id, is_imported_id
from trilogue.actors.protocol.sequencing.restricted_calls import key_use_of
from trilogue.client.calls.call_messages import Arguments, CallMessage
from trilogue.values.class_changes.names import without_names
from trilogue.values.value_format import pack_exact, split

_pack = msgpack.Packer(unicode_errors="surrogatepass").pack


def cause_of(*parts: str | int | bytes) -> int:
    """Return a positive number of 63 bits that stands for these parts."""
    return int.from_bytes(blake2b(_pack(parts), digest_size=8).digest()) >> 1 or 1


def cause_of_call(call: CallMessage, sender_id: str, headers: bytes) -> int:
    """Return the cause of a stored call that a handler has made, or that has an idempotency key. Otherwise return 0."""
    if is_handler_id(sender_id) or (sender_id.startswith("@") and is_imported_id(sender_id)):
        return call.cause
    if not headers or not (use := key_use_of(sender_id, headers)):
        return 0
    # The arguments count, because other work may get the key of a lost call, or of one that retention has removed.
    return cause_of("key", use, call.method, digest_of_arguments({name: _untyped(one) for name, one in call.arguments.items()}))


def _untyped(argument: bytes | str) -> bytes | str:
    """Return an argument without its types, which makes plain data equal whether Python or JSON has passed it."""
    with suppress(Exception):  # The reference to large arguments stands for itself.
        argument = pack_exact(json.loads(argument) if isinstance(argument, str) else split(argument)[0])
    return argument


def digest_of_arguments(arguments: Arguments) -> bytes:
    """Return a digest that is equal for equal arguments, in whichever order they were given or encoded."""
    from trilogue.values.comparing.call_arguments import describe  # It imports pydantic, which is slow to load.

    if canonical := describe(arguments)[0]:
        return canonical
    values = sorted((name, without_names(one) if isinstance(one, bytes) else one) for name, one in arguments.items())
    return blake2b(_pack(values), digest_size=8).digest()
