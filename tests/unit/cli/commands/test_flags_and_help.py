"""Flags do not depend on the version of Typer, and `trilogue --help` lists the commands in sections."""

import re
from importlib.metadata import entry_points
from types import SimpleNamespace
from typing import Annotated

import pytest
import typer

from trilogue.cli import main as cli
from trilogue.cli.commands.options import Commands
from trilogue.cli.main import OTHERS, SECTIONS, SectionedGroup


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


@pytest.mark.part("programs")
def test_no_description_is_cut_off_at_any_depth(capsys, monkeypatch):
    tea, kinds = typer.Typer(help="Brew " + "very " * 30 + "strong tea."), typer.Typer(help="Choose " + "the " * 30 + "kind.")
    kinds.command("green", help="Brew it " + "very " * 30 + "gently, e.g. for guests. This is not listed.")(lambda: None)
    tea.add_typer(kinds, name="kinds")
    points = [*entry_points(group=cli.PLUGINS), SimpleNamespace(name="tea", load=lambda: tea)]
    monkeypatch.setattr("importlib.metadata.entry_points", lambda group: points)
    monkeypatch.setenv("COLUMNS", "80")
    paths, shown = [()], {}
    for path in paths:
        assert cli.run([*path, "--help"]) == 0
        text = capsys.readouterr().out
        shown[path] = " ".join(text.split())
        for section in re.findall(r"^(?!Options|Arguments)[A-Z][a-zA-Z, ]+:\n((?:  .*\n)+)", text, re.MULTILINE):
            for name, description in re.findall(r"^  ([a-z-]+) +(.*\n(?:   .*\n)*)", section, re.MULTILINE):
                assert re.search(r"[^.]\.\n$", description), (path, name)
                paths.append((*path, name))
    assert {("bench", "idle"), ("handlers", "retry"), ("tokens", "new"), ("tea", "kinds", "green"), ("down",)} <= {*shown}
    assert shown["tea", "kinds"].endswith("gently, e.g. for guests.")
