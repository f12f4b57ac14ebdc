"""Shows the calls among a table's messages as JSON. Imported on first use, because Arrow is slow to load."""

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.commits.calls.call_messages import CALL, UNSCHEDULE
from trilogue.commits.calls.readable import call_json

CALL_FIELD: Final = pa.field("call", pa.string())
# A call is a short msgpack array that begins with its kind. No text begins like that.
_STARTS: Final = pa.array([bytes((array, kind)) for array in range(0x95, 0xA0) for kind in range(CALL, UNSCHEDULE + 1)])


def may_be_calls(messages: pa.Table | pa.RecordBatch) -> pa.Array | pa.ChunkedArray:
    """Return for each row whether its body begins like a call. This decodes nothing."""
    return pc.is_in(pc.binary_slice(messages["body"], 0, 2), _STARTS)


def calls_of(messages: pa.Table) -> pa.ChunkedArray:
    """Return each row's `call_json`, which is null unless the row is a call to an actor."""
    return pa.chunked_array([*map(_calls_of_batch, messages.select(["session", "body"]).to_batches())], pa.string())


def _calls_of_batch(batch: pa.RecordBatch) -> pa.Array:
    mask = may_be_calls(batch)
    if not mask.true_count:
        return pa.nulls(len(batch), pa.string())
    found = batch.filter(mask)
    pairs = zip(found["session"].cast(pa.string()).to_pylist(), found["body"].to_pylist(), strict=True)
    texts = pa.array([call_json(body) if "/" in session else None for session, body in pairs], pa.string())
    nulls = pa.nulls(len(batch), pa.string())
    return nulls if texts.null_count == len(texts) else pc.replace_with_mask(nulls, mask, texts)
