"""Declares commands so that their flags are the same in every version of Typer."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import typer
from typer.models import CommandFunctionType, OptionInfo


class Commands(typer.Typer):
    """A group of commands, in which an option without a name is named after its parameter: `keep_for` becomes `--keep-for`.

    Typer's own rule depends on its version. Some versions take the spelling of the metavar, which turns `--name` into `--NAME`.
    """

    def command(self, *arguments: Any, **settings: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        register = super().command(*arguments, **settings)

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
