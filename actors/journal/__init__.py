"""The *journal* of one store: its log on disk, with the frames of all partitions in the order in which they came.

``journal`` appends and reads, ``records`` has the records beside frames, ``scan`` reads the log when it is opened, ``summary``
and ``stretches`` make that quick, ``compaction`` writes a segment again without trimmed messages. The bytes lie on a
``medium``: in files, on a Redis server, or in memory (``media``). ``identity`` says which store it is.
"""

from trilogue.actors.journal.identity import directory_mark, open_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import Identity, JournalBroken, JournalFull, Medium
from trilogue.actors.journal.records import (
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
