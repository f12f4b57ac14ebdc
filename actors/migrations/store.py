"""Migrates the stores of one machine to the current format.

All stores are locked and checked before the first is changed. Each original is kept until its replacement is verified. After a
crash at any point, running the migration again completes it. `register.db` needs no migration, because its format is the same
in every release.
"""

import contextlib
import fcntl
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.journal.identity import FORMAT, parse_identity, try_lock, unusable
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import Identity, JournalBroken, JournalFull
from trilogue.actors.migrations import store_files_v1, store_redis_v1
from trilogue.actors.migrations.journal_copy import Progress, StoreLocation
from trilogue.actors.migrations.steps import MigrationStep, steps_between
from trilogue.actors.protocol.errors import DirectoryInUse, DirectoryUnusable, WrongCluster
from trilogue.actors.runtime.locks import holder_of
from trilogue.actors.runtime.system_calls import sync_path

_OLD_LOCK_FILE: Final = "lock"


class _Migration(NamedTuple):
    """One migration step for one storage backend (files or Redis). `check_space` changes no stored data."""

    check_space: Callable[[StoreLocation, Identity], None]
    migrate: Callable[[StoreLocation, Identity, Progress], None]


FILE_STEPS: Final = (MigrationStep(1, 3, _Migration(store_files_v1.check_space, store_files_v1.migrate)),)
REDIS_STEPS: Final = (MigrationStep(1, 3, _Migration(store_redis_v1.check_space, store_redis_v1.migrate)),)


@contextlib.contextmanager
def lock_out_old_release(directory: Path) -> Iterator[None]:
    """Lock the file that a store of format 1 uses to lock its directory. Raises `DirectoryInUse`."""
    path = directory / _OLD_LOCK_FILE
    with contextlib.ExitStack() as held:
        with contextlib.suppress(FileNotFoundError):
            try:
                fcntl.flock(held.enter_context(path.open("rb")), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DirectoryInUse(f"{directory} is in use by {holder_of(path)} of an earlier release") from None
        yield


def migrate_stores(stores: Sequence[StoreLocation], progress: Callable[[str, str, float], None], *, check_only: bool) -> None:
    """Migrate each of these stores that has an earlier format. `progress` receives the store's name, a phase and a fraction.

    With `check_only`, only the locks and the free space are checked. A failure raises a `DataError`, and loses no data.
    """
    with contextlib.ExitStack() as locks:
        present = []
        for store in stores:
            with _disk_errors(store):
                locks.enter_context(lock_out_old_release(store.old_directory))
                if store.url:
                    _identity_of(store)  # This raises if the Redis server is unusable, before the directory is renamed.
                if store.old_directory != store.directory and store.old_directory.is_dir():
                    if check_only:
                        store = replace(store, directory=store.old_directory)
                    else:
                        os.rename(store.old_directory, store.directory)
                        sync_path(store.directory.parent)
                if not store.url and not store.directory.is_dir():
                    continue  # The store's disk was lost, so a new store is backfilled instead.
                locks.callback(try_lock(store.directory, allow_tmpfs=True).release)
                store_files_v1.recover(store.directory)
                if step := _next_step(store):
                    migration, identity = step
                    migration.check_space(store, identity)
                present.append(store)
        for store in () if check_only else present:
            with _disk_errors(store):
                while step := _next_step(store):
                    migration, identity = step
                    migration.migrate(store, identity, partial(progress, store.name))
                if store.url and (found := _identity_of(store)):
                    _, identity = found
                    store_redis_v1.clean_up(store, identity)


def _identity_of(store: StoreLocation) -> tuple[int, Identity] | None:
    """Return the store's (format, identity), or None if the identity is missing. The store deals with that when it starts."""
    encoded = store_redis_v1.read_identity(store) if store.url else FilesMedium(store.directory).read_identity()
    version, identity = parse_identity(encoded or b"") or (1, None if store.url else store_files_v1.identity_in_log(store))
    if identity is not None and (identity.cluster, identity.log_id) != (store.cluster, store.log_id):
        raise WrongCluster(f"{store.directory} belongs to cluster {identity.cluster}, not to {store.cluster}: move it away")
    return (version, identity) if identity is not None else None


def _next_step(store: StoreLocation) -> tuple[_Migration, Identity] | None:
    if not (found := _identity_of(store)):
        return None
    store_format, identity = found
    steps = steps_between(REDIS_STEPS if store.url else FILE_STEPS, store_format, FORMAT)
    return (steps[0].apply, identity) if steps else None


@contextlib.contextmanager
def _disk_errors(store: StoreLocation) -> Iterator[None]:
    try:
        yield
    except (JournalFull, JournalBroken) as error:
        cause = str(error).partition("; ")[0]
        raise DirectoryUnusable(
            f"{store.name} was not migrated, and no data was lost: {cause}; fix that, then try again"
        ) from None
    except OSError as error:
        raise unusable(store.directory, error) from error
