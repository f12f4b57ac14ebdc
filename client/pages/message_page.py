"""The one way from batches to what a program reads: for histories, subscriptions, patterns, tables, exports and datasets."""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count, groupby, repeat
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.format.records import EDIT_FORMS, EDITS
from trilogue.actors.protocol.messages import Message, MessageWithHeaders, with_edit_form
from trilogue.wire import Block, ReaderBatch, concatenated, unpacked

if TYPE_CHECKING:
    import pyarrow

_CLASSES: Final = Message, MessageWithHeaders
_EDITS: Final = {0: "", **EDITS}
_new: Any = tuple.__new__


type Rows = ReaderBatch | Block


class MessagePage:
    """The messages of batches and blocks, which must have passed `check`. Neither form takes a Python call for a message."""

    __slots__ = ("_parts",)

    def __init__(self, parts: Sequence[Rows]) -> None:
        self._parts = parts

    def _groups(self) -> Iterator[tuple[bool, list[Any]]]:
        """Yield the adjacent parts of each class, and whether they are blocks."""
        return ((kind is Block, [*parts]) for kind, parts in groupby(self._parts, type))

    def messages(self) -> list[Message]:
        if not self._parts:
            return []
        if len(self._parts) > 1 or isinstance(batch := self._parts[0], Block):
            batch = concatenated(
                [unpacked(parts) if are_blocks else concatenated(parts) for are_blocks, parts in self._groups()]
            )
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

        blocks: list[Block] = []
        edits: list[int | list[int]] = []
        for are_blocks, parts in self._groups():
            if are_blocks:
                blocks += parts
                edits += [0] * len(parts)
            else:
                blocks.append(Block.of(batch := concatenated(parts)))
                edits.append(batch.edits)
        return table_of(blocks, edits) if blocks else PLAIN_SCHEMA.empty_table()
