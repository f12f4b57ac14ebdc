"""The gateway as a Ray actor. Like those in ``cluster.actor_classes``, its class must keep its name and its arguments."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from trilogue.actors.runtime.event_log import begin_logs
from trilogue.actors.runtime.process import spawn
from trilogue.actors.runtime.tasks import shielded
from trilogue.cluster.on_ray.former_processes import note_gateway, noted_gateway
from trilogue.cluster.ray_support.former_ray import refuse_without_supervisor
from trilogue.cluster.running.locate import locate
from trilogue.gateway.serving.standalone import GatewayOptions, serve

PORT_LOOK_S: Final = 0.1


class Gateway:
    """The gateway that `up --http` runs on a machine. `policy` holds the further fields of `GatewayOptions`."""

    def __init__(self, system: str, data: str, host: str, port: int, keys: list[str], origins: list[str], *policy: Any) -> None:
        refuse_without_supervisor(data)
        begin_logs(data, system, "gateway")
        self._url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        spawn(_serve_when_free(data, GatewayOptions(host, port, keys, origins, *policy), self._url.set_result), "gateway")

    async def ready(self) -> str:
        return await shielded(self._url)


async def _serve_when_free(data: str, options: GatewayOptions, on_ready: Callable[[str], object]) -> None:
    """During a move to another Ray, the former gateway has the port until this one is loaded."""
    system = locate(None, Path(data))
    while (former := noted_gateway(data)) is not None and former.is_listening():  # noqa: ASYNC110
        await asyncio.sleep(PORT_LOOK_S)
    note_gateway(data, options.port, options._asdict())
    await serve(system, options, on_ready)
