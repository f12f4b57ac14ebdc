"""Creates every file and folder that holds messages, states or secrets, so that only its owner can use it.

The mode is given at creation, so no umask opens a file, not even for a moment. `tempfile` creates its files in the same way.
A library that opens a file by its name, such as SQLite or Arrow, gets one that `create_file` has made.
"""

import contextlib
import os
import shutil
import stat
from pathlib import Path
from typing import Final

FILE_MODE: Final = 0o600
FOLDER_MODE: Final = 0o700
type StrPath = str | os.PathLike[str]


def private(path: StrPath, flags: int) -> int:
    """Like `os.open`, but a new file is private. Use it as ``open(path, "wb", opener=private)``."""
    descriptor = os.open(path, flags, FILE_MODE)
    if flags & os.O_TRUNC:  # An existing file keeps its mode, although its content is new.
        _close_to_others(descriptor)
    return descriptor


def create_file(path: StrPath) -> None:
    """Create an empty private file unless one exists. That one is not opened, which would end this process's locks on it."""
    with contextlib.suppress(FileExistsError):
        os.close(private(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def create_folder(path: StrPath, *, parents: bool = True) -> None:
    """Create a private folder, and its missing parents. A folder that exists keeps its mode."""
    folder = Path(path)
    if parents and not os.path.lexists(folder.parent):
        create_folder(folder.parent)
    folder.mkdir(FOLDER_MODE, exist_ok=True)


def copy_file(source: StrPath, target: StrPath) -> None:
    with open(source, "rb") as original, open(target, "wb", opener=private) as copy:
        shutil.copyfileobj(original, copy)


def make_private(*paths: StrPath) -> None:
    """Close existing paths that every user can access. One that is open only to a group stays so: somebody has chosen that."""
    for path in paths:
        with contextlib.suppress(OSError):
            if os.stat(path).st_mode & stat.S_IRWXO:
                _close_to_others(path)


def _close_to_others(file: StrPath | int) -> None:
    with contextlib.suppress(OSError):  # The file may be another user's, or its file system may have no modes.
        if (mode := stat.S_IMODE(os.stat(file).st_mode)) & ~stat.S_IRWXU:
            os.chmod(file, mode & ~(stat.S_IRWXG | stat.S_IRWXO))
