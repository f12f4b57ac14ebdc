"""The tasks with which a new Ray finds and ends the processes of the former Ray on one machine.

The former Ray itself cannot be asked: its head may be lost, or it may have another version. A process is ended only while it
still listens on its actor's port, so a reused process id does no harm.
"""

import contextlib
import json
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from trilogue.actors.protocol.errors import DirectoryUnusable, TrilogueError
from trilogue.actors.text_files import read_text
from trilogue.client.connection.projects import run_file as user_run_file
from trilogue.cluster.files import RunFile, data_run_file, read_run_file, write_whole

EXIT_S_MAX: Final = 10.0
WORKER_TITLE: Final = "ray::Worker"


class ActorProcess(NamedTuple):
    """An actor's process and port. `options` are those of a gateway."""

    pid: int
    port: int
    options: Mapping[str, Any] | None = None

    def is_listening(self) -> bool:
        with contextlib.suppress(psutil.Error):
            sockets = psutil.Process(self.pid).net_connections("tcp")
            return any(one.status == psutil.CONN_LISTEN and one.laddr and one.laddr.port == self.port for one in sockets)
        return False


def unseen(actors: Mapping[str, ActorProcess]) -> list[str]:
    """Return the actors that this Ray node could not end, because they belong to another user or container."""
    return [name for name, one in actors.items() if not one.is_listening()]


def end(actor: ActorProcess) -> None:
    """Kill the actor's process. That is safe, like any crash."""
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(actor.pid)
        if actor.is_listening():
            process.kill()
            process.wait(EXIT_S_MAX)


def _is_on_this_ray(process: psutil.Process) -> bool:
    """A Ray task has the same raylet among its ancestors as the actors of its node."""

    def raylet_of(one: psutil.Process) -> psutil.Process | None:
        return next((parent for parent in one.parents() if parent.name() == "raylet"), None)

    return raylet_of(process) == raylet_of(psutil.Process())


def former_workers(names: Sequence[str]) -> list[str]:
    """Return those of the workers `names` (HOSTNAME:PID) that are actors of another Ray on this machine."""
    found = []
    for name in names:
        host, _, pid = name.rpartition(":")
        with contextlib.suppress(psutil.Error, ValueError):
            process = psutil.Process(int(pid))
            is_actor = host == socket.gethostname() and "".join(process.cmdline()[:1]).startswith(WORKER_TITLE)
            if is_actor and not _is_on_this_ray(process):
                found.append(name)
    return found


def _gateway_file(data: str) -> Path:
    return Path(data, f"gateway-{socket.gethostname()}.json")  # Machines may share the data directory.


def note_gateway(data: str, port: int, options: Mapping[str, Any]) -> None:
    """Record that this process is the machine's gateway, so that a move can start it again with the same options."""
    with contextlib.suppress(DirectoryUnusable):  # A gateway must also start on a full disk.
        write_whole(_gateway_file(data), json.dumps(ActorProcess(os.getpid(), port, options)._asdict()).encode())


def noted_gateway(data: str) -> ActorProcess | None:
    """Return the gateway that was last started on this machine. It may have exited."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        fields = json.loads(read_text(_gateway_file(data)))
        return ActorProcess(int(fields["pid"]), int(fields["port"]), dict(fields["options"]))
    return None


def former_gateway(data: str) -> ActorProcess | None:
    """Return this machine's gateway if it runs on another Ray."""
    with contextlib.suppress(psutil.Error):
        if (gateway := noted_gateway(data)) and gateway.is_listening() and not _is_on_this_ray(psutil.Process(gateway.pid)):
            return gateway
    return None


def content_of(path: Path) -> bytes | None:
    with contextlib.suppress(OSError):
        return path.read_bytes()
    return None


def note_everywhere(run: RunFile) -> None:
    """Write the run file in the data directory, and in the user's home if that one belongs to this system."""
    run.write(data_run_file(Path(run.data)))
    with contextlib.suppress(TrilogueError):
        if (path := user_run_file()) is not None and (users := read_run_file(path)) and users.cluster == run.cluster:
            run.write(path)
