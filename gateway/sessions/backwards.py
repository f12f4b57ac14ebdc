"""Reads a session backwards, for the parameters `before` and `last`."""

from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import MutationResult
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.client.connection.queries import History
from trilogue.gateway.sessions.streams import StreamPage, StreamReadQuery


async def page_before(
    history: History, session: str, query: StreamReadQuery, state: MutationResult, hidden_upto: int, bytes_max: int
) -> StreamPage:
    """Return the newest messages below `query.before`, as many as fit into about `bytes_max`. Trimmed ones are omitted."""
    first_available = (await history.seek([session], EPOCH))[session].first_available
    gone_upto = max(hidden_upto, state.properties.after, first_available - 1)
    upto, count = min(query.before - 1, state.head), query.limit
    page: list[Message] = []
    while bytes_max > 0 and (after := max(gone_upto, upto - query.limit, (top := upto - len(page)) - count)) < top:
        try:
            messages, size_bytes = await _oldest_between(history, session, after, top, bytes_max)
        except HistoryTrimmed as trimmed:
            gone_upto = trimmed.first_available - 1
            continue
        if len(messages) == top - after:
            page[:0], bytes_max = messages, bytes_max - size_bytes
        else:  # The system reads only forwards, so begin nearer to the end.
            count = (top - after) // 2
    return StreamPage(state, upto if page else max(upto, gone_upto), page, has_older=upto - len(page) > gone_upto)


async def _oldest_between(history: History, session: str, after: int, upto: int, bytes_max: int) -> tuple[list[Message], int]:
    messages: list[Message] = []
    size_bytes = 0
    while (at := after + len(messages)) < upto and size_bytes < bytes_max:
        page, _ = await history.messages(session, at, upto - at, bytes_max - size_bytes)
        messages += page
        size_bytes += sum(len(one.body) + len(getattr(one, "packed_headers", b"")) for one in page)
    return messages, size_bytes
