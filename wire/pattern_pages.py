"""What a pattern reader asks for, and the pages that it gets from a SessionActor or a store (``delivery.pattern_pages``)."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta, Raw, Struct

from trilogue.wire.batches import ReaderBatch
from trilogue.wire.blocks import Block
from trilogue.wire.messages import Count, Ordinal

type _LogPosition = tuple[Ordinal, Ordinal]
type _ChangePosition = tuple[Ordinal, Ordinal, Ordinal, Ordinal, Ordinal]
type PageQueryFields = tuple[_LogPosition, Sequence[Sequence[str]], Ordinal, _ChangePosition | None, tuple[Count, Count] | None]


class RemovedMessages(Struct, array_like=True, frozen=True, tag=1):
    """A gap: it stands for `messages` removed messages from `first_seq` onward. The session now begins at `first_available`.

    `stored_at_us` is their time, or 0 if that is lost. If there are none, it is the time of the removal.
    """

    session: str
    first_seq: int
    messages: int
    first_available: int
    stored_at_us: int


class PageChange(Struct, array_like=True, frozen=True, tag=2):
    """One edited message, or a gap that counts no messages, with the key and the time of that change (``pattern_changes``)."""

    key: tuple[int, int]
    item: ReaderBatch | RemovedMessages
    stored_at_us: int


class PageBlocks[Stored](Struct, array_like=True, tag=3, gc=False):
    """Stored blocks that together stand for one batch."""

    blocks: Annotated[list[Stored], Meta(min_length=1)]


type PageEntry = tuple[int, int | list[int], ReaderBatch | RemovedMessages | PageChange]
"""The `LogPosition` before an item, and the item. If other messages lie between a batch's rows, each has its own `passed`."""
type SentPageEntry = tuple[int, int | list[int], ReaderBatch | RemovedMessages | PageChange | PageBlocks[Block]]
type PatternPageFields = tuple[list[PageEntry], _LogPosition, _ChangePosition | None]
"""A page from a feed: the entries in the order of the log, and the position after them."""


class PackedPage(Struct, array_like=True):
    """A page from a store. Each `SentPageEntry` is decoded later, so that a reader can first request the next page."""

    entries: Raw
    end: _LogPosition
    changes: _ChangePosition | None

    def __post_init__(self) -> None:
        self.entries = self.entries.copy()  # The connection reuses its buffer.
