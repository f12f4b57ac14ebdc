"""Locks a store's directory, and opens its journal, in files or on a Redis server.

Rules:

1. If the process before still holds the directory, it is tried again for a while.
2. If a server cannot be reached, or cannot promise what a store must, it is tried again every second. Until then the store
   refuses all requests, and says why.
3. If the data on a server is refused, it is looked at every second, too: when it was removed or replaced, the process ends and
   the next one opens it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from trilogue.actors.config import StoreConfig
from trilogue.actors.journal import FilesMedium, Identity, Journal, open_identity, try_lock
from trilogue.actors.journal.media.redis_place import parse_place
from trilogue.actors.locks import DirectoryLock
from trilogue.actors.platforms import platform_problem
from trilogue.actors.protocol.errors import (
    DataError,
    DirectoryInUse,
    DirectoryUnusable,
    ServerUnusable,
    Unavailable,
)
from trilogue.actors.store.contents import StoreContents

if TYPE_CHECKING:  # The Redis client is slow to import, and a store in files does not need it.
    from trilogue.actors.journal.media.redis import RedisMedium, RefusedStore

logger = logging.getLogger(__name__)

LOCK_RETRY_S = 0.1
LOOK_AGAIN_S = 1.0
JUMP_BITS = 40


class Watched(Protocol):
    """Says whether the process must end; asked every second."""

    def reason_to_end(self) -> str:
        """Why it must end; usually empty. May block."""
        ...


async def lock_when_free(config: StoreConfig) -> DirectoryLock:
    """Lock the store's directory. Raises `DirectoryInUse` after a while, or `DirectoryUnusable`."""
    if problem := platform_problem():
        raise DirectoryUnusable(problem)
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
    """The identity of the store in this directory, or None for a store on Redis. Raises `DataError`."""
    if config.url:
        return None
    return _identity(config, FilesMedium(Path(config.directory)))


def _identity(config: StoreConfig, medium: FilesMedium | RedisMedium) -> Identity:
    return open_identity(
        medium,
        cluster=config.cluster_id,
        log_id=config.log_id,
        fresh_store=uuid.uuid4().hex,
        jump=secrets.randbits(JUMP_BITS),
    )


async def open_journal(
    config: StoreConfig, identity: Identity | None, not_yet: Callable[[ServerUnusable], None]
) -> tuple[Journal, StoreContents]:
    """Open the journal; return it, and its contents. `not_yet` is called with each failure to use a Redis server.

    Raises any other `DataError`; then nothing was changed.
    """
    if identity is not None:
        medium = FilesMedium(Path(config.directory), config.limits.journal_file_bytes)
        return await asyncio.to_thread(_open, config, medium, identity)
    while True:
        try:
            return await asyncio.to_thread(_open_redis, config)
        except ServerUnusable as problem:
            not_yet(problem)
        await asyncio.sleep(LOOK_AGAIN_S)


def refused(config: StoreConfig, problem: DataError) -> RefusedStore | None:
    """Watches data on a Redis server that was refused, until it may be tried again; None for a store in files."""
    if not config.url:
        return None
    from trilogue.actors.journal.media.redis import RefusedStore

    directory = Path(config.directory)
    return RefusedStore(parse_place(config.url), config.credentials, directory, config.cluster_id, config.name, config.limits)


def _open_redis(config: StoreConfig) -> tuple[Journal, StoreContents]:
    """Try once. Raises `ServerUnusable` for problems that may pass."""
    from trilogue.actors.journal.media.redis import RedisMedium

    medium = RedisMedium(
        parse_place(config.url),
        config.credentials,
        Path(config.directory),
        config.cluster_id,
        config.name,
        config.limits,
        owner=uuid.uuid4().hex,
        jump=secrets.randbits(JUMP_BITS),
    )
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
        logger.warning("segment %d of the journal, bytes %d to %d: %s; other stores fill in what is missing", *damage)
    return journal, held
