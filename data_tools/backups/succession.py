"""Decides whether a system may continue the place of another copy of itself, so that a drill never replaces a real backup.

A restored system is a new *copy*, which its restore id identifies. It may be the original's successor or a drill. Rules:

1. A copy is refused while the one that wrote the newest state still responds.
2. A copy that was first started without the backup's token is a drill, and is always refused.
3. Any other copy may continue the place if it has all the frames there (``copying``). Unless it has taken over the
   other's *home*, its machine and data directory, the other's last state is held for `HOLD_S`.
4. The copy from which the place was taken may take it back. It starts from nothing, and the newest state is held in turn.
5. A copy that was set back to an earlier state, in the same home, does the same if the place keeps states.
"""

import asyncio
import socket
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import DirectoryInUse, TrilogueError
from trilogue.cluster.restoring.manifest import BackupManifest
from trilogue.cluster.running.locate import LocatedSystem, connection_to
from trilogue.data_tools.backups.cut import Cut

HOLD_S: Final = 7 * 86_400
PROBE_WAIT_S: Final = 5.0


class Succession(NamedTuple):
    """How a run follows the newest state. `taken_from` is the restore id of the copy that may take the place back."""

    shares_pieces: bool = True
    holds_previous: bool = False
    taken_from: str | None = None


def home_of(cut: Cut) -> str:
    """Return the home of the system, as far as this command can tell."""
    return f"{socket.gethostname()}:{cut.status.get('data', '')}"


async def succession_of(previous: BackupManifest | None, system: LocatedSystem, cut: Cut, place: str) -> Succession:
    """Apply the rules to the newest state of the place with this name. Raises `DirectoryInUse`."""
    if previous is None:
        return Succession()
    other, own = previous.record, cut.record
    if other.restore_id == own.restore_id:
        return Succession(taken_from=previous.taken_from)
    if any(await asyncio.gather(*(_is_served_at(address, previous, system) for address in previous.addresses))):
        raise DirectoryInUse(
            f"{place} holds the backup of another copy of this system, which is still running ({previous.home}): "
            "use another place, or stop that copy if this one replaces it"
        )
    if previous.taken_from == own.restore_id:
        return Succession(shares_pieces=False, holds_previous=True)
    if own.drill_id != other.drill_id:
        raise DirectoryInUse(f"{place} holds the backup of another copy of this system, with another token: use another place")
    is_at_home = previous.home == home_of(cut)
    is_set_back = is_at_home and previous.keep_s > 0 and own.backed_up_ms < previous.made_ms
    return Succession(not is_set_back, is_set_back or not is_at_home, other.restore_id)


async def _is_served_at(address: str, previous: BackupManifest, system: LocatedSystem) -> bool:
    try:
        async with asyncio.timeout(PROBE_WAIT_S), connection_to(address, system.trust) as actor:
            found = actor.peer_info.get("cluster"), actor.peer_info.get("restore")
    except TimeoutError, TrilogueError:
        return False
    return found == (previous.record.cluster, previous.record.restore_id)
