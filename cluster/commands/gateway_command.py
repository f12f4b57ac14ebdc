"""The `trilogue gateway` command, and the options that it shares with `trilogue up --http`.

Every command line imports this module, so slow modules are imported only when the command runs.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path
from typing import Annotated, Final

import typer

from trilogue.cluster.commands.options import Address, Data, named_path, option
from trilogue.cluster.commands.quantity_options import seconds_option
from trilogue.cluster.terminal import run as finish

HELP: Final = "Serve sessions over HTTP (Durable Streams) and the chat page until Ctrl-C. Any number of gateways can run."

Keys = Annotated[
    list[Path] | None,
    option("FILE", "Secret, PEM or JWKS file that verifies JWTs; repeatable. Required beyond loopback.", parser=named_path),
]
Origins = Annotated[list[str] | None, option("URL", "Allow web pages from this origin to use the gateway (CORS); repeatable.")]
Audiences = Annotated[list[str] | None, option("AUD", "Accept only tokens for this audience (`aud`); repeatable.")]
Issuers = Annotated[list[str] | None, option("ISS", "Accept only tokens from this issuer (`iss`); repeatable.")]
Leeway = Annotated[
    float | None, seconds_option("Allowed clock skew of a token's issuer. Default: 60 s for `nbf`, 0 for `exp`.")
]


def gateway(
    port: Annotated[int, option("N", "Port to listen on; 0 picks a free port.", min=0, max=65_535)] = 4437,
    listen: Annotated[str, option("HOST", "Host to listen on; 0.0.0.0 allows remote clients.")] = "127.0.0.1",
    key: Keys = None,
    origin: Origins = None,
    address: Address = None,
    data: Data = None,
    audience: Audiences = None,
    issuer: Issuers = None,
    leeway: Leeway = None,
) -> None:
    import uvloop

    from trilogue.cluster.admin.gateway_launcher import parse_gateway_options
    from trilogue.cluster.locate import locate

    options, known = parse_gateway_options(f"{listen}:{port}", key, origin, audience, issuer, leeway), locate(address, data)
    from trilogue.cluster.gateway.standalone import serve  # Parsing has checked that its packages are installed.

    logging.basicConfig(format="%(asctime)s %(message)s")
    with contextlib.suppress(KeyboardInterrupt):
        finish(serve(known, options, lambda url: typer.echo(f"the gateway and its chat page are at {url}")), uvloop.run)
