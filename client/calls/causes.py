"""The numbers from which the keys of calls derive (``handlers.keys``). They are stored, so they must never change. Pure."""

from hashlib import blake2b

import msgpack

from trilogue.client.calls.call_messages import Arguments
from trilogue.values.class_changes.names import without_names

_pack = msgpack.Packer(unicode_errors="surrogatepass").pack


def cause_of(*parts: str | int | bytes) -> int:
    """Return a positive number of 63 bits that stands for these parts."""
    return int.from_bytes(blake2b(_pack(parts), digest_size=8).digest()) >> 1 or 1


def digest_of_arguments(arguments: Arguments) -> bytes:
    """Return a digest that is equal for equal arguments, in whichever order they were given or encoded."""
    from trilogue.values.comparing.call_arguments import describe  # It imports pydantic, which is slow to load.

    if canonical := describe(arguments)[0]:
        return canonical
    values = sorted((name, without_names(one) if isinstance(one, bytes) else one) for name, one in arguments.items())
    return blake2b(_pack(values), digest_size=8).digest()
