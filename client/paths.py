"""Makes whole paths of what users write, and finds their directories (XDG).

A program may run without a home directory, in a removed working directory, or inside Ray's copy of a `working_dir`.
"""

from __future__ import annotations

import os
from pathlib import Path

from trilogue.actors.protocol.errors import InvalidSettings

RAY_COPIES = ("runtime_resources", "working_dir_files")


def whole_path(path: str | os.PathLike[str]) -> Path:
    """The absolute path, with a leading ~ or ~user resolved, for files that must last.

    Raises `InvalidSettings` if it cannot be resolved, or if it lies in Ray's copy of a `working_dir`: the relative paths of a
    Ray job lead there, and Ray deletes that copy when the job has ended.
    """
    name = os.fspath(path)
    if "\0" in name:
        raise InvalidSettings(f"{name!r} is no path: leave the null character out")
    try:
        whole = Path(path).expanduser().absolute()
    except RuntimeError:
        raise InvalidSettings(f"{name}: that user's home directory is not known: write the whole path") from None
    except FileNotFoundError:
        raise InvalidSettings(
            f"{name}: the working directory was removed: change to another one, or write the whole path"
        ) from None
    if all(part in whole.parts for part in RAY_COPIES):
        raise InvalidSettings(
            f"{name}: it would be in Ray's copy of working_dir, which Ray deletes: write a whole path elsewhere"
        )
    return whole


def users_directory(variable: str, under_home: str) -> Path | None:
    """The directory that `variable` names, else `under_home` in the user's home; None for a user who has no home.

    A relative path in the variable is ignored, as the XDG specification says.
    """
    for directory in (Path(os.environ.get(variable) or ""), Path(os.path.expanduser("~")) / under_home):
        if directory.is_absolute():
            return directory / "trilogue"
    return None
