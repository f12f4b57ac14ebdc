"""The gateway as a Ray actor. Like those in ``cluster.actor_classes``, its class must keep its name and its arguments."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from trilogue.actors.runtime.event_log import begin_logs
from trilogue.actors.runtime.process import spawn
from trilogue.cluster.locate import locate
from trilogue.former_paths import keeps_former_path
from trilogue.gateway.standalone import GatewayOptions, serve


@keeps_former_path
class Gateway:
    """The gateway that `up --http` runs on a machine. `policy` holds the further fields of `GatewayOptions`."""

    def __init__(self, system: str, data: str, host: str, port: int, keys: list[str], origins: list[str], *policy: Any) -> None:
        begin_logs(data, system, "gateway")
        self._url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        options = GatewayOptions(host, port, keys, origins, *policy)
        spawn(serve(locate(None, Path(data)), options, self._url.set_result), "gateway")

    async def ready(self) -> str:
        """Return the gateway's URL once it is serving."""
        return await asyncio.shield(self._url)
