"""Users' text cannot control the terminal, forge a line or change a suggested command, whichever command prints it."""

import json
import re
import subprocess
import sys

import pytest
from rich.table import Table

from trilogue.actors.protocol.errors import UsageError
from trilogue.cli import main as cli
from trilogue.cli.commands import monitoring, output
from trilogue.cli.console import OutputConsole
from trilogue.cli.operations import actor_calls, doctor, handler_groups
from trilogue.cluster.terminal import json_text, shell_command_line

TEXT = "[/x]\x1b[2J\x9b1A\r\x07\u202e\u2066\u2028\U000e0041\nforged"


def returning(value):
    async def answer(*_, **__):
        return value

    return answer


def group_with(session):
    parked = {"session": session, "paused": False, "seq": 1, "timer": TEXT, "for_s": 1, "waiting": 1, "attempts": 3}
    hung = {"session": session, "seq": None, "timer": TEXT, "for_s": 11, "waiting": 1, "worker": TEXT, "status": "hung"}
    return {
        "group": "shop",
        "workers": {TEXT: [0]},
        "behind": {"sessions": 1, "messages": 1, "oldest_s": 1, "oldest": TEXT, "exact": True},
        "parked": [parked | {"reason": f"Traceback\nValueError: {TEXT}", "retry_in_s": None, "status": "parked"}],
        "hung": [hung, hung | {"blocks_worker": True}],
        "warnings": [TEXT],
        "patterns_differ": False,
    }


@pytest.fixture(autouse=True)
def answers(monkeypatch, tmp_path):
    """Let each command get `TEXT` wherever a system can return users' text."""

    async def events(*_, **__):
        yield {"time": "2030-01-01T00:00:00.000000Z", "level": "INFO", "text": TEXT}

    async def refuse(*_):
        raise UsageError(TEXT)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("TRILOGUE_ADDRESS", "127.0.0.1:1")
    (tmp_path / "token").write_text("a" * 64)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setattr(handler_groups, "status", returning([group_with(TEXT)]))
    monkeypatch.setattr(handler_groups, "order", returning({TEXT: True}))
    monkeypatch.setattr(handler_groups, "remove", refuse)
    monkeypatch.setattr(actor_calls, "state", returning({"state": {TEXT: [TEXT]}}))
    monkeypatch.setattr(actor_calls, "result", returning({"error": dict.fromkeys(("type", "message", "traceback"), TEXT)}))
    monkeypatch.setattr(doctor, "examine", returning([doctor.Finding("disk", TEXT, TEXT, TEXT)]))
    monkeypatch.setattr(monitoring, "recent_events", events)


def check_inert(printed):
    assert "forged" in printed
    for line in printed.split("\n"):
        assert line.isprintable(), line
        assert not line.lstrip().startswith("forged")


@pytest.mark.parametrize("options", [[], ["--json"]], ids=["text", "json"])
@pytest.mark.parametrize(
    "command",
    ["handlers status", "handlers retry shop --all", "handlers remove shop", "state a", "result A b 1", "doctor", "logs"],
)
def test_a_command_prints_users_text_as_text(capsys, command, options):
    cli.run([*command.split(), *options])
    check_inert("".join(capsys.readouterr()))


def test_the_traceback_of_a_bug_is_escaped_too(capsys, monkeypatch):
    monkeypatch.setattr(doctor, "examine", lambda *_: (_ for _ in ()).throw(RuntimeError(TEXT)))
    monkeypatch.setattr(cli, "stop_once", lambda: None)
    monkeypatch.setattr(sys, "argv", ["trilogue", "doctor"])
    with pytest.raises(SystemExit, match="1"):
        cli.main()
    check_inert(capsys.readouterr().err)


def test_tables_lines_and_steps_are_escaped_without_their_callers_help(capsys):
    output.print_table(["name"], [(True, [TEXT])])
    output.print_lines(TEXT)
    with output.step_progress() as progress:
        progress(TEXT)
    out, err = capsys.readouterr()
    check_inert(out)
    check_inert(err)
    assert (out.count("\n"), err.count("\n")) == (3, 1)


def test_any_rich_layout_is_escaped_and_has_no_markup(capsys):
    table = Table("name", width=60)
    table.add_row("[/x]\x1b[2J\u202e")
    OutputConsole().print(table)
    assert r"[/x]\x1b[2J\u202e" in capsys.readouterr().out


def test_progress_on_a_terminal_shows_a_files_name_as_text(capsys, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    with output.long_work("copying", "") as bars:
        bars.advance(TEXT, 1, 2)
    with output.step_progress() as progress:
        progress(TEXT)
    printed = capsys.readouterr().err
    assert r"[/x]\x1b[2J" in printed
    assert "\x1b[2J" not in printed


@pytest.mark.parametrize("indent", [None, 1])
def test_json_has_no_control_characters_and_decodes_to_the_same_text(indent):
    value = {TEXT: [TEXT, "Grüße 👩‍👩‍👧", "\\\u202e", "\udc80"]}
    text = json_text(value, indent)
    assert json.loads(text) == value
    assert not set(text) & set("\x1b\x9b\r\u202e\u2066\u2028\U000e0041\udc80")
    assert "Grüße 👩‍👩‍👧" in text


@pytest.mark.parametrize("session", [TEXT, "--all", "-x", "a b'; echo $(id) \\"])
def test_a_suggested_command_names_exactly_its_session(capsys, monkeypatch, session):
    monkeypatch.setattr(handler_groups, "status", returning([group_with(session)]))
    cli.run(["handlers", "status"])
    [command] = set(re.findall("`(trilogue handlers skip [^`]*)`", capsys.readouterr().out))
    shell = subprocess.run(
        ["bash", "-c", f"trilogue() {{ printf '%s\\0' \"$@\"; }}; {command}"], capture_output=True, check=True
    )
    monkeypatch.setattr(handler_groups, "order", lambda _, group, sessions, what: returning({"sessions": [*sessions]})())
    cli.run(["handlers", "skip", "--json", *shell.stdout.decode().split("\0")[2:-1]])
    assert json.loads(capsys.readouterr().out)["changed"] == {"sessions": [session]}


def test_a_name_that_a_shell_would_cut_at_its_nul_is_not_suggested():
    assert "victim" not in shell_command_line("tail", names=["victim\0x"])
