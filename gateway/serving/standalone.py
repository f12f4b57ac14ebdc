"""Runs a gateway in its own process, for `trilogue gateway` and for the Ray actor of `trilogue up --http`."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from trilogue.actors.runtime.process import settle_process
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds
from trilogue.gateway.routing import Gateway
from trilogue.gateway.serving import server
from trilogue.gateway.serving.https import Certificate
from trilogue.gateway.sessions.checks import Check


class GatewayOptions(NamedTuple):
    host: str
    port: int
    keys: list[str]
    origins: list[str]
    audiences: Sequence[str] = ()
    issuers: Sequence[str] = ()
    leeway_s: float | None = None
    certificate: str = ""
    certificate_key: str = ""


async def serve(
    known: LocatedSystem, options: GatewayOptions, on_ready: Callable[[str], object], before_write: Check | None = None
) -> None:
    await check_system_responds(known)
    settle_process()
    gateway = Gateway(
        keys=options.keys,
        origins=options.origins,
        client=known.client,
        audiences=options.audiences,
        issuers=options.issuers,
        leeway_s=options.leeway_s,
        before_write=before_write,
    )
    certificate = Certificate(options.certificate, options.certificate_key) if options.certificate else None
    with server.bind(options.host, options.port) as listener:
        await server.serve(gateway, listener, on_ready, certificate=certificate)
