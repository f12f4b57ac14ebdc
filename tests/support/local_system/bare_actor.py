"""One store or SessionActor of a `BareSystem`, on the same kind of event loop as Ray's actors.

Run it as ``python -m local_system.bare_actor CONFIG CLOCK_FILE``. It also runs on released code (see ``releases.PROGRAMS``).
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import uvloop

from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.protocol import limits
from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store.actor import StoreActor


class FixedBook:
    """An address book with static addresses."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self._addresses = addresses

    async def address_of(self, name: str) -> str:
        """Return the actor's address without checking that the actor is running."""
        if name not in self._addresses:
            raise Unavailable(f"{name} is not known")
        return self._addresses[name]


def read_clock_with(file: Path) -> None:
    """Offset this process's wall clock by the seconds in `file`, while that file exists."""
    right = time.time_ns
    time.time_ns = lambda: right() + (int(file.read_text()) * 1_000_000_000 if file.exists() else 0)


def slow_syncs_with(file: Path) -> None:
    """Make each of this process's `fdatasync` calls take 0.3 s longer, while `file` exists."""
    sync = os.fdatasync

    def slowly(fd: Any) -> None:
        if file.exists():
            time.sleep(0.3)
        sync(fd)

    os.fdatasync = slowly


async def run(config: dict[str, Any]) -> None:
    """Run the configured actor until the process is stopped."""
    book = config.pop("book", None)
    config["limits"] = getattr(limits, "tuned", limits.Limits)(**config["limits"])  # Released code lacks `tuned`.
    actor: Any
    if book is None:
        slow_syncs_with(Path(f"{config['directory']}.slow"))
        actor = StoreActor(StoreConfig(**config))
    else:
        actor = SessionActor(SessionConfig(**{**config, "stores": tuple(config["stores"])}), FixedBook(book))
    with contextlib.suppress(DataError):  # The actor keeps running and reports why it cannot serve.
        await actor.ready()
    await asyncio.Event().wait()


if __name__ == "__main__":
    read_clock_with(Path(sys.argv[2]))
    uvloop.run(run(json.loads(sys.argv[1])))
