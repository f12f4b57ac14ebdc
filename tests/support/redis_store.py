"""A store's journal on a real Redis server, with a ledger of the entries that it confirmed as durable.

Tests compare a replay with the ledger, which shares no code with the replay.
"""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from redis_process import RedisServer
from trilogue.actors.config import Credentials
from trilogue.actors.journal.control_records import (
    Entry,
    FenceRecord,
    FillRecord,
    FrameFilled,
    FrameFound,
    JoinRecord,
    Position,
)
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.redis import RedisMedium
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits

LOG_ID = 0x1122334455667788
CLUSTER = "c" * 32
DURABLE = {"appendonly": "yes", "appendfsync": "always", "maxmemory_policy": "noeviction"}
PARTITIONS = 4
JUMP = 1 << 30
Appended = bytes | FenceRecord | JoinRecord | FillRecord
_numbers = itertools.count(1)


class RedisStore:
    """A store named store-1 on the server. `book` lists its durable entries in replay form."""

    def __init__(self, server: RedisServer, directory: Path, limits: Limits = DEFAULT_LIMITS, options: str = "") -> None:
        self.server, self.directory, self.limits, self.options = server, directory, limits, options
        self.credentials = Credentials()
        self.book: list[Any] = []
        self.chains: dict[int, list[int]] = {}
        self.journal: Journal | None = None
        directory.mkdir(exist_ok=True)

    def medium(self, url: str = "", owner: str = "") -> RedisMedium:
        """Return a new connection to the store's log."""
        place = parse_redis_url(url or f"redis://{self.server.address}/0{self.options}")
        return RedisMedium(
            place, self.credentials, self.directory, CLUSTER, "store-1", self.limits, owner=owner, jump=JUMP if owner else 0
        )

    def open(self, url: str = "", also: Callable[[Entry], None] = lambda _: None) -> list[Any]:
        """Open the journal as another process would, and return the replayed entries. `also` is called with each entry."""
        replayed: list[Any] = []

        def replay(entry: Entry) -> None:
            also(entry)
            if isinstance(entry, FrameFound | FrameFilled):
                replayed.append((type(entry).__name__, entry.position, bytes(entry.payload)))
            else:
                replayed.append(entry)

        medium = self.medium(url, f"owner-{next(_numbers)}")
        identity = open_identity(medium, cluster=CLUSTER, log_id=LOG_ID, fresh_store=f"{next(_numbers):032x}")
        self.journal = Journal.open(medium, identity, replay)
        return replayed

    @property
    def opened(self) -> Journal:
        """The open journal."""
        assert self.journal is not None
        return self.journal

    def frame(
        self, partition: int = 0, body: bytes = b"body", committed: int = 0, index: int = 0, prev_crc: int = 0, count: int = 1
    ) -> bytes:
        """Build the partition's next frame, or a frame at `index` if given."""
        chain = self.chains.setdefault(partition, [])
        data, crc = encode_frame(
            log_id=LOG_ID, partition=partition, epoch=1, index=index or len(chain) + 1,
            prev_crc=prev_crc if index else (chain[-1] if chain else 0), count=count, committed_upto=committed, payload=body,
        )  # fmt: skip
        if not index:
            chain.append(crc)
        return data

    def append(self, *entries: Appended) -> list[Position]:
        """Append entries, and record them in the ledger once they are durable."""
        positions = self.opened.append(entries)
        for entry, position in zip(entries, positions, strict=True):
            if isinstance(entry, FillRecord):
                self.book.append(("FrameFilled", position, _payload(bytes(entry.frame))))
            elif isinstance(entry, bytes):
                self.book.append(("FrameFound", position, _payload(entry)))
            else:
                self.book.append(entry)
        return positions


def fence(partition: int, epoch: int) -> FenceRecord:
    """Return a fence record for the writer of `epoch`."""
    return FenceRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:9")


def _payload(frame: bytes) -> bytes:
    return frame[64 : 64 + int.from_bytes(frame[44:48], "little")]
