"""Calls can be cancelled while a plain method blocks their worker, but not that method's own call."""

import threading
from dataclasses import dataclass

import pytest

from trilogue.client import SyncClient
from trilogue.cluster import App, launch

pytestmark = pytest.mark.part("programs")

app = App("kilns")
began, may_end = threading.Event(), threading.Event()
fired = []


@app.actor
@dataclass
class Kiln:
    def fire(self, pot: str) -> None:
        fired.append(pot)
        began.set()
        assert may_end.wait(60)


def test_the_watchdog_answers_for_a_blocked_worker(tmp_path):
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True, partitions=2), app.start(), SyncClient() as client:
        running = client.actor(Kiln, "a").fire.start("running")
        assert began.wait(60)
        waiting = [client.actor(Kiln, id).fire.start("cancelled") for id in "ac"]
        try:
            assert [handle.cancel() for handle in (running, *waiting)] == [False, True, True]
        finally:
            may_end.set()
        for id in "ac":
            client.actor(Kiln, id).fire("last")
    assert fired == ["running", "last", "last"]
