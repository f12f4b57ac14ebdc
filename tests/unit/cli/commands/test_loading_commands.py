"""A command line loads only the command that it names, and `--help` still lists them all."""

import os
import subprocess
import sys
from importlib.metadata import entry_points

import pytest
import typer

from trilogue.cli.main import OWN_COMMANDS, app

PROGRAM = "import sys; from trilogue.cli.main import run; run(sys.argv[1:]); print(*sys.modules, file=sys.stderr)"
PLUGIN = """
import typer
app = typer.Typer(help="Brew some tea.")
app.command("green")(lambda: print("ready"))
"""


def run(*words, **variables):
    return subprocess.run([sys.executable, "-c", PROGRAM, *words], capture_output=True, text=True, env=os.environ | variables)


def test_the_list_has_the_first_sentence_of_each_command():
    groups = {point.name: typer.main.get_group(point.load()) for point in entry_points(group="trilogue.commands")}
    commands = {**typer.main.get_command(app).commands, **groups}
    summaries = {name: command.get_short_help_str(1_000) for name, command in commands.items()}
    assert {name: one.summary for name, one in OWN_COMMANDS.items()} == summaries
    for name, command in commands.items():
        assert name in groups or command.callback.__module__ == f"trilogue.cli.commands.{OWN_COMMANDS[name].module}"


@pytest.mark.part("programs")
@pytest.mark.parametrize(("words", "wanted"), [(["--help"], set()), (["--version"], set()), (["send", "--help"], {"sessions"})])
def test_no_other_command_is_loaded(words, wanted):
    loaded = {name.removeprefix("trilogue.cli.commands.") for name in run(*words).stderr.split()}
    assert loaded & {"handlers", "tokens", "trilogue.bench", *(one.module for one in OWN_COMMANDS.values())} == wanted
    assert wanted or "trilogue.client" not in loaded


@pytest.mark.part("programs")
def test_the_command_of_another_package_is_listed_and_runs(tmp_path):
    (tmp_path / "tea.py").write_text(PLUGIN)
    (metadata := tmp_path / "tea-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: tea\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[trilogue.commands]\ntea = tea:app\n")
    path = os.pathsep.join([str(tmp_path), *sys.path])
    assert "Brew some tea." in run("--help", PYTHONPATH=path).stdout.partition("Other commands")[2]
    assert run("tea", "green", PYTHONPATH=path).stdout == "ready\n"
