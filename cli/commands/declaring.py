"""Declares commands so that their flags are the same in every version of Typer."""

from __future__ import annotations

import copy
import inspect
from collections import Counter
from collections.abc import Callable
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

import typer
from typer.core import TyperCommand
from typer.models import CommandFunctionType, OptionInfo

from trilogue.actors.protocol.errors import UsageError
from trilogue.cluster.terminal import write_lines

DECISIVE_OPTIONS: Final = frozenset(
    {"--keep-for", "--keep-bytes", "--to", "--at", "--before", "--expected-seq", "--partition", "--valid-for"}
    | {"--seq", "--class", "--method", "--error-type", "--since", "--until"}
)
"""The options that decide what is deleted, saved or run again."""


class _Command(TyperCommand):
    """Warns or refuses if an option that takes one value is given several, because the parser keeps only the last one."""

    # The context's type comes from Click or from Typer's copy of it, depending on the version.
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
    """A group of commands, in which an option without a name is named after its parameter: `keep_for` becomes `--keep-for`.

    Typer's own rule depends on its version. Some versions take the spelling of the metavar, which turns `--name` into `--NAME`.
    """

    def command(self, *arguments: Any, **settings: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        register = super().command(*arguments, **{"cls": _Command, **settings})

        def declare(function: CommandFunctionType) -> CommandFunctionType:
            _name_options(function)
            return register(function)

        return declare


def _name_options(function: Any) -> None:
    """Rewrite both the signature and the annotations. Which of them Typer reads depends on its version."""
    signature, hints = inspect.signature(function), get_type_hints(function, include_extras=True)
    named = {name: _with_name(name, hints.get(name, one.annotation)) for name, one in signature.parameters.items()}
    parameters = [one.replace(annotation=named[name]) for name, one in signature.parameters.items()]
    function.__signature__ = signature.replace(parameters=parameters)
    function.__annotations__ = named


def _with_name(parameter: str, hint: Any) -> Any:
    if get_origin(hint) is not Annotated:
        return hint
    kind, option = get_args(hint)
    # Inside `Annotated`, an option's first name is in the field `default`.
    if not isinstance(option, OptionInfo) or option.default is not ...:
        return hint
    name = parameter.replace("_", "-")
    named = copy.copy(option)  # Parameters with different names may share one alias.
    named.default = f"--{name}/--no-{name}" if kind in (bool, bool | None) else f"--{name}"
    return Annotated[kind, named]
