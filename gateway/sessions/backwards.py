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
    while (after := max(gone_upto, upto - count)) < upto:
        try:
            messages = await _oldest_between(history, session, after, upto, bytes_max)
        except HistoryTrimmed as trimmed:
            gone_upto = trimmed.first_available - 1
            continue
        if len(messages) == upto - after:
            return StreamPage(state, upto, messages, has_older=after > gone_upto)
        count = min(len(messages), (upto - after) // 2)  # The system reads only forwards, so begin nearer to the end.
    return StreamPage(state, max(upto, gone_upto))


async def _oldest_between(history: History, session: str, after: int, upto: int, bytes_max: int) -> list[Message]:
    messages: list[Message] = []
    while (at := after + len(messages)) < upto and bytes_max > 0:
        page, _ = await history.messages(session, at, upto - at, bytes_max)
        messages += page
        bytes_max -= sum(len(one.body) + len(getattr(one, "packed_headers", b"")) for one in page)
    return messages
