"""The one way from batches to what a program reads: for histories, subscriptions, patterns, tables, exports and datasets."""

from collections import deque
from collections.abc import Sequence
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.format.records import EDIT_FORMS, EDITS
from trilogue.actors.protocol.messages import Message, MessageWithHeaders, with_edit_form
from trilogue.wire import ReaderBatch, concatenated

if TYPE_CHECKING:
    import pyarrow

_CLASSES: Final = Message, MessageWithHeaders
_EDITS: Final = {0: "", **EDITS}
_new: Any = tuple.__new__


class MessagePage:
    """The messages of some batches, which must have passed `Batch.check`. Neither form takes a Python call for a message."""

    __slots__ = ("_batches",)

    def __init__(self, batches: Sequence[ReaderBatch]) -> None:
        self._batches = batches

    def messages(self) -> list[Message]:
        if not self._batches:
            return []
        batch = concatenated(self._batches)
        sessions, senders, sender_ids, ns, seqs = batch.sessions, batch.senders, batch.sender_ids, batch.ns, batch.seqs
        sent_at_us, stored_at_us, headers, edits = batch.sent_at_us, batch.stored_at_us, batch.headers, batch.edits
        rows = zip(
            sessions if type(sessions) is list else repeat(sessions),
            count(seqs) if isinstance(seqs, int) else seqs,
            senders if type(senders) is list else repeat(senders),
            sender_ids if type(sender_ids) is list else repeat(sender_ids),
            count(ns) if isinstance(ns, int) else ns,
            batch.bodies,
            sent_at_us if type(sent_at_us) is list else repeat(sent_at_us),
            stored_at_us if type(stored_at_us) is list else repeat(stored_at_us),
            repeat(_EDITS[edits]) if isinstance(edits, int) else map(_EDITS.__getitem__, edits),
            strict=False,
        )
        if not headers:
            messages: list[Message] = [*map(_new, repeat(Message), rows)]
        elif all(headers):
            messages = [*map(_new, repeat(MessageWithHeaders), rows)]
            deque(map(setattr, messages, repeat("packed_headers"), headers), 0)
        else:
            messages = [*map(_new, map(_CLASSES.__getitem__, map(bool, headers)), rows)]
            for message, packed in zip(messages, headers, strict=True):
                if packed:
                    message.packed_headers = packed  # type: ignore[attr-defined]
        if edits and not EDIT_FORMS.keys().isdisjoint(kinds := batch.listed(edits)):
            pairs = zip(messages, map(EDIT_FORMS.get, kinds), strict=True)
            return [with_edit_form(message, form) if form else message for message, form in pairs]
        return messages

    def table(self) -> "pyarrow.Table":  # noqa: UP037
        """Return a table with `PLAIN_SCHEMA`."""
        from trilogue.client.pages.columns import PLAIN_SCHEMA, table_of  # Arrow is slow to load.

        return table_of(self._batches) if self._batches else PLAIN_SCHEMA.empty_table()
