"""A real system for one test: Ray actors, TCP, and three copies in files in a temporary directory."""

import shutil
import tempfile
import uuid
from pathlib import Path

import ray

from trilogue.cluster.on_ray import head, launcher

START_S = 180


class RayBackend:
    """A new, empty system. It runs on the Ray cluster that this process uses, or on a private one that later tests reuse."""

    def __init__(self, partitions: int) -> None:
        if not ray.is_initialized():
            head.start_private_until_exit()
        self._directory = Path(tempfile.mkdtemp(prefix="trilogue-test-"))
        try:
            self._cluster = launcher.launch(
                partitions=partitions,
                data=self._directory,
                name=f"test{uuid.uuid4().hex[:12]}",
                stores=3,
                spare_sessions=0,
                allow_tmpfs=True,
                timeout_s=START_S,
            )
        except BaseException:
            shutil.rmtree(self._directory, ignore_errors=True)
            raise
        self.addresses, self.token = self._cluster.addresses, self._cluster.token

    def close(self) -> None:
        self._cluster.shutdown()
        shutil.rmtree(self._directory, ignore_errors=True)
