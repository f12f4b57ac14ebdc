"""Decides which channel values (fields of the graph's state) a LangGraph checkpoint stores.

A checkpoint can instead *share* a value, which means that it refers to its parent checkpoint's copy. Rules:

1. Small values are always stored in the checkpoint.
2. A large value is shared if its bytes are unchanged. Channel versions do not show this reliably: a node may return an equal
   value, or change a value in place. So versions are compared only if the serializer is not deterministic, as with encryption.
3. A shared value is older than the checkpoints that refer to it, and retention deletes it first. So nothing is shared
   in a thread that retention applies to, and a value is stored again whenever it is found to be trimmed.
"""

import hashlib
import math
import secrets
from collections import OrderedDict
from collections.abc import Callable, Mapping
from time import monotonic, time
from typing import Any

from trilogue.actors.protocol.retention_policy import RetentionPolicy
from trilogue.client import Client
from trilogue.durable.agents.checkpoint_entries import CheckpointEntry, Reference
from trilogue.durable.agents.threads import Thread

INLINE_BYTES_MAX = 1024
CACHED_CHECKPOINTS_MAX = 4096
SHARE_S_MAX = 24 * 3600.0  # Older values are stored again even without retention, because an operator may enable it later.
RETENTION_REFRESH_S = 60.0
VERSION_DIGITS = 32


def split(
    checkpoint: Mapping[str, Any], changed: Mapping[str, Any], dump: Callable[[Any], tuple[str, bytes]]
) -> tuple[Mapping[str, Any], dict[str, Reference], dict[bytes, Any], set[str]]:
    """Take the large channel values out of a checkpoint.

    Return the remaining checkpoint, references to the large values, those values, and the channels whose version is unchanged.
    """
    small = {}
    references = {}
    values = {}
    unchanged = set()
    for name, value in checkpoint.get("channel_values", {}).items():
        kind, data = dump(value)
        if len(data) <= INLINE_BYTES_MAX:
            small[name] = value
            continue
        digest = hashlib.sha256(kind.encode() + b"\0" + data).digest()
        version = checkpoint.get("channel_versions", {}).get(name)
        references[name] = Reference(digest, time(), version)
        values[digest] = (kind, data)
        if name not in changed and version is not None and dump(None) != dump(None):
            unchanged.add(name)
    return ({**checkpoint, "channel_values": small} if references else checkpoint), references, values, unchanged


class SharedValues:
    """Caches the value references of recently read or stored checkpoints. Use it in the client's event loop."""

    def __init__(self) -> None:
        self._references: OrderedDict[tuple[str, str, str | None], Mapping[str, Reference]] = OrderedDict()
        self._policy = RetentionPolicy()
        self._refreshed_at = -math.inf

    def remember(self, thread: Thread, entry: CheckpointEntry) -> None:
        """Cache where a checkpoint's values are stored, so that its children can share them. `Reference.span` must be set."""
        if entry.references:
            key = thread.session, entry.ns, entry.id
            self._references[key] = entry.references
            self._references.move_to_end(key)
            if len(self._references) > CACHED_CHECKPOINTS_MAX:
                self._references.popitem(last=False)

    async def share(self, client: Client, thread: Thread, entry: CheckpointEntry, unchanged: set[str]) -> CheckpointEntry:
        """Return the entry with references in place of the large values that its parent checkpoint already has."""
        parent = self._references.get((thread.session, entry.ns, entry.parent), {})
        by_digest = {one.digest: one for one in parent.values()}
        shared = {}
        for name, one in entry.references.items():
            same_version = name in unchanged and name in parent and parent[name].version == one.version
            if match := parent[name] if same_version else by_digest.get(one.digest):
                shared[name] = match._replace(version=one.version)
        shared = {name: one for name, one in shared.items() if abs(time() - one.stored_at_s) < SHARE_S_MAX}
        if not shared or await self._expires(client, thread.session):
            return entry
        if not await thread.has(min(one.span.first for one in shared.values() if one.span)):
            return entry
        values = {one.digest: entry.values[one.digest] for name, one in entry.references.items() if name not in shared}
        return entry._replace(references={**entry.references, **shared}, values=values)

    async def _expires(self, client: Client, session: str) -> bool:
        if monotonic() - self._refreshed_at > RETENTION_REFRESH_S:
            self._policy = await client.retention()
            self._refreshed_at = monotonic()
        rule = self._policy.rule_for(session)
        return bool(self._policy.keep_s or self._policy.keep_bytes) if rule is None else not rule.is_forever


def next_text_version(current: str) -> str:
    """Return a version that sorts after `current`.

    If `current` has the format of LangGraph's own savers (a padded counter, a dot and a random suffix), the result has it too,
    unless the counter would overflow.
    """
    counter = current.partition(".")[0]
    suffix = secrets.randbelow(10**16)
    if counter.isascii() and counter.isdigit() and counter.strip("9"):
        return f"{int(counter) + 1:0{len(counter)}}.{suffix:016}"
    stem, _, counter = current.rpartition("~")
    if not (len(counter) == VERSION_DIGITS and counter.isascii() and counter.isdigit()):
        stem = current
        counter = "0"
    return f"{stem}~{int(counter) + 1:0{VERSION_DIGITS}}"


def unify_versions(checkpoint: Mapping[str, Any]) -> None:
    """Convert integer channel versions to text if any version is text.

    The two types can be mixed, because LangGraph starts a new channel with an integer version.
    """
    if any(isinstance(version, str) for version in checkpoint.get("channel_versions", {}).values()):
        for versions in checkpoint["channel_versions"], *checkpoint.get("versions_seen", {}).values():
            versions.update({name: f"{one:0{VERSION_DIGITS}}" for name, one in versions.items() if isinstance(one, int)})
