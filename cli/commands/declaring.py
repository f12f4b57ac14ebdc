"""Declares commands that notice an option which is given twice."""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import typer
from typer.core import TyperCommand
from typer.models import CommandFunctionType

from trilogue.actors.protocol.errors import UsageError
from trilogue.cluster.terminal import write_lines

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
    """A group of commands that are all a `_Command`."""

    def command(self, *arguments: Any, **settings: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        return super().command(*arguments, **{"cls": _Command, **settings})
