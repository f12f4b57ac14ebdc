"""Locks a store's directory and opens its journal, in files or on a Redis server.

- If the previous process still holds the directory lock, locking is retried for up to `directory_lock_wait_ms`.
- If a Redis server is unreachable or not configured for durability, opening is retried every second. Meanwhile the store
  refuses all requests and gives the reason.
- If the store's data on a Redis server is unusable, the store polls that data every second. Once the data has been removed or
  replaced, the process exits, and the restarted process opens the journal.
"""

import asyncio
import logging
import secrets
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from trilogue.actors.config import StoreConfig
from trilogue.actors.journal.identity import open_identity, try_lock
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.journal.media.reserve_file import ReserveFile
from trilogue.actors.journal.medium import Identity
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, ServerUnusable, Unavailable
from trilogue.actors.protocol.replication.disk_space import segment_bytes_on
from trilogue.actors.runtime.locks import DirectoryLock
from trilogue.actors.runtime.private_files import make_private
from trilogue.actors.runtime.system_calls import platform_problem
from trilogue.actors.store.contents import StoreContents

if TYPE_CHECKING:  # The Redis client is slow to import, and a store in files does not need it.
    from trilogue.actors.journal.media.redis import RedisMedium, UnusableStoreWatcher

logger = logging.getLogger(__name__)

LOCK_RETRY_S = 0.1
LOOK_AGAIN_S = 1.0
JUMP_BITS = 40


class Watched(Protocol):
    @property
    def needs_polling(self) -> bool:
        """Whether `reason_to_end` is worth calling now. That call needs a thread, so an idle store skips it when it can."""

    def reason_to_end(self) -> str:
        """Return why the process must exit, or "" if it need not. May block."""


async def lock_when_free(config: StoreConfig) -> DirectoryLock:
    """Lock the store's directory. Raises `DirectoryInUse` after `directory_lock_wait_ms`, or `DirectoryUnusable`."""
    if problem := platform_problem(on_ray=False):
        raise DirectoryUnusable(problem)
    ReserveFile(Path(config.directory)).make_room()  # Opening writes small files, and the disk may be full.
    loop = asyncio.get_running_loop()
    deadline = loop.time() + config.limits.directory_lock_wait_ms / 1000
    while True:
        try:
            return try_lock(Path(config.directory), allow_tmpfs=config.allow_tmpfs)
        except DirectoryInUse:
            if loop.time() >= deadline:
                raise
            await asyncio.sleep(LOCK_RETRY_S)


def check_identity(config: StoreConfig) -> Identity | None:
    """Return the identity of the store in the configured directory, or None for a Redis store. Raises `DataError`."""
    if config.url:
        return None
    directory = Path(config.directory)
    identity = _identity(config, FilesMedium(directory))
    make_private(directory, *directory.iterdir())
    return identity


def _identity(config: StoreConfig, medium: FilesMedium | RedisMedium) -> Identity:
    return open_identity(
        medium, cluster=config.cluster_id, log_id=config.log_id, fresh_store=uuid.uuid4().hex, jump=secrets.randbits(JUMP_BITS)
    )


async def open_journal(
    config: StoreConfig, identity: Identity | None, not_yet: Callable[[ServerUnusable], None]
) -> tuple[Journal, StoreContents]:
    """Open the journal. Pass each `ServerUnusable` to `not_yet`, and try again. Any other `DataError` has changed nothing."""
    if identity is not None:
        directory = Path(config.directory)
        segment_bytes = segment_bytes_on(shutil.disk_usage(directory).total, config.limits.journal_file_bytes)
        medium = FilesMedium(directory, segment_bytes, ReserveFile(directory))
        return await asyncio.to_thread(_open, config, medium, identity)
    while True:
        try:
            return await asyncio.to_thread(_open_redis, config)
        except ServerUnusable as problem:
            not_yet(problem)
        await asyncio.sleep(LOOK_AGAIN_S)


def watch_unusable_store(config: StoreConfig) -> UnusableStoreWatcher | None:
    if not config.url:
        return None
    from trilogue.actors.journal.media.redis import UnusableStoreWatcher

    directory = Path(config.directory)
    return UnusableStoreWatcher(
        parse_redis_url(config.url), config.credentials, directory, config.cluster_id, config.name, config.limits
    )


def _open_redis(config: StoreConfig) -> tuple[Journal, StoreContents]:
    """Make one attempt to open the journal on Redis. Raises `ServerUnusable` for transient problems."""
    from trilogue.actors.journal.media.redis import RedisMedium

    medium = RedisMedium(
        parse_redis_url(config.url),
        config.credentials,
        Path(config.directory),
        config.cluster_id,
        config.name,
        config.limits,
        owner=uuid.uuid4().hex,
        jump=secrets.randbits(JUMP_BITS),
    )
    medium.keep_reserve()
    try:
        return _open(config, medium, _identity(config, medium))
    except Unavailable as error:
        medium.close()
        raise ServerUnusable(str(error)) from None
    except BaseException:
        medium.close()
        raise


def _open(config: StoreConfig, medium: FilesMedium | RedisMedium, identity: Identity) -> tuple[Journal, StoreContents]:
    held = StoreContents(config.log_id, config.limits)
    journal = Journal.open(medium, identity, held.replay, summaries=True)
    for damage in journal.damage:
        logger.warning("segment %d of the journal, bytes %d to %d: %s; it is backfilled from other stores", *damage)
    return journal, held
