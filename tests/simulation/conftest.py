"""Make the simulation packages importable for this test level, and provide a process pool for seeded runs."""

import gc
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import forkserver, get_context
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

PROCESSES = 2


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPoolExecutor]:
    """Yield a pool that runs each task in a new process, so that a planted bug cannot leak into the next task.

    The processes are forked from a server that has imported the simulations, because importing takes longer than most tasks.
    """
    context = get_context("forkserver")
    context.set_forkserver_preload(["bug_table", "soak"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(sys.path))  # Before Python 3.12.8, the server ignores our `sys.path`.
        forkserver.ensure_running()
    with ProcessPoolExecutor(PROCESSES, context, gc.set_threshold, (200_000,), max_tasks_per_child=1) as pool:  # As in a soak.
        yield pool
