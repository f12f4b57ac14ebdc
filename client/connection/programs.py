"""Lets a program's Ray tasks find the system that runs in that program's process, which Ray does not know. Rules:

1. While such a system runs, its program has a locked record beside the run file of the last `up`.
2. A task belongs to the program if it runs on a Ray that the program has started, or in the job that the program had joined
   when it launched the system. It must run on the same machine, as the same user.
"""

import contextlib
import fcntl
import json
import os
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from trilogue.actors.runtime.private_files import create_folder, private
from trilogue.actors.text_files import read_text
from trilogue.client import ownership
from trilogue.client.connection.projects import RUN_FILE, is_locked, run_file, several_systems

FOLDER_NAME: Final = "programs"


def ray_job() -> str:
    """Return what identifies this process's Ray job, or "" if it is not connected."""
    ray = sys.modules.get("ray")
    if ray is None or ownership.ray_is_inherited or not ray.is_initialized():
        return ""
    with contextlib.suppress(Exception):  # Ray Client has no such context.
        context = ray.get_runtime_context()
        return f"{context.gcs_address}/{context.get_job_id()}"
    return ""


@contextlib.contextmanager
def recorded_program(folder: Path, data: Path) -> Iterator[None]:
    """Keep this program's record in the folder during the block (rule 1). Raises `OSError`."""
    create_folder(folder)
    for old in folder.glob("*.json"):
        with contextlib.suppress(OSError):
            if not is_locked(old):
                old.unlink()
    temporary = folder / secrets.token_hex(8)
    with open(temporary, "x", opener=private) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        json.dump({"pid": os.getpid(), "job": ray_job(), "data": str(data)}, file)
        file.flush()
        record = temporary.rename(temporary.with_suffix(".json"))
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                record.unlink()


def programs_run_file() -> Path | None:
    """In a Ray task or actor, return the run file of the system that its program runs, if there is one.

    Raises `UsageError` if it runs several.
    """
    if not (job := ray_job()) or (of_up := run_file()) is None:
        return None
    found: list[Path] = []
    for record in of_up.with_name(FOLDER_NAME).glob("*.json"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            fields = json.loads(read_text(record))
            if is_locked(record) and (fields["job"] == job or _is_ancestor(fields["pid"])):
                found.append(Path(fields["data"]))
    if len(found) > 1:
        raise several_systems({str(data): [] for data in found})
    return found[0] / RUN_FILE if found else None


def _is_ancestor(pid: int) -> bool:
    import psutil  # Few clients get here.

    with contextlib.suppress(psutil.Error):
        return any(parent.pid == pid for parent in psutil.Process().parents())
    return False
