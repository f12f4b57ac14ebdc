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

HELP: Final = "Serve sessions over HTTP (Durable Streams), and the chat page, until Ctrl-C. Start as many as you like."

Keys = Annotated[
    list[Path] | None,
    option(
        "FILE",
        "A secret, PEM or JWKS file that verifies tokens (JWT); may be repeated. Without one: loopback only.",
        parser=named_path,
    ),
]
Origins = Annotated[list[str] | None, option("URL", "Web pages of this origin may use the gateway; may be given again.")]
Audiences = Annotated[list[str] | None, option("AUD", "Accept only tokens for this audience (`aud`); may be repeated.")]
Issuers = Annotated[list[str] | None, option("ISS", "Accept only tokens from this issuer (`iss`); may be repeated.")]
Leeway = Annotated[
    float | None, seconds_option("Seconds by which the clock of a token's issuer may differ (60 for `nbf`, 0 for `exp`).")
]


def gateway(
    port: Annotated[int, option("N", "Its port; 0: any free one.", min=0, max=65_535)] = 4437,
    listen: Annotated[str, option("HOST", "Where it listens; 0.0.0.0 opens it to the network.")] = "127.0.0.1",
    key: Keys = None,
    origin: Origins = None,
    address: Address = None,
    data: Data = None,
    audience: Audiences = None,
    issuer: Issuers = None,
    leeway: Leeway = None,
) -> None:
    import uvloop

    from trilogue.cluster.asking import locate
    from trilogue.cluster.commands.gateway import serve, wish_of

    wish, known = wish_of(f"{listen}:{port}", key, origin, audience, issuer, leeway), locate(address, data)
    logging.basicConfig(format="%(asctime)s %(message)s")
    with contextlib.suppress(KeyboardInterrupt):
        finish(serve(known, wish, lambda url: typer.echo(f"the gateway and its chat are at {url}")), uvloop.run)
