"""A store's *journal*: its on-disk log, which holds the frames of all partitions in arrival order.

``journal`` appends and reads, ``control_records`` defines the control records, ``scan`` replays the log at startup, ``summary`` and
``replay_batches`` speed up the replay, and ``compaction`` rewrites a segment without trimmed messages. ``medium`` is the
storage backend interface; ``media`` implements it for files, Redis and memory. ``identity`` identifies the store.
"""

from trilogue.actors.journal.control_records import (
    ChainBroken,
    Entry,
    FenceRecord,
    FillRecord,
    FrameFilled,
    FrameFound,
    FrameKey,
    FramesFilled,
    FramesFound,
    FrameUnreadable,
    IncarnationRaised,
    JoinRecord,
    Position,
)
from trilogue.actors.journal.identity import directory_mark, open_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import Identity, JournalBroken, JournalFull, Medium

__all__ = [
    "Journal",
    "Medium",
    "FilesMedium",
    "try_lock",
    "directory_mark",
    "open_identity",
    "Identity",
    "Position",
    "Entry",
    "FrameFound",
    "FrameFilled",
    "FramesFound",
    "FramesFilled",
    "FrameKey",
    "FrameUnreadable",
    "ChainBroken",
    "FenceRecord",
    "JoinRecord",
    "FillRecord",
    "IncarnationRaised",
    "JournalFull",
    "JournalBroken",
]
