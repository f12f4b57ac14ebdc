"""Migrates a store of format 1 whose journal is on a Redis server.

In format 1, the store's hash holds its identity, and each partition P has its own log in two more keys:

    trilogue:{CLUSTER/NAME/STORE/P}:head    hash: `end`, the sum of the entries' sizes; `chain`, a CRC over their headers
    trilogue:{CLUSTER/NAME/STORE/P}:log     hash: offset -> a frame or a control record

For a compacted entry, `end` and `chain` use the original entry's size and header. For each log, `witness.json` records values
of `[end, chain]` that the log once had. If no prefix of the log has those values, the log was restored from a backup, so the
incarnation is raised.

The new segments are written and verified while the old keys still exist. Replacing the identity commits the migration. If a
crash happens before that commit, the segments are written again. The old keys are deleted last, unless some entry was
unreadable.
"""

import contextlib
import heapq
import json
import secrets
import uuid
from collections.abc import Iterator
from dataclasses import replace
from operator import itemgetter
from typing import Any, Final
from zlib import crc32

from trilogue.actors.journal import control_records
from trilogue.actors.journal.control_records import FenceRecord, FillRecord, Gap, IncarnationRaised, JoinRecord
from trilogue.actors.journal.media import redis_server
from trilogue.actors.journal.media.redis import ID_CHARACTERS, RedisMedium, store_key
from trilogue.actors.journal.media.redis_address import WITNESS, parse_redis_url
from trilogue.actors.journal.media.redis_server import CheckedRedisServer
from trilogue.actors.journal.medium import Identity
from trilogue.actors.migrations.journal_copy import JUMP_BITS, JournalCopy, Progress, StoreLocation
from trilogue.actors.protocol.errors import ProtocolError, ServerUnusable
from trilogue.actors.protocol.format import frames
from trilogue.actors.protocol.format.compacted_frame import FLAG_COMPACTED, header_of
from trilogue.actors.protocol.format.frames import HEADER_BYTES, padded, payload_bytes_in
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

PAGE_BYTES: Final = 128 * 1024
_FLAGS_AT: Final = 6
_KEEP_OLD_KEYS: Final = "keep_format_1"

_READ_PAGE: Final = """#!lua flags=no-writes
local offset, page, size = tonumber(ARGV[1]), {}, 0
while size < tonumber(ARGV[2]) do
    local entry = redis.call('HGET', KEYS[1], string.format('%.0f', offset))
    if not entry or #entry < 64 then break end
    local header = (string.byte(entry, 7) == 32 and #entry >= 128) and 64 or 0
    page[#page + 1] = entry
    size = size + #entry
    offset = offset + 64 + math.ceil(struct.unpack('<I4', entry, header + 45) / 8) * 8
end
return page
"""

type _Entry = bytes | FenceRecord | JoinRecord | FillRecord | IncarnationRaised | Gap


class _Connections:
    """Sends commands to the node that has their key, over one connection for each node. Raises `ServerUnusable`."""

    def __init__(self, store: StoreLocation) -> None:
        self._store = store
        self._place = parse_redis_url(store.url)
        self.key = store_key(store.cluster, store.name)
        self.server = self._reach(self.key)
        self._by_node = {self.server.link.place: self.server.link}
        self._by_slot_tag: dict[str, redis_server.RedisConnection] = {}

    def _reach(self, key: str) -> CheckedRedisServer:
        return CheckedRedisServer.reach(self._place, self._store.credentials, key.encode(), DEFAULT_LIMITS.redis_timeout_ms)

    def _link(self, key: str) -> redis_server.RedisConnection:
        if not self.server.nodes:
            return self.server.link
        tag = key.partition("}")[0]
        if tag not in self._by_slot_tag:
            link = self._reach(key).link
            self._by_slot_tag[tag] = self._by_node.setdefault(link.place, link)
            if self._by_slot_tag[tag] is not link:
                link.close()
        return self._by_slot_tag[tag]

    def request(self, key: str, *command: redis_server.Word) -> Any:
        try:
            response = self._link(key).ask(*command)
        except redis_server.RedisConnectionLost as lost:
            raise ServerUnusable(str(lost)) from None
        if isinstance(response, redis_server.RedisErrorReply):
            advice = "give the user the rights that docs/operate/redis.md lists" if response.code == "NOPERM" else "try again"
            raise ServerUnusable(f"{self._place.shown} refuses {command[0]!s} ({response.text}): {advice}")
        return response

    def close(self) -> None:
        for link in self._by_node.values():
            link.close()


