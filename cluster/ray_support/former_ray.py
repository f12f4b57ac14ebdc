"""What actors do about a move to another Ray cluster (``on_ray.moving``).

- An actor of the former Ray refuses to start. Ray does not restart an actor whose constructor has failed, so the former Ray
  cannot bring back what the move has replaced, even if its head returns much later.
- An actor of the new Ray finds those that have not moved yet through the run file.
"""

import contextlib
import sys
from functools import partial
from pathlib import Path
from typing import Final

from trilogue.actors.config import AddressBook
from trilogue.actors.protocol.errors import LaunchError, TrilogueError, Unavailable
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.files import ClusterRecord, find_run_file, read_record
from trilogue.cluster.terminal import shell_command_line

HAS_MOVED: Final = "the system has moved to another Ray"


def move_advice(data: Path, ray_address: str) -> str:
    """Return the command that moves the system, as the end of an error."""
    return f"`{shell_command_line('up', '--move', '--ray-address', ray_address, '--data', data)}` moves it"


def _record_in(data: str) -> ClusterRecord | None:
    with contextlib.suppress(TrilogueError):
        return read_record(Path(data)) if data else None
    return None


def refuse_if_moved(data: str, cluster: str, ray_moves: int) -> None:
    """Raise `LaunchError` if a move has begun since the actor was created with `ray_moves`."""
    if (record := _record_in(data)) is not None and record.cluster == cluster and record.ray_moves > ray_moves:
        raise LaunchError(HAS_MOVED)


def refuse_without_supervisor(data: str) -> None:
    """Like `refuse_if_moved`, for an actor without that number. The Supervisors are the first to leave a Ray."""
    if (record := _record_in(data)) is None or not record.ray_moves:
        return
    ray = sys.modules["ray"]  # Only a Ray actor calls this. Other gateways must not load Ray.
    for name in SUPERVISORS:
        with contextlib.suppress(ValueError):  # There is no such actor.
            with contextlib.suppress(Unavailable):
                call_ray(partial(ray.get_actor, name, record.namespace))
            return
    raise LaunchError(HAS_MOVED)


def former_addresses(data: str) -> dict[str, str]:
    """Return the addresses that the actors had when the current move began. The result is empty at other times."""
    with contextlib.suppress(TrilogueError):
        if (run := find_run_file(Path(data))) is not None:
            return run.former
    return {}


class BookWithFormerRay:
    """An `AddressBook` that also knows the actors which have not moved yet."""

    def __init__(self, book: AddressBook, data: str) -> None:
        self._book = book
        self._data = data

    async def address_of(self, name: str) -> str:
        """Return the actor's "host:port". Raises `Unavailable` if it is unknown."""
        try:
            return await self._book.address_of(name)
        except Unavailable:
            if address := former_addresses(self._data).get(name):
                return address
            raise
