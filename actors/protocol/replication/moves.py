"""Moves a healthy replica to another store, without ever lowering the number of whole copies. Rules:

1. A move is two ensemble changes. The first adds the target as an extra replica. The second removes the source, once all other
   replicas hold the whole log.
2. A move is abandoned if the target or any replica is lost, slow or draining, or if the number of copies changes. A new writer
   does not know its predecessor's move. In each case, ``ensemble`` removes the extra replica.
3. A log with one copy does not move, because it could not return to one replica (``ensemble``, rule 9).
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from trilogue.actors.protocol.replication.partition_record import Replica


class ReplicaMove(NamedTuple):
    """The replica on `source` moves to `target`."""

    source: Replica
    target: Replica

    def can_continue(self, members: Sequence[Replica], copies: int, healthy: Collection[Replica]) -> bool:
        """Return False if the move is complete or must be abandoned."""
        original = [member for member in members if member != self.target]
        return self.source in original and len(original) == copies > 1 and all(one in healthy for one in (*members, *self))

    def next_replicas(self, members: Sequence[Replica], whole: Collection[str]) -> tuple[Replica, ...] | None:
        """Return the next ensemble, or None during the backfill. `whole` has the keys of the replicas with the whole log."""
        if self.target not in members:
            return (*members, self.target)
        staying = tuple(member for member in members if member != self.source)
        return staying if all(member.key in whole for member in staying) else None


def move_between(members: Sequence[Replica], wanted: Sequence[Replica]) -> ReplicaMove | None:
    """Return the move that turns `members` into `wanted`, or None unless they differ in exactly one replica."""
    match [one for one in members if one not in wanted], [one for one in wanted if one not in members]:
        case [source], [target]:
            return ReplicaMove(source, target)
    return None
