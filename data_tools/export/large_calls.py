"""The exported form of a call whose arguments are a large value (``calls.large_values``).

The row's body is the stored array with one more item: the value, which is the msgpack map of the arguments. So the value shares
its row's fate in edits and deletions, and an import can restore the stored body exactly.
"""

import io
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import msgpack
from msgspec.structs import replace

from trilogue.client.direct.value_store import ValueStore
from trilogue.commits.calls.large_values import PACKED_NAME, LargeValue, large_value, ref_of_body
from trilogue.wire import ReaderBatch

_STORED: Final = b"\x95"  # The headers of msgpack arrays with five items, and with six.
EXPORTED: Final = b"\x96"
_STORED_BYTES_MAX: Final = 256 << 10


async def with_large_arguments(values: ValueStore, pages: AsyncIterator[list[ReaderBatch]]) -> AsyncIterator[list[ReaderBatch]]:
    """Yield the pages with their calls in the exported form. Each large call ends a page, to bound the memory."""
    async for batches in pages:
        page: list[ReaderBatch] = []
        for batch in batches:
            session, start = batch.session, 0
            for stop, body in enumerate(batch.bodies, 1) if "/" in session and PACKED_NAME in b"".join(batch.bodies) else ():
                ref = ref_of_body(body) if body.startswith(_STORED) else None
                if ref is not None and (value := await values.read(session, ref)) is not None:
                    part, start = batch.part(start, stop), stop
                    yield [*page, replace(part, bodies=[*part.bodies[:-1], b"".join((EXPORTED, body[1:], value))])]
                    page = []
            if start < len(batch):
                page.append(batch.part(start, len(batch)))
        if page:
            yield page


def split_exported(body: bytes) -> tuple[bytes, LargeValue | None]:
    """Return the stored form of an exported body, and its large value if it has an intact one."""
    if body.startswith(EXPORTED):
        start = _STORED + body[1:_STORED_BYTES_MAX]
        with suppress(ValueError, msgpack.UnpackException):
            reader = msgpack.Unpacker(io.BytesIO(start), read_size=len(start))
            reader.skip()
            stored = start[: reader.tell()]
            if (ref := ref_of_body(stored)) is not None and (value := large_value(body[len(stored) :])).ref == ref:
                return stored, value
    return body, None
