"""Notices changes of a project's Python files, and of other files that its workers have imported.

It compares the files' metadata instead of asking the kernel for events. Those are limited in number, and are missing for moved
folders, for the targets of symbolic links, and on network and container mounts.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

ENTRIES_MAX: Final = 100_000
"""A search for new files ends after this many directory entries, the shallowest first. Imported files are watched anyway."""
REST_FACTOR: Final = 20
"""After a search or a comparison, the next one waits this many times as long as it took."""
SKIPPED_FOLDERS: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


def stamp_of(path: str) -> str:
    """Return a text that changes whenever the file does, or "" if it is missing. Follows symbolic links."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


class SourceWatch:
    """Remembers a stamp for each file."""

    def __init__(self, project: str) -> None:
        self._project = project
        self._other_folders: set[str] = set()
        self._stamps = {path: stamp_of(path) for path in self._search()}
        self._search_due_s = self._comparison_due_s = -math.inf

    def note_import(self, path: str, stamp: str) -> None:
        """Watch a file from the version that a worker has read, and look for new modules beside it."""
        folder = os.path.dirname(path)
        if path not in self._stamps and folder not in self._other_folders:
            self._other_folders.add(folder)
            self._stamps = {one: stamp_of(one) for one in _modules_in(folder)} | self._stamps
        self._stamps[path] = stamp

    def changes(self) -> set[str]:
        """Return the files that have changed, appeared or disappeared. In a large project, a later call may report them."""
        if (began_s := time.monotonic()) >= self._search_due_s:
            self._stamps = dict.fromkeys(self._search(), "") | self._stamps
            self._search_due_s = _due_s(began_s)
        if (began_s := time.monotonic()) < self._comparison_due_s:
            return set()
        changed = {path: now for path, stamp in self._stamps.items() if (now := stamp_of(path)) != stamp}
        self._stamps |= changed
        self._comparison_due_s = _due_s(began_s)
        return {*changed}

    def _search(self) -> Iterator[str]:
        for folder in self._other_folders:
            yield from _modules_in(folder)
        folders, visited, room = deque([self._project]), set[str](), ENTRIES_MAX
        while folders and room > 0:
            folder = folders.popleft()
            if (real := os.path.realpath(folder)) in visited:
                continue
            visited.add(real)
            entries = _entries(folder)
            room -= len(entries)
            if folder != self._project and any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
                continue
            for entry in entries:
                with contextlib.suppress(OSError):
                    if _is_module(entry.name):
                        yield entry.path
                    elif entry.is_dir() and not entry.name.startswith(".") and entry.name not in SKIPPED_FOLDERS:
                        folders.append(entry.path)


def _due_s(began_s: float) -> float:
    return began_s + (1 + REST_FACTOR) * (time.monotonic() - began_s)


def _entries(folder: str) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return [*islice(entries, ENTRIES_MAX)]
    except OSError:
        return []


def _modules_in(folder: str) -> list[str]:
    return [entry.path for entry in _entries(folder) if _is_module(entry.name)]


def _is_module(name: str) -> bool:
    return name.endswith((".py", ".pyx", ".so")) and not name.startswith(".")  # Editors hide their lock files.
