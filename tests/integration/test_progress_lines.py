"""Without a terminal, long work prints its progress even while it is blocked, and each warning is printed once."""

import re
from functools import partial

import pytest

from local_system.waiting import eventually
from trilogue.bench.output.report import Progress
from trilogue.cli import console, main
from trilogue.cli.commands.output import long_work, step_progress
from trilogue.cli.operations import doctor
from trilogue.cluster.terminal import warn


def print_lines_every(monkeypatch, interval_s):
    lines = partial(console.progress_lines, interval_s=interval_s)
    for module in ("trilogue.cli.console", "trilogue.bench.output.report"):
        monkeypatch.setattr(f"{module}.progress_lines", lines)


@pytest.fixture
def wait_for_line(capsys, monkeypatch):
    print_lines_every(monkeypatch, 0.01)

    def wait(text):
        line = re.compile(rf"^\[\d:\d\d:\d\d\] {re.escape(text)}$", re.MULTILINE)
        eventually(lambda: line.search(capsys.readouterr().err), 60, text)

    return wait


def test_short_work_prints_no_progress_and_no_unfinished_count(capsys, monkeypatch):
    print_lines_every(monkeypatch, 3600)
    with long_work("copying", "") as bars, Progress() as benchmark, step_progress() as progress:
        bars.advance("partition 0", 0, 4)
        benchmark.phase("sending", 0, 4)
        for step in "starting Ray", "starting Ray", "0 of 12 actors are up", "1 of 12 actors are up", "12 of 12 actors are up":
            progress(step)
    assert capsys.readouterr() == ("", "starting Ray\n12 of 12 actors are up\n")


def test_a_command_prints_its_latest_progress(wait_for_line):
    with long_work("copying", "") as bars:
        wait_for_line("copying")
        bars.advance("partition 0", 1, 4)
        wait_for_line("copying: partition 0 (25 %)")
        bars.show_share(0.5)
        bars.show_step("partition 3")
        wait_for_line("copying: partition 3 (50 %)")
    with step_progress() as progress:
        progress("3 of 7 actors are up")
        wait_for_line("3 of 7 actors are up")


def test_a_benchmark_prints_a_phase_that_reports_nothing_further(wait_for_line):
    with Progress() as progress:
        progress.about = "3 machines: "
        progress.phase("starting the system")
        wait_for_line("3 machines: starting the system")
        progress.phase("sending", 1000, 4000)
        wait_for_line("3 machines: sending: 1,000 of 4,000")


def test_a_repeated_warning_is_printed_once(capsys, monkeypatch):
    async def examine(*_):
        for text in "too few", "too many", "too few":
            warn(text)
        return []

    monkeypatch.setattr(doctor, "examine", examine)
    assert main.run(["doctor"]) == 0
    assert capsys.readouterr().err == "warning: too few\nwarning: too many\n"
