"""Run a system on several simulated Ray nodes on this host, with one store per node, and kill nodes.

``python -m local_system.nodes DIRECTORY NODES PARTITIONS`` runs the program that owns the cluster. It prints a line when the
system is up, and exits when its standard input is closed.
"""

import contextlib
import logging
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from local_system.machines import OBJECT_STORE_BYTES
from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue.actors.protocol.errors import LaunchError
from trilogue.client.connection.discovery import RAY_NAMESPACE
from trilogue.cluster import launch
from trilogue.cluster.on_ray.head import ensure_ray_token, environment_of, head_environment, short_temp_dir
from trilogue.cluster.on_ray.ray_start import with_chosen_agent_ports, without_unused_processes

UP = "up"


@contextlib.contextmanager
def simulated_nodes(count: int, directory: Path) -> Iterator[None]:
    """Run a local Ray cluster of `count` nodes during the `with` block, and connect this process to it. Raises `LaunchError`.

    The cluster's ports accept only local connections and require a token.
    """
    temp_dir = short_temp_dir()
    environment = head_environment(ensure_ray_token(directory))
    # Ray writes the newest cluster's address under RAY_TMPDIR. Use a private directory, so that other programs do not find this
    # cluster through `address="auto"`.
    (temp_dir / "ray").mkdir()
    environment["RAY_TMPDIR"] = str(temp_dir)
    with contextlib.ExitStack() as ends:
        ends.callback(shutil.rmtree, temp_dir, ignore_errors=True)
        ends.enter_context(environment_of(environment))
        import ray
        from ray.cluster_utils import Cluster

        if ray.is_initialized():
            raise LaunchError("this process is already connected to Ray: start the simulated cluster from another process")
        nodes = Cluster()
        ends.callback(nodes.shutdown)
        try:
            with without_unused_processes(), with_chosen_agent_ports():
                for _ in range(count):
                    nodes.add_node(
                        wait=True,
                        node_ip_address="127.0.0.1",
                        num_cpus=1,
                        object_store_memory=OBJECT_STORE_BYTES,
                        include_dashboard=False,
                        include_log_monitor=False,
                        temp_dir=str(temp_dir),
                    )
            ray.init(address=nodes.address, namespace=RAY_NAMESPACE, log_to_driver=False, logging_level=logging.ERROR)
        except Exception as error:
            raise LaunchError(f"{count} Ray nodes did not start: {' '.join(str(error).split())[:300]}") from None
        ends.callback(ray.shutdown)
        yield


class SystemOnNodes(LocalSystem):
    """A running system whose actors are on `nodes` Ray nodes."""

    def __init__(self, partitions: int, nodes: int) -> None:
        super().__init__(partitions)
        self._nodes = nodes
        self._program: subprocess.Popen[str] | None = None

    def up(self) -> None:
        """Start the cluster and the system. Call this only once."""
        with (self.root / "nodes.log").open("ab") as log:
            self._program = subprocess.Popen(
                [sys.executable, "-m", "local_system.nodes", str(self.root), str(self._nodes), str(self.partitions)],
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        self._sessions.add(self._program.pid)
        assert self._program.stdout is not None
        lines: list[str] = []
        # Ray may write to standard output, too.
        eventually(lambda: self._next_line_is_up(lines), UP_TIMEOUT_S, lambda: (self.root / "nodes.log").read_text()[-2000:])
        self.environment["TRILOGUE_ADDRESS"] = ",".join(self.run_file()["addresses"])
        self.environment["TRILOGUE_TOKEN_FILE"] = self.run_file()["token_file"]

    def _next_line_is_up(self, lines: list[str]) -> bool:
        assert self._program is not None
        assert self._program.stdout is not None
        lines.append(self._program.stdout.readline())
        assert lines[-1], (self.root / "nodes.log").read_text()[-2000:]
        return lines[-1].strip() == UP

    def node_of(self, actor: str) -> psutil.Process:
        """Return the raylet of the node that the actor runs on."""
        raylet = psutil.Process(self.pid_of(actor)).parent()
        assert raylet is not None
        assert raylet.name() == "raylet"
        return raylet

    def head(self) -> psutil.Process:
        """Return the raylet of the head node, which also hosts the GCS and the owning program."""
        raylets = [process for process in self.processes() if process.name() == "raylet"]
        return min(raylets, key=lambda raylet: (raylet.create_time(), raylet.pid))

    def kill_node(self, raylet: psutil.Process) -> None:
        """`kill -9` the node's raylet and all its descendants simultaneously."""
        doomed = [*raylet.children(recursive=True), raylet]
        for process in doomed:
            with contextlib.suppress(psutil.Error):
                process.kill()
        eventually(lambda: all(map(_is_over, doomed)), COMMAND_TIMEOUT_S, "the node's processes have exited")

    def end(self) -> None:
        """Stop the owning program and its cluster, and kill any remaining processes."""
        if (program := self._program) is not None:
            assert program.stdin is not None
            assert program.stdout is not None
            program.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                program.wait(COMMAND_TIMEOUT_S)
            program.stdout.close()
        super().end()
        if program is not None:
            program.wait(COMMAND_TIMEOUT_S)


def _is_over(process: psutil.Process) -> bool:
    """Return whether the process has exited. A zombie counts as exited."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def main(directory: Path, nodes: int, partitions: int) -> None:
    """Run the system until standard input is closed. Each partition gets a spare, because one node may host several writers."""
    settings: dict[str, Any] = {"partitions": partitions, "spare_sessions": partitions, "data": directory / "data"}
    with simulated_nodes(nodes, directory), launch(**settings):
        print(UP, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
