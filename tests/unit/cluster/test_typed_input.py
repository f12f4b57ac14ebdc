"""Durations, sizes, addresses and texts work as people type them, or are refused with the cause."""

import asyncio
import io
import json
import subprocess
import sys
from datetime import timedelta

import pytest
import typer

from trilogue.actors.protocol.errors import InvalidSettings, UsageError
from trilogue.actors.protocol.messages import Message
from trilogue.bench import cli as bench
from trilogue.cli import main as cli
from trilogue.cli.commands import sessions
from trilogue.client import Client
from trilogue.cluster.config.settings import settings_of, split_listen
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.terminal import shell_command_line

pytestmark = pytest.mark.environments("lowest", "lowest-extras", "newest")

DAY = 86_400


@pytest.mark.parametrize(
    ("typed", "seconds"),
    [
        ("30 days", 30 * DAY), ("1.5h", 5_400), ("2w", 14 * DAY), ("30D", 30 * DAY), ("1 Week", 7 * DAY), ("1y", 365 * DAY),
        ("1h30m", 5_400), ("1 day, 2 hours and 3 min", 93_780), (".5d", 43_200), ("1.1h", 3_960), ("30\u00a0days\r", 30 * DAY),
        ("1500ms", 2), ("P30D", 30 * DAY), ("P1DT90M", 91_800), (" Forever ", 0),
    ],
)  # fmt: skip
def test_valid_durations_are_parsed(tmp_path, typed, seconds):
    assert settings_of(data=tmp_path, keep_for=typed).keep_s == seconds


@pytest.mark.parametrize(
    ("typed", "size"),
    [
        ("50G", 50 * 10**9), ("50Gi", 50 << 30), ("50 g", 50 * 10**9), ("512Mi", 512 << 20), ("2 terabytes", 2 * 10**12),
        ("1 GibiByte", 1 << 30), ("4.1GB", 4_100_000_000), ("1P", 10**15), ("2_000_000B", 2_000_000),
    ],
)  # fmt: skip
def test_valid_sizes_are_parsed(tmp_path, typed, size):
    settings = settings_of(data=tmp_path, keep_bytes=typed, memory=typed)
    assert (settings.keep_bytes, settings.memory) == (size, size)


@pytest.mark.parametrize(
    ("name", "typed", "cause"),
    [
        ("keep_for", "6M", "minutes or months"), ("keep_for", "P6M", "minutes or months"),
        ("keep_for", "3 months", "give days"),
        ("keep_for", "1,5h", "comma"), ("keep_for", "30", "unit is missing"), ("keep_for", "1h30", "unit is missing"),
        ("keep_for", "1m1h", "largest first"), ("keep_for", "-2w", "negative"), ("keep_for", "5GB", "not a unit of time"),
        ("keep_bytes", "1,500MB", "comma"), ("keep_bytes", "1 500MB", "more than one number"),
        ("keep_bytes", "1.000.000", "more than one number"), ("keep_bytes", "5 Gbit", "not a unit of size"),
    ],
)  # fmt: skip
def test_an_ambiguous_quantity_is_refused_with_its_cause(tmp_path, name, typed, cause):
    with pytest.raises(InvalidSettings, match=cause):
        settings_of(data=tmp_path, **{name: typed})


@pytest.mark.parametrize("name", ["keep_for", "keep_bytes", "memory"])
@pytest.mark.parametrize("typed", [30, "50", 0.5, 86_400.0, 1 << 30, "2_000_000"])
def test_a_number_without_a_unit_is_refused_whatever_its_size(tmp_path, name, typed):
    with pytest.raises(InvalidSettings, match="the unit is missing"):
        settings_of(data=tmp_path, **{name: typed})


def test_every_command_shows_its_help_and_names_a_missing_argument(capsys):
    """`make versions` relies on this: some releases of Typer fail here with newer releases of Click."""
    assert cli.run(["--help"]) == 0
    for name, command in typer.main.get_command(cli.app).commands.items():
        for words in [[name], *([name, inner] for inner in getattr(command, "commands", ()))]:
            assert cli.run([*words, "--help"]) == 0
            assert f"Usage: trilogue {' '.join(words)}" in capsys.readouterr().out
    for words, missing in ((["send", "room"], "TEXT"), (["trim", "room"], "--before")):
        assert cli.run(words) == 2
        assert missing in capsys.readouterr().err


def parsed(app, line):
    name, *words = line.split()
    return typer.main.get_command(app).commands[name].make_context(name, words).params


@pytest.mark.parametrize(
    ("app", "line", "name", "value"),
    [
        (cli.app, "up --timeout 2m", "timeout", 120.0), (cli.app, "up --timeout 1e3", "timeout", 1_000.0),
        (cli.app, "up", "timeout", 90.0), (cli.app, "drain host --timeout 1.5h", "timeout", 5_400.0),
        (cli.app, "send room hi --timeout 500ms", "timeout", 0.5), (cli.app, "top --seconds 1m", "seconds", 60),
        (cli.app, "top", "seconds", None), (cli.app, "certs here --days 2w", "days", 14), (cli.app, "certs here", "days", 365),
        (bench.app, "throughput --body-bytes 4Ki", "body_bytes", 4_096), (bench.app, "idle --after 0", "after", 0),
        (bench.app, "idle --after 1m", "after", 60), (bench.app, "handlers --seconds 2min", "seconds", 120),
    ],
)  # fmt: skip
def test_an_option_with_a_default_unit_takes_other_units(app, line, name, value):
    found = parsed(app, line)[name]
    assert (found, type(found)) == (value, type(value))


