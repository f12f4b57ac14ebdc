"""Tells which system a data directory belongs to, so that no other system writes there."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from zlib import crc32


def _named_in(path: Path, *, has_crc: bool = False) -> str:
    """Return the id of the system that a record or a store's identity names, in any format, or "" if it is unreadable.

    A store rebuilds an identity that fails its check (``journal.identity``), so such a file names no system.
    """
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        fields = json.loads(path.read_bytes()) if path.is_file() else {}
        if not has_crc or fields.pop("crc32") == crc32(json.dumps(fields, sort_keys=True).encode()):
            return str(fields["cluster"])
    return ""


def owners_in(data: str) -> tuple[str, dict[str, str]]:
    """Return the system that the directory's record names, or "", and {store: its system} for the stores in the directory."""
    stores = {path.parent.name: _named_in(path, has_crc=True) for path in sorted(Path(data).glob("store-*/store.json"))}
    numbered = {name: owner for name, owner in stores.items() if owner and name.removeprefix("store-").isdigit()}
    return _named_in(Path(data, "cluster.json")), numbered


def other_system_in(data: str, cluster: str) -> str:
    """Return the id of the directory's system, unless that is `cluster` or none. Without a record, the stores decide."""
    recorded, stores = owners_in(data)
    return next((owner for owner in ([recorded] if recorded else stores.values()) if owner != cluster), "")


def unless_taken(data: str, cluster: str, write: Callable[..., None], *arguments: Any) -> str:
    """Call `write`, unless the directory belongs to another system than `cluster`. Return that system's id, or ""."""
    if not (other := other_system_in(data, cluster)):
        write(*arguments)
    return other


def with_owners(read: Callable[[str], Any], data: str) -> tuple[Any, str, dict[str, str]]:
    return read(data), *owners_in(data)
