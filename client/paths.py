"""Resolves user-supplied paths and finds the user's XDG directories.

A program may run without a home directory, in a removed working directory, or inside Ray's copy of a `working_dir`.
"""

import os
from pathlib import Path

from trilogue.actors.protocol.errors import InvalidSettings

RAY_COPIES = ("runtime_resources", "working_dir_files")


def absolute_data_path(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a persistent file, with a leading ~ or ~user expanded.

    Raises `InvalidSettings` if the path cannot be resolved or is inside Ray's copy of a `working_dir`. Relative paths in a Ray
    job resolve to that copy, and Ray deletes it when the job finishes.
    """
    name = os.fspath(path)
    if "\0" in name:
        raise InvalidSettings(f"{name!r} is not a valid path: remove the null character")
    try:
        whole = Path(path).expanduser().absolute()
    except RuntimeError:
        raise InvalidSettings(f"{name}: that user's home directory is not known: use an absolute path") from None
    except FileNotFoundError:
        text = f"{name}: the working directory was removed"
        raise InvalidSettings(f"{text}: change to another one, or use an absolute path") from None
    if all(part in whole.parts for part in RAY_COPIES):
        text = f"{name}: it would be in Ray's copy of working_dir, which Ray deletes"
        raise InvalidSettings(f"{text}: use an absolute path outside it")
    return whole


def users_directory(variable: str, under_home: str) -> Path | None:
    """Return trilogue's directory in `$variable`, if absolute as XDG requires, or else in `~/under_home`, or None."""
    for directory in (Path(os.environ.get(variable) or ""), Path(os.path.expanduser("~")) / under_home):
        if directory.is_absolute():
            return directory / "trilogue"
    return None
