"""A PostgreSQL with its default settings on loopback: Debian's if it is installed, and otherwise that of conda-forge."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from local_system.ports import unused_port

FETCHED = Path(sys.prefix) / "postgresql"
FETCH_TIMEOUT_S = 600


def _pg_ctl():
    if installed := max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None):
        return installed
    if not (FETCHED / "bin" / "pg_ctl").exists():
        if not shutil.which("micromamba"):
            give_up = pytest.fail if os.environ.get("CI") else pytest.skip
            give_up("NOT TESTED: PostgreSQL. It requires Debian's package postgresql, or `micromamba` to fetch it")
        fetch = ["micromamba", "create", "--yes", "--quiet", "--prefix", FETCHED, "--channel", "conda-forge", "postgresql"]
        subprocess.run(fetch, check=True, timeout=FETCH_TIMEOUT_S)
    return FETCHED / "bin" / "pg_ctl"


@contextlib.contextmanager
def postgres_server():
    """Yield a new server's port, and a function that runs `pg_ctl` on it."""
    program, port = _pg_ctl(), unused_port()
    user = "nobody" if os.geteuid() == 0 else None  # The server refuses to run as root.
    with tempfile.TemporaryDirectory() as folder:

        def control(*words):
            environment = os.environ | {"PGPORT": str(port)}
            subprocess.run([program, "-sD", "data", "-l", "log", *words], cwd=folder, user=user, env=environment, check=True)

        if user:
            shutil.chown(folder, user)
        control("init", "-o", "--no-sync --auth=trust --username=postgres --encoding=utf8")
        control("start", "-o", "-k ''")
        try:
            yield port, control
        finally:
            control("stop")