def _keys_of(store: StoreLocation, identity: Identity, partition: int) -> tuple[str, str]:
    tag = f"trilogue:{{{store.cluster[:ID_CHARACTERS]}/{store.name}/{identity.store[:ID_CHARACTERS]}/{partition}}}"
    return f"{tag}:head", f"{tag}:log"


class _OldLog:
    """One partition's log in format 1. `is_damaged` and `has_witnessed_point` are valid once `entries` has been exhausted."""

    def __init__(
        self, connections: _Connections, store: StoreLocation, identity: Identity, partition: int, witnessed: tuple[int, ...]
    ) -> None:
        self._connections = connections
        self._log_id = store.log_id
        self._partition = partition
        self._witnessed = witnessed
        head, self._key = _keys_of(store, identity, partition)
        end, chain = connections.request(head, "HMGET", head, "end", "chain")
        self.end = int(end or 0)
        self._last_chain = int(chain or 0)
        self.offset = self._chain = 0
        self.is_damaged = end is None
        self.has_witnessed_point = witnessed == (0, 0)

    def stored_entries(self) -> Iterator[bytes]:
        """Yield each entry's bytes. During each yield, `offset` is that entry's offset."""
        while self.offset < self.end:
            page = self._connections.request(self._key, "EVAL", _READ_PAGE, 1, self._key, self.offset, PAGE_BYTES)
            if not page:
                break
            for entry in page:
                yield entry
                is_compacted = entry[_FLAGS_AT] == FLAG_COMPACTED and len(entry) >= 2 * HEADER_BYTES
                header = entry[HEADER_BYTES : 2 * HEADER_BYTES] if is_compacted else entry[:HEADER_BYTES]
                self.offset += HEADER_BYTES + padded(payload_bytes_in(header))
                self._chain = crc32(header, self._chain)
                self.has_witnessed_point |= (self.offset, self._chain) == self._witnessed
        self.is_damaged |= (self.offset, self._chain) != (self.end, self._last_chain)

    def entries(self) -> Iterator[tuple[int, _Entry]]:
        """Yield each entry with the incarnation under which it was written."""
        incarnation = 1
        follows_gap = False
        for stored in self.stored_entries():
            try:
                entry = self._decode(stored)
            except ProtocolError:
                self.is_damaged = follows_gap = True
                continue
            if isinstance(entry, IncarnationRaised):
                incarnation = max(incarnation, entry.incarnation)
            elif follows_gap and isinstance(entry, bytes):
                follows_gap = False
                yield incarnation, Gap()
            yield incarnation, entry

    def _decode(self, stored: bytes) -> _Entry:
        header = frames.decode_frame(stored, frames.ANY_FRAME_BYTES)
        if header.log_id != self._log_id:
            raise ProtocolError(f"a record of log {header.log_id}")
        payload = frames.payload_of(stored, header)
        if header.flags == FLAG_COMPACTED and payload[_FLAGS_AT] == control_records.FLAG_FILL:
            # This is a compacted FILL record. Its payload is the original FILL header, followed by the backfilled frame.
            entry: _Entry = FillRecord(self._partition, bytes(payload[HEADER_BYTES:]))
        elif header.flags in (0, FLAG_COMPACTED):
            entry = stored
        else:
            record = control_records.decode_control(header, payload, segment=self._partition, offset=self.offset)
            if not isinstance(record, FenceRecord | JoinRecord | FillRecord | IncarnationRaised):
                raise ProtocolError("a control record that does not belong in a partition's log")
            entry = record
        if isinstance(entry, bytes | FillRecord):
            header_of(entry if isinstance(entry, bytes) else entry.frame, frames.ANY_FRAME_BYTES)
        return entry


