"""A group's checkpoint in a partition. All workers that divide the partition (``delivery.shares``) write it. Pure.

- Each *part* of a checkpoint has the progress of some shares. A checkpoint without parts counts as one part for all shares.
- A worker replaces the parts and the busy sessions of its own shares, and copies the others from the preceding checkpoint.
- It may do so only if no other worker has written a part for these shares since it resumed from them. That worker may have
  fired alarms which are now trimmed, so only its list of busy sessions still leads to their work.
- The checkpoint's own fields hold for all shares.
- A busy session may have a *bookmark* instead of an entry: an alarm for the start of the checkpoint's span. A worker fires that
  span's alarms when it resumes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.delivery.shares import ALL_SHARES, pack_shares, share_of, unpack_shares
from trilogue.commits.commit import SPAN_US, unpack

CHECKPOINT_BYTES_MAX: Final = 960 << 10
BOOKMARK_SENDER: Final = "bookmarks"
ALWAYS_LISTED: Final = 1
"""The `Checkpoint.listed_since` of a new group."""


class CheckpointPart(NamedTuple):
    """The progress of some shares, as of the checkpoint with this `number`. The other fields are as in `Checkpoint`."""

    shares: bytes
    number: int
    frame: int
    span: int
    patterns: Sequence[str]
    fired_before_us: int = 0


class Checkpoint(NamedTuple):
    """A group's progress in a partition.

    In the sessions that match `patterns`, all messages up to `frame` are handled. All timer wake-ups before the ten-minute
    interval `span` have fired.

    The exceptions are the sessions in `busy`, which may have unfinished work. `busy` maps each of them to the seq just before
    the first message that the worker saw there.
    """

    frame: int
    span: int
    busy: Mapping[str, int | None]
    patterns: Sequence[str]
    begin: int  # The group ignores all frames up to this number.
    parts: Sequence[CheckpointPart] = ()
    bookmarked_span: int = 0  # No later span has bookmarks that this checkpoint needs.
    listed_since: int = 0  # From this checkpoint on, all writers have kept the ``session_lists``. 0 if this one's has not.
    fired_before_us: int = 0  # The alarms up to `frame` that are due before this time have fired. 0 if that is unknown.
    started: int = 0  # In later frames, workers notice even messages that are trimmed and compacted.
    accepts_gaps: bool = False  # Whether a handler may begin after removed messages in the frames up to `started`.

    def parts_for(self, shares: int, number: int) -> list[CheckpointPart]:
        """Return the parts that have any of these shares. `number` is this checkpoint's."""
        whole = CheckpointPart(pack_shares(ALL_SHARES), number, self.frame, self.span, self.patterns, self.fired_before_us)
        return [part for part in self.parts or [whole] if unpack_shares(part.shares) & shares]

    def merged(self, own: Checkpoint, shares: int, number: int) -> Checkpoint:
        """Return the successor of this checkpoint, which has `number`, with the progress `own` for these shares."""
        others = ALL_SHARES & ~shares
        parts = [one._replace(shares=pack_shares(unpack_shares(one.shares) & others)) for one in self.parts_for(others, number)]
        parts.append(CheckpointPart(pack_shares(shares), number + 1, own.frame, own.span, own.patterns, own.fired_before_us))
        busy = {session: seq for session, seq in self.busy.items() if others >> share_of(session) & 1}
        return Checkpoint(
            min(part.frame for part in parts),
            min(part.span for part in parts),
            {**busy, **own.busy},
            [pattern for pattern in own.patterns if all(pattern in part.patterns for part in parts)],
            own.begin,
            parts,
            max(self.bookmarked_span, own.bookmarked_span),
            self.listed_since or number + 1,
            min(part.fired_before_us for part in parts),
            max(self.started, own.started),
            self.accepts_gaps,
        )


def checkpoint_of(body: bytes | None, now_us: int) -> Checkpoint:
    """Deserialize a checkpoint. If the body is missing, return a checkpoint at frame 0.

    The body can be missing if retention has deleted the checkpoint along with the handled messages.
    """
    if not body:
        return Checkpoint(0, now_us // SPAN_US, {}, (), 0)
    checkpoint = Checkpoint(*unpack(body)[: len(Checkpoint._fields)])
    stored: Sequence[Any] = checkpoint.parts  # A stored part may have fewer fields, or more.
    return checkpoint._replace(parts=[CheckpointPart(*part[: len(CheckpointPart._fields)]) for part in stored])
