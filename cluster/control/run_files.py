"""Keeps the run files up to date as actors move, and reads the system's location from them for `trilogue status`."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from trilogue.actors.net.addresses import split_address
from trilogue.actors.protocol.errors import NewerFormat, TrilogueError
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.client.connection.ray_calls import is_head_silent
from trilogue.cluster.control.leadership import Leadership
from trilogue.cluster.control.state import SupervisorState
from trilogue.cluster.files import actor_names, find_run_file, read_run_file
from trilogue.cluster.status_types import RunFacts


class RunFileUpdater:
    def __init__(self, state: SupervisorState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership
        self._addresses: dict[str, str] = {}
        self.processes: dict[str, int] = {}
        self.facts: RunFacts | None = None

    async def poll_facts(self) -> None:
        """Periodically read the run file, and check that Ray's head node responds.

        Commands on other machines can then show the system's location and the state of the head node.
        """
        while True:
            with contextlib.suppress(TrilogueError):
                run = await asyncio.to_thread(find_run_file, Path(self._state.desired.data))
                if run is not None and run.cluster == self._state.desired.record.cluster:
                    facts = run.facts
                    if (ray := facts["ray"]) is not None:
                        ray["answers"] = not is_head_silent() and await self._is_listening(ray["address"])
                    self.facts = facts
            await asyncio.sleep(aligned_delay_s(self._state.limits.machines_look_ms / 1000))

    async def _is_listening(self, address: str) -> bool:
        with contextlib.suppress(OSError):  # includes `TimeoutError`
            async with asyncio.timeout(self._state.limits.ray_connect_ms / 1000):
                _, writer = await asyncio.open_connection(*split_address(address))
            writer.close()
            return True
        return False

    def record(self, name: str, address: str, pid: Any) -> None:
        """Write an actor's new address and process id to the run files.

        A run file that lists no actors is skipped. Its system is still starting, and the startup code will fill in the actors.
        """
        if not isinstance(pid, int):
            return
        self._addresses[name] = address
        self.processes[name] = pid
        desired = self._state.desired
        for path in map(Path, desired.run_files if self._leadership.leads else ()):
            try:
                run = read_run_file(path)
                if run is not None and run.is_of(desired.record.cluster, desired.data) and run.actors:
                    running = {*actor_names(desired.record)} - self._state.retired_stores
                    actors = {name: address for name, address in (run.actors | self._addresses).items() if name in running}
                    processes = {name: pid for name, pid in (run.processes | self.processes).items() if name in actors}
                    if (actors, processes) != (run.actors, run.processes):
                        replace(run, actors=actors, processes=processes).write(path)
            except NewerFormat:
                continue  # This file belongs to another system, which runs a later version.
            except TrilogueError as error:
                self._state.problem = str(error)
