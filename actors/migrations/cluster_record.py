"""Converts the fields of `cluster.json` from an earlier format. Nothing is written here.

- Formats 2 and 3 keep the locations of the stores in a second file, `places.json`. Format 2 has no `urls`.
- In both formats, the stores themselves have store format 1. The converted record lists their directories in `unmigrated`.
  Because that list is part of the record, the stores are migrated at startup even if the record is copied to another machine.
- Formats 6, 7 (after a division) and 8 (in a backup) have the current fields.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from trilogue.actors.migrations.steps import MigrationStep, steps_between
from trilogue.actors.protocol.errors import DirectoryUnusable

type Fields = dict[str, Any]
PLACES_FILE: Final = "places.json"


def _unchanged(fields: Fields, data: Path) -> Fields:
    return fields


def _add_urls(fields: Fields, data: Path) -> Fields:
    return {**fields, "urls": []}


def _absorb_places(fields: Fields, data: Path) -> Fields:
    try:
        places = json.loads((data / PLACES_FILE).read_bytes())
        hosts = dict(places["hosts"])
        ports = dict(places["ports"])
        directories = dict(places["directories"])
    except FileNotFoundError:
        hosts = {}
        ports = {}
        directories = {}
    except OSError, ValueError, KeyError, TypeError:
        raise DirectoryUnusable(
            f"{data / PLACES_FILE} cannot be read: restore it; it says which machine has which store"
        ) from None
    if len(set(hosts.values())) <= 1:
        directories = {}  # With one machine, ignore the recorded paths: the data directory may have been moved.
    names = [f"store-{number}" for number in range(1, fields["stores"] + 1)]
    if not hosts and any((data / name).is_dir() for name in names):
        hosts = dict.fromkeys(names, "127.0.0.1")
    return {
        **fields,
        "places": {"hosts": hosts, "ports": ports} if hosts else None,
        "unmigrated": [directories.get(name, "") for name in names],
    }


STEPS: Final[tuple[MigrationStep[Callable[[Fields, Path], Fields]], ...]] = (
    MigrationStep(2, 3, _add_urls),
    MigrationStep(3, 6, _absorb_places),
    *(MigrationStep(source, 9, _unchanged) for source in (6, 7, 8)),
)


def convert_record(path: Path, fields: Fields, found: int, current: int) -> Fields:
    """Return the fields of the file at `path` in the `current` format. Raises `DirectoryUnusable`."""
    steps = steps_between(STEPS, found, current)
    if steps is None:
        raise DirectoryUnusable(f"{path} has format {found}, which no release has written: use the version that wrote it")
    try:
        for step in steps:
            fields = step.apply(fields, path.parent)
    except KeyError, TypeError:
        raise DirectoryUnusable(f"{path} is damaged: restore it from a backup") from None
    return fields
