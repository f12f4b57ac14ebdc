"""A small file system, on which a store really runs out of space."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def small_disk(directory: Path, *, size_bytes: int, free_bytes: int, inodes: int = 100_000) -> Iterator[Path]:
    """Mount a tmpfs on `directory`, or skip the test. Yield the file that fills all of it but `free_bytes`."""
    directory.mkdir(parents=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes},nr_inodes={inodes}", "tmpfs", directory]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True).returncode != 0:
        pytest.skip("NOT TESTED: a full disk. It requires root and permission to mount a small tmpfs")
    try:
        with (directory / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, size_bytes - free_bytes)
        yield directory / "ballast"
    finally:
        if directory.is_mount():
            subprocess.run(["umount", directory], check=True)
