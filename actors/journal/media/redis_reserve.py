"""The reserve of a store on Redis (``protocol.replication.disk_space``).

Memory cannot be set aside on a server. Instead, the store may exceed the server's `maxmemory` by the size of its reserve.
"""

from trilogue.actors.journal.media.redis_server import RedisServerInfo
from trilogue.actors.protocol.replication.disk_space import METADATA_BYTES, DiskUsage, reserve_bytes


class RedisReserve:
    """Counts what a store has appended since its server last had room."""

    def __init__(self) -> None:
        self._server = DiskUsage(0, 0)
        self._allowed_bytes = METADATA_BYTES
        self._taken_bytes = 0

    def note(self, server: RedisServerInfo) -> None:
        """Take note of the server's current memory."""
        self._server = DiskUsage(server.memory_max, server.bytes_free or 0)
        if server.has_room:
            self._taken_bytes = 0

    def take(self, size: int) -> bool:
        """Return whether `size` more bytes may be appended beyond `maxmemory`, and count them if so."""
        if self._taken_bytes + size > self._allowed_bytes:
            return False
        self._taken_bytes += size
        return True

    def maintain(self, segment_bytes: int, used_bytes: int, logs: int) -> DiskUsage | None:
        """Adapt the allowance to the journal, and return the server's usage, or None if it has no `maxmemory`."""
        server = self._server
        if not server.total_bytes:
            return None
        self._allowed_bytes = reserve_bytes(server.total_bytes, segment_bytes, used_bytes, logs)
        return server._replace(free_bytes=-self._taken_bytes) if self._taken_bytes else server

    def make_room(self) -> None:
        """Do nothing, because the store's files are not on the server."""
