"""Replace attributes of the product, to plant a bug or to install a simulated part.

A plain `setattr` succeeds even if its target was renamed, and then changes nothing. `plant` raises an error instead.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

Patch = tuple[Any, str, Any]
"""A class or module, the name of one of its attributes, and the replacement."""

Setter = Callable[[Any, str, Any], None]

_BROKEN_PATCH = re.compile(r"^crash|\b(AttributeError|NameError|TypeError)\b")


class StalePatch(Exception):
    """A patch names an attribute that does not exist."""


def check_targets(patches: Iterable[Patch]) -> None:
    """Raise `StalePatch` unless every patched attribute exists."""
    if missing := [f"{owner.__name__}.{name}" for owner, name, _ in patches if not hasattr(owner, name)]:
        raise StalePatch(f"cannot patch {', '.join(missing)}: no such attribute")


def plant(patches: Sequence[Patch], put: Setter = setattr) -> None:
    """Apply all patches with `put`, or none if a target is missing. Pass `monkeypatch.setattr` to make this reversible."""
    check_targets(patches)
    for owner, name, replacement in patches:
        put(owner, name, replacement)


def first_detection(anomalies: Iterable[str]) -> str:
    """Return the first anomaly that counts as detecting a planted bug, or "".

    A programming error does not count, because it may only show that the patch no longer fits the code around it.
    """
    return next((anomaly for anomaly in anomalies if not _BROKEN_PATCH.search(anomaly)), "")
