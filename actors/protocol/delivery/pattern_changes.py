"""The edits and removals in the pages of a pattern reader that has asked for *changes* (``pattern_pages``). Pure.

- **Order.** A change has no place in a `LogPosition`, because compaction and divisions remove such records without a count.
  Instead, a frame's changes follow its messages, in the order of their `ChangeKey`. A key does not depend on the frame's other
  records.
- **Current state.** A change reports the current state: the message in its current form, or the session's first available seq.
  So it never has an erased text, and a reader may apply it twice.
- **Sweeps.** Retention names frames, not sessions. So a *sweep* searches the newly expired frames for their sessions. It is
  independent of the reader's position, and comes before any further message.
- **Folds.** Folding removes a session's trims and edits only before a trimmed run that stays (``folds``). A reader that has
  missed them meets that run as a gap, and so does a sweep.
"""

import hashlib
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from trilogue.actors.protocol.format.records import TrimRecord
from trilogue.actors.protocol.format.watermarks import Watermarks
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.messages import Edit

type ChangeKey = tuple[int, int]
"""A digest of the session's name, and an edit's revision or 0 for a trim."""


class ChangePosition(NamedTuple):
    """What a reader of changes needs besides its `LogPosition`.

    `digest` and `revision` are the key of the last change that it has read in the frame after `LogPosition.frame`. It knows
    what retention had removed at frame `expiry_known`. A sweep that began at frame `sweep_began` has searched the frames up to
    `swept`. Both are 0 between sweeps.
    """

    digest: int = 0
    revision: int = 0
    expiry_known: int = 0
    sweep_began: int = 0
    swept: int = 0

    @property
    def key(self) -> ChangeKey:
        return self.digest, self.revision

    def at(self, key: ChangeKey = (0, 0)) -> ChangePosition:
        """Return the position after the change with this key, or before a frame's first change."""
        return ChangePosition(*key, self.expiry_known, self.sweep_began, self.swept)


def changes_in(records: Iterable[object], matches: Callable[[str], object]) -> list[tuple[ChangeKey, Edit | TrimRecord]]:
    """Return the changes of the matching sessions among a frame's records, in the order of their keys."""
    found: dict[ChangeKey, Edit | TrimRecord] = {}
    for record in records:
        if isinstance(record, Edit | TrimRecord) and matches(record.session):
            digest = int.from_bytes(hashlib.blake2b(record.session.encode(), digest_size=7).digest()) + 1
            found[digest, record.revision if isinstance(record, Edit) else 0] = record
    return sorted(found.items())


def expired_frames(before: Watermarks, now: Watermarks) -> list[range]:
    """Return the frames whose sessions may have lost messages between these watermarks, as ascending ranges."""
    visible = tuple(
        tuple(rule._replace(upto=0) if rule.pattern.startswith(HIDDEN) else rule for rule in rules) for rules in now.expiries
    )
    ranges = [range(before.floor + 1, now.floor + 1), *Watermarks(now.floor, visible).frames_since(before)]
    return [frames for frames in ranges if frames]


def has_expired(session: str, frame: int, before: Watermarks, now: Watermarks) -> bool:
    """Return whether retention has reached the session's messages in this frame between these watermarks."""

    def kept(watermarks: Watermarks) -> float:
        if frame <= watermarks.floor:
            return 0
        return min((rule.kept for rule in watermarks.rules_of(session) if frame <= rule.upto), default=math.inf)

    return kept(now) < kept(before)
