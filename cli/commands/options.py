"""Options and arguments that several commands share. A duration or size given as a bare number uses the option's unit."""

import math
import os
import sys
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timedelta
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand
from typer.models import CommandFunctionType

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.quantities import SECONDS, parse_duration, parse_size, parse_time
from trilogue.cluster.terminal import write_lines
from trilogue.data_tools.external_files.destinations import resembles_url

DECISIVE_OPTIONS: Final = frozenset(
    {"--keep-for", "--keep-bytes", "--to", "--at", "--before", "--expected-seq", "--partition", "--valid-for"}
    | {"--seq", "--class", "--method", "--error-type", "--since", "--until"}
)
"""The options that decide what is deleted, saved or run again."""


class _Command(TyperCommand):
    """Warns or refuses if an option that takes one value is given several, because the parser keeps only the last one."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return [piece for piece in super().collect_usage_pieces(ctx) if piece != "[]"]  # A hidden argument has no name.

    # The context's type is private to Typer.
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        rest = super().parse_args(ctx, [*args])
        _, _, given = self.make_parser(ctx).parse_args([*args])
        for one, count in Counter(given).items():
            takes_one = not (one.multiple or getattr(one, "is_flag", False))
            if count > 1 and takes_one and one.opts[0] in DECISIVE_OPTIONS:
                raise UsageError(f"{one.opts[0]} takes one value, but is given {count} times: nothing was done")
            if count > 1 and takes_one and not ctx.params.get("json"):  # A script may parse both streams as one.
                write_lines(f"warning: {one.opts[0]} takes one value, so only the last of the {count} counts", stderr=True)
        return rest


class Commands(typer.Typer):
    def command(self, *arguments: Any, **settings: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        return super().command(*arguments, **{"cls": _Command, **settings})


def named_path(text: str) -> Path:
    """Parse a file or directory option. An empty value is refused, because it would select the working directory.

    So is a URL, which would create a directory such as `s3:`.
    """
    if resembles_url(named_place(text)) and not os.path.exists(text):
        raise typer.BadParameter("this must be a local path, not a URL: put ./ before a path that looks like one")
    return Path(text)


def named_place(text: str) -> str:
    if not text:
        raise typer.BadParameter("the path is empty: name a file or a directory")
    return text


def named_by(address: str | None, data: Path | None) -> tuple[object, ...]:
    """Return the option that selected the system, for use in suggested commands."""
    return ("--address", address) if address is not None else ("--data", data) if data is not None else ()


def by_name(flag: str, texts: list[str] | None, form: str, example: str) -> dict[str, str]:
    """Parse the values of a repeated option that have the form NAME=VALUE. Raises `UsageError`."""
    values: dict[str, str] = {}
    for text in texts or ():
        name, equals, value = text.partition("=")
        if not equals or name in values:
            raise UsageError(f"{flag} {text!r:.80}: write {form}, and give each name once, as in {flag} {example}")
        values[name] = value
    return values


def read_standard_input() -> bytes:
    """Return all of standard input, unchanged. Raises `UsageError` if it is empty or too large for one message."""
    most = DEFAULT_LIMITS.body_bytes_max
    if sys.stdin is not None and sys.stdin.isatty():
        write_lines("trilogue: type the message, then press Ctrl-D", stderr=True)
    body = sys.stdin.buffer.read(most + 1) if sys.stdin is not None else b""
    if not body:  # Empty input probably means that the previous command in the pipeline failed.
        raise UsageError("- reads the message from standard input, which is empty: nothing was sent")
    if len(body) > most:
        raise UsageError(f"standard input has more than {most:,} bytes, the limit of one message: nothing was sent")
    return body


def option(metavar: str, help: str, *names: str, **more: Any) -> Any:
    return typer.Option(*names, metavar=metavar, help=help, **more)


def flag(help: str, *names: str) -> Any:
    return typer.Option(*names, help=help)


def seconds_option(help: str, *names: str, least: float = 0, most: float = math.inf, whole: bool = False) -> Any:
    parser = _parser(parse_duration, "seconds", "90, 90s, 5m or 1.5h", least, most, whole)
    return typer.Option(*names, metavar="TIME", help=help, parser=parser)


def time_option(help: str) -> Any:
    """Return an option whose value is an age, or a point in time. A time without a time zone is local time."""

    def convert(text: str) -> datetime | timedelta:
        try:
            time = parse_time(text)
            return time.astimezone() if isinstance(time, datetime) and time.tzinfo is None else time
        except (ValueError, OverflowError) as error:
            examples = "10m, '10:30 UTC', 2030-01-31 or 2030-01-31T09:30Z"
            raise typer.BadParameter(f"{text!r}: {error}; use a value such as {examples}") from None

    return typer.Option(metavar="TIME", help=help, parser=convert)


def days_option(help: str, *, least: int, most: int) -> Any:
    parser = _parser(lambda text: parse_duration(text) / SECONDS["d"], "days", "90, 90d, 2w or 1y", least, most, True)
    return typer.Option(metavar="TIME", help=help, parser=parser)


def bytes_option(help: str, *, least: int, most: int) -> Any:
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
            raise typer.BadParameter(f"{text!r} is out of range: give {'whole ' if whole else ''}{unit}, {bounds}")
        return int(value) if whole else value

    return convert


Session = Annotated[str, typer.Argument(metavar="SESSION", help="The session's id.")]
Address = Annotated[
    str | None,
    option("HOST:PORT", "Address of any process of the system. The token is read from TRILOGUE_TOKEN_FILE.", "--address"),
]
Data = Annotated[Path | None, option("DIR", "The system's data directory.", "--data", parser=named_path)]
Json = Annotated[bool, flag("Print one JSON object. Its keys are stable across releases.", "--json")]
Yes = Annotated[bool, flag("Skip the confirmation prompt.", "--yes")]
