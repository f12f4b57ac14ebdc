"""Runs a gateway in its own process, for `trilogue gateway` and for the Ray actor of `trilogue up --http`."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from trilogue.actors.runtime.process import settle_process
from trilogue.cluster.gateway import server
from trilogue.cluster.gateway.routing import Gateway
from trilogue.cluster.locate import LocatedSystem, check_system_responds


class GatewayOptions(NamedTuple):
    """A gateway's options: listen address, key files, allowed origins and token policy."""

    host: str
    port: int
    keys: list[str]
    origins: list[str]
    audiences: Sequence[str] = ()
    issuers: Sequence[str] = ()
    leeway_s: float | None = None


async def serve(known: LocatedSystem, options: GatewayOptions, on_ready: Callable[[str], object]) -> None:
    """Run the gateway until cancelled."""
    await check_system_responds(known)
    settle_process()
    gateway = Gateway(
        keys=options.keys,
        origins=options.origins,
        client=known.client,
        audiences=options.audiences,
        issuers=options.issuers,
        leeway_s=options.leeway_s,
    )
    with server.bind(options.host, options.port) as listener:
        await server.serve(gateway, listener, on_ready)
