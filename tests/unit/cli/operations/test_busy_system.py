"""`trilogue up` does not take a system that it has just seen for stopped, if all actors miss one request on a busy machine."""

from unittest import mock

import pytest

from trilogue.client import Unavailable
from trilogue.cluster import changes, status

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
