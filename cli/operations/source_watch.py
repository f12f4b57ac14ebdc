"""Notices changes of a project's Python files, and of other files that its workers have imported.

It compares watchdog's snapshots instead of asking the kernel for events. Those are limited in number, and are missing for moved
folders, for the targets of symbolic links, and on network and container mounts.
"""

import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from watchdog.utils.dirsnapshot import DirectorySnapshot, EmptyDirectorySnapshot

ENTRIES_MAX: Final = 100_000
"""A snapshot ends after this many directory entries. Imported files are watched anyway."""
REST_FACTOR: Final = 20
"""After the snapshots, the next ones wait this many times as long as they took."""
SKIPPED_FOLDERS: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


def stamp_of(path: str) -> str:
    """Return a text that changes whenever the file does, or "" if it is missing. Follows symbolic links."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


class SourceWatch:
    """Compares each imported file with the version that a worker has read, and all others with the last snapshot."""

    def __init__(self, project: str, rest_factor: float = REST_FACTOR) -> None:
        self._rest_factor = rest_factor
        self._project = project
        self._snapshots = {project: self._snapshot(project)}
        self._imported: dict[str, str] = {}
        self._due_s = -math.inf

    def note_import(self, path: str, stamp: str) -> None:
        """Watch a file from the version that a worker has read, and look for new modules beside it."""
        if (folder := os.path.dirname(path)) not in self._snapshots:
            self._snapshots[folder] = self._snapshot(folder)
        self._imported[path] = stamp

    def changes(self) -> set[str]:
        """Return the files that have changed, appeared or disappeared. In a large project, a later call may report them."""
        changed = {path: now for path, stamp in self._imported.items() if (now := stamp_of(path)) != stamp}
        self._imported |= changed
        others = set[str]()
        if (began_s := time.monotonic()) >= self._due_s:
            for folder, before in self._snapshots.items():
                self._snapshots[folder] = self._snapshot(folder)
                found = self._snapshots[folder] - before
                moved = (path for pair in found.files_moved for path in pair)
                others.update(map(os.fsdecode, (*found.files_created, *found.files_deleted, *found.files_modified, *moved)))
            self._due_s = began_s + (1 + self._rest_factor) * (time.monotonic() - began_s)
        return changed.keys() | (others - self._imported.keys())

    def _snapshot(self, root: str) -> DirectorySnapshot:
        visited, room = set[str](), ENTRIES_MAX

        def sources_in(folder: Any) -> Iterator[os.DirEntry[str]]:
            nonlocal room
            if (real := os.path.realpath(folder)) in visited:
                return
            visited.add(real)
            with os.scandir(folder) as found:
                entries = sorted(islice(found, room), key=lambda entry: entry.name)
            room -= len(entries)
            if folder == root or not any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
                yield from filter(_is_source, entries)

        with suppress(OSError):
            return DirectorySnapshot(root, recursive=root == self._project, listdir=sources_in)
        return EmptyDirectorySnapshot()


def _is_source(entry: os.DirEntry[str]) -> bool:
    if entry.name.startswith(".") or entry.name in SKIPPED_FOLDERS:  # Editors hide their lock files.
        return False
    return entry.name.endswith((".py", ".pyx", ".so")) or os.path.isdir(entry)
