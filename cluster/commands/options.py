"""Options and arguments that several commands share."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer


def named_path(text: str) -> Path:
    """Parse a file or directory option. An empty value is refused, because it would mean the working directory."""
    if not text:
        raise typer.BadParameter("the path is empty: name a file or a directory")
    return Path(text)


def named_by(address: str | None, data: Path | None) -> tuple[object, ...]:
    """Return the option that selected the system, for use in suggested commands."""
    return ("--address", address) if address is not None else ("--data", data) if data is not None else ()


def warn_deprecated(option: str, advice: str) -> None:
    """Print a deprecation notice on standard error, so that the output of `--json` stays valid."""
    print(f"warning: {option} is deprecated: {advice}", file=sys.stderr)


def option(metavar: str, help: str, *names: str, **more: Any) -> Any:
    return typer.Option(*names, metavar=metavar, help=help, **more)


def flag(help: str, *names: str) -> Any:
    return typer.Option(*names, help=help)


Session = Annotated[str, typer.Argument(metavar="SESSION", help="The session's id.")]
Address = Annotated[
    str | None,
    option("HOST:PORT", "Address of any actor of the system. The token is read from TRILOGUE_TOKEN_FILE.", "--address"),
]
Data = Annotated[Path | None, option("DIR", "The system's data directory.", "--data", parser=named_path)]
Json = Annotated[bool, flag("Print one JSON object. Its keys are stable across releases.", "--json")]