@pytest.mark.parametrize(
    "line",
    ["up --timeout nan", "up --timeout 10ms", "certs here --days 36h", "top --seconds soon", "bench sessions --body-bytes 1G"],
)
def test_an_option_with_a_default_unit_enforces_its_bounds(line, capsys):
    assert cli.run(line.split()) == 2
    assert line.split()[-2] in capsys.readouterr().err


# ---------------------------------------------------------------------- addresses


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("http://127.0.0.1:4437", "it is a URL"), ("https://localhost/v1/stream", "it is a URL"), ("7000", "a host and a port"),
        ("tcp://ann:secret@localhost:1", "it is a URL"), ("localhost:1 localhost:2", "cannot contain ' '"),
        ('"localhost:1"', "cannot contain '\"'"), ("local..host:1", "not a valid name"), ("localhost:1:2", "two ports"),
    ],
)  # fmt: skip
def test_a_wrong_address_is_refused_with_its_cause_wherever_it_is_given(typed, cause, monkeypatch, capsys):
    with pytest.raises(UsageError, match=f"address= .*{cause}"):
        asyncio.run(Client(address=typed, token="token").open())
    assert cli.run(["status", "--address", typed]) == 2
    monkeypatch.setenv("TRILOGUE_ADDRESS", typed)
    assert cli.run(["tail", "room"]) == 2
    said = capsys.readouterr().err
    assert said.count(cause) == 2
    assert "secret" not in said


@pytest.mark.parametrize(
    ("typed", "expected"),
    [("9090", ("127.0.0.1", 9090)), ("::", ("::", 0)), ("::1", ("::1", 0)), ("::1:7000", ("::1", 7000)), (" a:1\r", ("a", 1))],
)
def test_a_listen_address_may_be_a_port_or_a_bare_ipv6_address(typed, expected):
    assert split_listen(typed) == expected


@pytest.mark.parametrize(("typed", "cause"), [("http://127.0.0.1:80", "it is a URL"), ("8080:4437", "8080 is a port")])
def test_a_wrong_listen_address_is_refused_with_its_cause(typed, cause):
    with pytest.raises(InvalidSettings, match=cause):
        split_listen(typed)


@pytest.mark.parametrize("value", ["10s", timedelta(seconds=10), None])
def test_the_error_for_a_non_numeric_timeout_names_the_argument(value):
    with pytest.raises(UsageError, match=r"connect_timeout_s=.*as a number"):
        Client(connect_timeout_s=value)


# ---------------------------------------------------------------------- texts

SCOTLAND = "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"


@pytest.mark.parametrize(
    "text",
    [
        "👨\u200d👩\u200d👧",
        "👩🏽\u200d💻",
        "🏳\ufe0f\u200d🌈",
        SCOTLAND,
        "1\ufe0f\u20e3",
        "می\u200cخواهم",
        "\u0600١٢",
        "a\u00a0b",
    ],
)
def test_tail_command_leaves_emoji_and_non_latin_text_intact(text, capsys):
    sessions.print_line(Message("room", 1, text, "id", 1, text.encode(), 0, 0))
    assert capsys.readouterr().out.endswith(f"  {text}  {text}\n")


@pytest.mark.parametrize(
    ("text", "shown"), [("ali\u200dce", r"ali\u200dce"), ("👍\U000e0068", r"👍\U000e0068"), ("é\u202e", r"é\u202e")]
)
def test_tail_command_escapes_characters_that_hide_or_reorder_text(text, shown):
    assert sessions.printable(text.encode()) == shown


def test_a_json_line_has_no_character_that_ends_a_line_or_controls_a_terminal(capsys):
    text = "a\u2028b\x85c\x9b👩\u200d💻"
    sessions.print_json(Message("room", 1, "ann", "id", 1, text.encode(), 0, 0))
    (line,) = capsys.readouterr().out.splitlines()
    assert json.loads(line)["text"] == text
    assert "\x9b" not in line


@pytest.mark.parametrize("word", ["café\n", "👩\u200d💻", "it's\t\\n", "\udcff\x85é"])
def test_a_shell_parses_a_suggested_command_with_special_characters_correctly(word):
    script = f'trilogue() {{ printf %s "$1"; }}; {shell_command_line(word)}'
    assert subprocess.check_output(["bash", "-c", script]) == word.encode("utf-8", "surrogateescape")


@pytest.mark.parametrize(
    ("data", "cause"), [(b"", "is empty"), (bytes((2 << 20) + 1), "more than 2,097,152 bytes")], ids=["empty", "large"]
)
def test_send_refuses_empty_or_oversized_standard_input(data, cause, monkeypatch, capsys):
    monkeypatch.setattr(sessions, "locate", lambda *_: LocatedSystem(["127.0.0.1:1"], "token", None))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert cli.run(["send", "room", "-"]) == 2
    assert cause in capsys.readouterr().err


def test_send_explains_how_to_send_a_text_that_looks_like_an_option(capsys):
    assert cli.run(["send", "room", "-5 degrees"]) == 2
    assert "put -- before" in capsys.readouterr().err
