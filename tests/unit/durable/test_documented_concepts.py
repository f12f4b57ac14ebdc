"""The program of docs/learn/concepts.md behaves as the page describes."""

import runpy

import pytest

from manual import block_with

pytestmark = pytest.mark.real_clock


@pytest.fixture
def run(tmp_path, capsys):
    def run(program):
        (path := tmp_path / "booking.py").write_text(program)
        runpy.run_path(str(path), run_name="booking")
        return capsys.readouterr().out

    return run


def test_the_replay_prints_what_the_page_shows(run):
    assert run(block_with('App("theatre")')) == block_with("book starts with 0 tickets", language="text")


def test_a_crash_in_the_step_without_a_key_reserves_a_second_seat(run):
    program = block_with('App("theatre")').replace('name="charge"', 'name="reserve"')
    assert run(program).count("reserving a seat") == 2