def _read_witness(store: StoreLocation, identity: Identity) -> tuple[int, list[tuple[int, ...]]] | None:
    """Return the incarnation and each log's (end, chain) from `witness.json`, or None if it is unusable for this store."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        line, _, crc = (store.directory / WITNESS).read_bytes().rpartition(b"\n")
        fields = json.loads(line)
        if int(crc, 16) == crc32(line) and fields["store"] == identity.store and len(fields["logs"]) == store.partitions:
            return int(fields["incarnation"]), [tuple(point) for point in fields["logs"]]
    return None


def read_identity(store: StoreLocation) -> bytes | None:
    with contextlib.closing(_Connections(store)) as connections:
        encoded: bytes | None = connections.request(connections.key, "HGET", connections.key, "identity")
        return encoded


def check_space(store: StoreLocation, identity: Identity) -> None:
    with contextlib.closing(_Connections(store)) as connections:
        _discard_segments(connections, identity)
        connections.server.recheck()
        free = connections.server.promise.bytes_free
        if free is None:
            return
        logs = (_OldLog(connections, store, identity, partition, ()) for partition in range(store.partitions))
        journal_bytes = sum(len(entry) for log in logs for entry in log.stored_entries())
    needed = journal_bytes + journal_bytes // 4  # Redis allocates more than it needs for a string that grows.
    if free < needed:
        raise ServerUnusable(
            f"migrating {store.name} needs {needed >> 10:,} KiB of free memory on {parse_redis_url(store.url).shown}, "
            f"and there are {free >> 10:,} KiB: raise its maxmemory, then try again"
        )


def _discard_segments(connections: _Connections, identity: Identity) -> None:
    key = connections.key
    if count := int(connections.request(key, "HGET", key, "segments") or 0):
        for number in range(1, count + 1):
            _delete(connections, f"{key}:{identity.store[:ID_CHARACTERS]}:{number}")
        connections.request(key, "HSET", key, "segments", 0)


def _delete(connections: _Connections, key: str) -> None:
    try:
        connections.request(key, "UNLINK", key)
    except ServerUnusable:
        connections.request(key, "SET", key, "")  # The documented Redis ACL allows SET, but no delete command.


def migrate(store: StoreLocation, identity: Identity, progress: Progress) -> None:
    """Write the store's segments, and replace its identity. The caller holds the directory's lock."""
    witnessed_incarnation, points = _read_witness(store, identity) or (0, [()] * store.partitions)
    place = parse_redis_url(store.url)
    owner = uuid.uuid4().hex
    with (
        contextlib.closing(_Connections(store)) as connections,
        contextlib.closing(
            RedisMedium(place, store.credentials, store.directory, store.cluster, store.name, owner=owner)
        ) as medium,
    ):
        _discard_segments(connections, identity)
        medium.read_identity()
        medium.lock(None)
        logs = [_OldLog(connections, store, identity, partition, point) for partition, point in enumerate(points)]
        copy = JournalCopy(medium, identity)
        copied_incarnation = 1
        total_bytes = max(1, sum(log.end for log in logs))
        # The new journal has one incarnation record for all partitions, so copy the entries in order of their incarnation.
        for count, (incarnation, entry) in enumerate(heapq.merge(*(log.entries() for log in logs), key=itemgetter(0))):
            if incarnation > copied_incarnation:
                copied_incarnation = incarnation
                copy.add(IncarnationRaised(incarnation))
            if not isinstance(entry, IncarnationRaised):
                copy.add(entry)
            if count % 64 == 0:
                progress("copying", sum(log.offset for log in logs) / total_bytes)
        is_damaged = any(log.is_damaged for log in logs)
        incarnation = max(identity.incarnation, witnessed_incarnation, copied_incarnation)
        if is_damaged or witnessed_incarnation != identity.incarnation or not all(log.has_witnessed_point for log in logs):
            incarnation += 1 + (0 if witnessed_incarnation else secrets.randbits(JUMP_BITS))
        if incarnation > copied_incarnation:
            copy.add(IncarnationRaised(incarnation))
        copy.verify(progress)
        if is_damaged:
            connections.request(connections.key, "HSET", connections.key, _KEEP_OLD_KEYS, 1)
        medium.write_identity(replace(identity, incarnation=incarnation))


def clean_up(store: StoreLocation, identity: Identity) -> None:
    """Delete the keys of format 1 and the index. A damaged log keeps its keys, which may hold data that was not copied."""
    for path in store.directory.glob("index.db*"):
        path.unlink()
    with contextlib.closing(_Connections(store)) as connections:
        if not connections.request(connections.key, "HGET", connections.key, _KEEP_OLD_KEYS):
            for partition in range(store.partitions):
                for key in _keys_of(store, identity, partition):
                    _delete(connections, key)
