"""Calls and command lines of earlier releases keep working, with a notice that points at the caller."""

from __future__ import annotations

import dataclasses
import pickle  # noqa: TID251  (Ray pickles errors)
import shlex
import subprocess
import sys

import pytest
import typer

from trilogue.actors.protocol.timing.backoff import register_after_s
from trilogue.bench.cli import app as bench
from trilogue.cli.main import app
from trilogue.client import DEFAULT_LIMITS, Ack, HistoryTrimmed, Limits, Message

pytestmark = [pytest.mark.part("gate"), pytest.mark.filterwarnings("error::FutureWarning")]
DEPRECATED_LIMITS = {"redis_page_bytes": 2 * 1024 * 1024, "register_backoff_ms": 10, "register_backoff_longest_ms": 300}
FIRST_README_COMMANDS = """
up --data ./data
up --keep-for 30d --keep-bytes 50GiB
up --keep-for forever --keep-bytes all
up --data ./data --store file://./data/store-1 --store file://./data/store-2 --store redis://10.0.0.5:6379/0
up --stores 5 --min-copies 2 --listen 0.0.0.0:7000
up --spread
up --no-spread
send kitchen "who wants tea?" --sender alice
tail kitchen
status
trim room-42 --before 1000
export --to ./export
export --to s3://bucket/export
verify
verify --export ./export
verify --repair
verify --repair --accept-loss
rescue --lost store-2 --lost store-3
down
bench throughput --sessions 10000 --json out.json --plot out.svg
bench throughput --outbox outbox.db
bench throughput --store redis://10.0.0.5:6379/0
bench replay ubuntu-irc.jsonl.gz
bench latency
bench scale --partitions 1,2,4,8 --nodes 3
bench sessions
bench fanout
bench catchup
bench table --json out.json
bench export --json out.json
bench redis-recipe --compare --wait 2
bench floor
bench failover --kills 20 --kill store
bench failover --kills 3 --pause
""".strip().splitlines()


@pytest.mark.parametrize("line", FIRST_README_COMMANDS)
def test_command_lines_of_the_first_release_are_accepted(line):
    words = shlex.split(line)
    group, (name, *arguments) = (bench, words[1:]) if words[0] == "bench" else (app, words)
    command = typer.main.get_command(group).commands[name]
    assert command.make_context(name, arguments).args == []  # parses without running; raises for an unknown option


@pytest.mark.parametrize(("name", "default"), DEPRECATED_LIMITS.items())
def test_setting_a_deprecated_limit_works_and_gives_a_warning(name, default):
    assert getattr(dataclasses.replace(DEFAULT_LIMITS, look_ms=DEFAULT_LIMITS.look_ms + 1), name) == default
    with pytest.warns(FutureWarning, match=f"Limits.{name} is deprecated") as notices:
        made = Limits(**{name: default}), dataclasses.replace(DEFAULT_LIMITS, **{name: 20})
    assert [getattr(limits, name) for limits in made] == [default, 20]
    assert [notice.filename for notice in notices] == [__file__] * 2


def test_deprecated_register_backoff_options_still_determine_the_retry_delays():
    assert [register_after_s(k, 0, DEFAULT_LIMITS) for k in range(6)] == [0.02, 0.04, 0.08, 0.16, 0.3, 0.3]
    with pytest.warns(FutureWarning):
        limits = Limits(register_backoff_ms=5, register_backoff_longest_ms=30, register_round_ms=50)
    assert [register_after_s(k, 0, limits) for k in range(3)] == [0.01, 0.02, 0.03]


def test_the_deprecated_limits_check_method_only_warns():
    with pytest.warns(FutureWarning, match="Limits.check"):
        assert Limits().check() is None


@pytest.mark.parametrize(
    "fields",
    [
        {"writer_silent_ms": 70_000, "writer_ping_ms": 1_000},
        {"writer_silent_ms": 200, "writer_ping_ms": 50},
        {"supervisor_silent_ms": 70_000},
        {"supervisor_silent_ms": 500},
        {"register_round_ms": 4_000},
        {"key_honoured_ms": 500},
        {"frame_bytes_max": 12 << 20, "wire_bytes_max": 16 << 20},
    ],
)
def test_limit_values_that_the_first_release_accepted_are_still_accepted(fields):
    """Fields that were added later must not conflict with these values."""
    assert fields.items() <= dataclasses.asdict(Limits(**fields)).items()


@pytest.mark.parametrize(
    ("args", "kwargs", "gone"),
    [
        ((7,), {}, {"room": 7}),
        ((7, None), {}, {"room": 7}),
        ((7, {"hall": 3}), {}, {"hall": 3}),
        ((7,), {"gone": {"hall": 3}}, {"hall": 3}),
        ((), {"first_available": 7}, {"room": 7}),
    ],
)
def test_creating_a_history_trimmed_error_without_the_first_gone_argument_gives_a_warning(args, kwargs, gone):
    with pytest.warns(FutureWarning, match="HistoryTrimmed"):
        error = HistoryTrimmed("room", *args, **kwargs)
    for one in (error, pickle.loads(pickle.dumps(error))):  # noqa: S301
        assert (one.session, one.first_gone, one.first_available, one.gone) == ("room", 1, 7, gone)


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((5, 7), {}), ((5, 7, None), {}), ((5,), {"first_available": 7}), ((), {"first_gone": 5, "first_available": 7})],
)
def test_history_trimmed_error_accepts_the_first_gone_argument(args, kwargs):
    error = HistoryTrimmed("room", *args, **kwargs)
    assert (error.first_gone, error.first_available, error.gone) == (5, 7, {"room": 7})


def test_message_and_ack_tuples_keep_exactly_their_nine_fields():
    assert Message._fields == ("session", "seq", "sender", "sender_id", "n", "body", "sent_at_us", "stored_at_us", "edit")
    assert Ack._fields == ("session", "seq", "sender", "sender_id", "n", "copies", "epoch", "duplicate", "machines")


def test_a_deprecation_warning_is_shown_by_default_outside_the_main_module(tmp_path):
    (tmp_path / "library.py").write_text("from trilogue.client import Limits\nLimits().check()\n")
    done = subprocess.run([sys.executable, "-c", "import library"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "library.py:2: FutureWarning: Limits.check() is deprecated" in done.stderr
