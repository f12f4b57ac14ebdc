"""Flags do not depend on the version of Typer, and `trilogue --help` lists the commands in sections."""

import re
from importlib.metadata import entry_points
from typing import Annotated

import typer
from typer.models import ArgumentInfo, OptionInfo
from typer.utils import get_params_from_function

from trilogue.cli import main as cli
from trilogue.cli.commands.declaring import Commands
from trilogue.cli.commands.overview import OTHERS, SECTIONS, SectionedGroup


def test_no_option_leaves_its_name_to_typer():
    groups = [cli.app, *(point.load() for point in entry_points(group=cli.PLUGINS))]
    functions = [cli.root, *(command.callback for group in groups for command in group.registered_commands)]
    unnamed = [
        f"{function.__name__}({name})"
        for function in functions
        for name, one in get_params_from_function(function).items()
        if one.annotation is not typer.Context and not isinstance(one.default, ArgumentInfo)
        if not (isinstance(one.default, OptionInfo) and one.default.param_decls)
    ]
    assert unnamed == []


def test_an_option_without_a_name_is_named_after_its_parameter():
    app, text = Commands(add_completion=False), Annotated[str, typer.Option(metavar="NAME")]

    @app.command()
    def command(
        name: text = "",
        other_name: text = "",
        wait: Annotated[bool, typer.Option()] = True,
        everything: Annotated[bool, typer.Option("--all")] = False,
    ): ...

    flags = [[*one.opts, *one.secondary_opts] for one in typer.main.get_command(app).params]
    assert flags == [["--name"], ["--other-name"], ["--wait", "--no-wait"], ["--all"]]


def test_the_help_mentions_actors_and_lists_each_command_in_its_section(capsys):
    assert cli.run(["--help"]) == 0
    _, summary, _, *sections = capsys.readouterr().out.split("\n\n")
    assert "durable actors" in summary
    listed = {text.partition(":")[0]: re.findall(r"^  ([a-z-]+) ", text, re.MULTILINE) for text in sections}
    assert listed == {title: [one.name for one in section] for title, section in SECTIONS.items()}


def test_the_help_lists_a_command_of_another_package(capsys):
    app = typer.Typer(cls=SectionedGroup, rich_markup_mode=None)
    for name in ("up", "extra"):
        app.command(name)(lambda: None)
    app(["--help"], standalone_mode=False)
    assert f"{OTHERS}:\n  extra" in capsys.readouterr().out
