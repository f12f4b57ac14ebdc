"""Waiting for one copy to grow: the progress that is shown, and what counts against the timeout."""

from collections.abc import Iterable
from itertools import cycle, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from statuses import actor_status
from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.cluster.config.settings import Settings
from trilogue.cluster.files import ClusterRecord, fields_of
from trilogue.cluster.running import changes

ONE = ClusterRecord("c" * 32, 7, 1, 1, 1, "now", 1, 1, 0)
GROWN = ONE._replace(copies=3, min_copies=3, stores=4)
GROWING = GROWN._replace(is_adding_copies=True)
TIMEOUT_S = 1.0


def status_of(record: ClusterRecord, bases: tuple[int, ...] = (1,), committed: int = 100, is_current: bool = True) -> Any:
    """`bases` has the first frame of each replica."""
    stores = {f"store-{k}": {"role": "store", "partitions": {0: {"base": base}}} for k, base in enumerate(bases, 1)}
    supervisor = actor_status("supervisor", leads=True, is_current=is_current, record=fields_of(record))
    return {
        "data": "/my data",
        "actors": {"supervisor": supervisor, **stores},
        "partitions": [{"stores": [*stores], "committed": committed}],
        "register": {"answering": ["store-1"]},
        "missing": [],
    }


def wait(monkeypatch: pytest.MonkeyPatch, statuses: Iterable[Any]) -> list[str]:
    """Run `add_copies` on a virtual clock, against a system that reports these statuses. None stands for no response."""
    clock, remaining, shown = [0.0], iter(statuses), list[str]()

    async def status() -> Any:
        if (found := next(remaining)) is None:
            raise Unavailable("no actor responds")
        return found

    monkeypatch.setattr(changes, "StatusPoller", lambda _: SimpleNamespace(status=status))
    monkeypatch.setattr(changes, "time", SimpleNamespace(monotonic=lambda: sum(clock), sleep=clock.append))
    changes.add_copies(None, Settings(Path("data"), copies=3), TIMEOUT_S, shown.append)
    return shown


def test_copying_may_take_longer_than_the_timeout_while_it_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    copying = [status_of(GROWING, (1, base, 101)) for base in range(101, 0, -2)]
    shown = wait(monkeypatch, [*copying, None, status_of(GROWN)])
    assert [int(line.partition(": ")[2].split()[0]) for line in shown] == [*range(51)]


def test_a_restarted_supervisor_is_not_believed_before_it_has_the_current_record(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(wait(monkeypatch, [status_of(GROWN, is_current=False), status_of(GROWING), status_of(GROWN)])) == 1


@pytest.mark.parametrize(
    "statuses",
    [
        repeat(None),
        (status_of(GROWING, (1, 50, 101), committed) for committed in range(100, 200)),
        cycle([status_of(GROWING, (1, 50, 101)), status_of(GROWING)]),
    ],
    ids=["no response", "only new messages", "restarts"],
)
def test_waiting_ends_when_the_copying_does_not_advance(monkeypatch: pytest.MonkeyPatch, statuses: Iterable[Any]) -> None:
    with pytest.raises(LaunchError, match="no progress for 1 s, but the system keeps trying"):
        wait(monkeypatch, statuses)


def test_one_copy_is_reported_with_the_command_that_adds_more() -> None:
    without_supervisor = status_of(ONE) | {"actors": {"session-0": {"role": "session", "copies_wanted": 1}}}
    for status in (status_of(ONE), without_supervisor):
        assert "only one copy" in changes.copies_in_words(status)
        assert "up --data '/my data' --copies 3` adds copies" in changes.copies_in_words(status)
    assert changes.copies_in_words(status_of(GROWN)) == ""
