"""Each backup of a busy bank restores to a state that the bank could have had, and the restored bank takes new transfers."""

import shutil
from collections.abc import Iterator
from itertools import permutations
from typing import Any

import pytest

from backed_up.checker import NEW_AMOUNT, OPENING_BALANCE, anomalies_of
from backed_up.series import RETENTION, KeptSeries, Series
from campaigns.on_ray import ray_faults
from campaigns.runner import in_turn, run_campaign
from local_system.system import LocalSystem
from s3_server import serve_bucket
from seeds import seed
from trilogue.cluster import launch

PARTITIONS = 3
VICTIMS = ("nothing", "writer", "backup", "worker", "store", "supervisor")


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield from serve_bucket(monkeypatch)


@pytest.mark.long
def test_backups_of_a_busy_bank_in_one_process_restore_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    system = LocalSystem(PARTITIONS)  # It provides only the directories and the environment.
    monkeypatch.setenv("XDG_STATE_HOME", system.environment["XDG_STATE_HOME"])
    try:
        with (
            launch(in_process=True, data=system.data, partitions=PARTITIONS, listen="127.0.0.1:0"),
            Series(system, str(system.root / "backup"), seed()) as series,
        ):
            run_campaign(series, ["nothing", "backup"])
    finally:
        shutil.rmtree(system.root)


def victims_and_a_division(series: Series, backups: int) -> Iterator[str]:
    """Yield the victim of each backup. Halfway through, make the backups of a division."""
    for number, victim in enumerate(in_turn(VICTIMS, backups - 1)):
        if number == VICTIMS.index("store"):  # A store's counts begin again when it restarts.
            assert series.has_compacted()
        if number == backups // 2:
            series.back_up_while_dividing(2 * PARTITIONS)
        yield victim


@pytest.mark.long
@pytest.mark.parametrize(("place", "backups"), [("directory", 6), ("s3", 7)])
def test_backups_of_a_busy_bank_restore_exactly_under_kills_compaction_and_a_division(
    request: pytest.FixtureRequest, place: str, backups: int
) -> None:
    url = request.getfixturevalue("s3").url if place == "s3" else ""
    with (
        LocalSystem(PARTITIONS, ("--keep", RETENTION)) as system,
        Series(system, url or str(system.root / "backup"), seed()) as series,
    ):
        run_campaign(series, victims_and_a_division(series, backups), ray_faults(system, one_at_a_time=True))


@pytest.mark.long
def test_every_kept_state_of_a_busy_bank_restores_exactly_and_an_expired_one_leaves_no_file():
    with (
        LocalSystem(PARTITIONS, ("--keep", RETENTION)) as system,
        KeptSeries(system, str(system.root / "backup"), seed()) as series,
    ):
        run_campaign(series, in_turn(["nothing", "nothing", "backup"], 24))
        assert series.has_compacted()


@pytest.mark.parametrize(
    ("credit", "balance", "relay", "kinds"),
    [
        (0, 0, [5, 5, 4], []),
        (7, 7, [5, 5, 4], ["money", "transfer"]),
        (-NEW_AMOUNT, 0, [5, 5, 4], ["transfer", "new"]),
        (0, 0, [4, 5, 4], ["cause"]),
        (0, 0, [6, 5, 4], ["cause"]),
        (0, 0, [3, 3, 3], ["stale"]),
    ],
)
def test_the_checker_names_each_kind_of_anomaly(credit: int, balance: int, relay: list[int], kinds: list[str]) -> None:
    accounts = {
        name: {"balance": OPENING_BALANCE, "paid": {other: 2 * NEW_AMOUNT}, "received": {other: 2 * NEW_AMOUNT}}
        for name, other in permutations("ab")
    }
    accounts["a"]["received"]["b"] += credit
    accounts["a"]["balance"] += balance
    assert [one.partition(":")[0] for one in anomalies_of(accounts, relay, relayed_before=4)] == kinds
