"""Command-line options that take a duration or a size. A number without a unit is in the option's own unit."""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import typer

from trilogue.cluster.config.quantities import SECONDS, parse_duration, parse_size


def seconds_option(help: str, *names: str, least: float = 0, most: float = math.inf, whole: bool = False) -> Any:
    """Return an option whose value is in seconds: a `float`, or an `int` if `whole`."""
    parser = _parser(parse_duration, "seconds", "90, 90s, 5m or 1.5h", least, most, whole)
    return typer.Option(*names, metavar="TIME", help=help, parser=parser)


def days_option(help: str, *, least: int, most: int) -> Any:
    """Return an option whose value is a whole number of days."""
    parser = _parser(lambda text: parse_duration(text) / SECONDS["d"], "days", "90, 90d, 2w or 1y", least, most, True)
    return typer.Option(metavar="TIME", help=help, parser=parser)


def bytes_option(help: str, *, least: int, most: int) -> Any:
    """Return an option whose value is a whole number of bytes."""
    return typer.Option(metavar="SIZE", help=help, parser=_parser(parse_size, "bytes", "256, 4KB or 4KiB", least, most, True))


def _parser(
    parse: Callable[[str], Fraction], unit: str, examples: str, least: float, most: float, whole: bool
) -> Callable[[str], float]:
    def convert(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            try:
                value = float(parse(text))
            except ValueError as error:
                raise typer.BadParameter(f"{text!r}: {error}; use a value such as {examples}") from None
        if not least <= value <= most or (whole and not value.is_integer()):
            bounds = f"at least {least:,}" if most == math.inf else f"from {least:,} to {most:,}"
            raise typer.BadParameter(f"{text!r} is out of range: give {'whole ' * whole}{unit}, {bounds}")
        return int(value) if whole else value

    return convert
