"""Commands do not take a system for stopped, if all its actors miss one request on a busy machine."""

import asyncio
from unittest import mock

import pytest

from trilogue.client import Unavailable
from trilogue.cluster.running import changes, locate, status

SILENCE = Unavailable("nothing answers: the system is down")


def grow_to_one_partition(monkeypatch, responses):
    gather = mock.AsyncMock(side_effect=responses)
    for module in (changes, status):
        monkeypatch.setattr(module, "gather", gather)
    return changes.grow(mock.Mock(), 1, 90, print)


def test_a_moment_of_silence_after_the_start_is_no_error(monkeypatch):
    assert grow_to_one_partition(monkeypatch, [SILENCE, SILENCE, {"partitions": [{"state": "open"}]}]) is None


def test_lasting_silence_is_reported(monkeypatch):
    with pytest.raises(Unavailable, match="the system is down"):
        grow_to_one_partition(monkeypatch, SILENCE)


def test_a_system_whose_ports_are_open_is_not_said_to_be_down():
    async def ask_a_silent_server():
        await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 7000)
        await locate.check_system_responds(locate.LocatedSystem(["127.0.0.1:7000"], "a" * 64, mock.Mock()))

    with pytest.raises(Unavailable, match="overloaded or frozen"):
        asyncio.run(ask_a_silent_server())
