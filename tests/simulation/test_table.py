"""The table has every simulation, each of them runs in CI, and no regression seed fails again."""

import re
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
from simulations import SIMULATIONS, Simulation, replay_command
from soak import play_seeds

from exploration.regressions import read_regressions

pytestmark = pytest.mark.part("gate")

HERE = Path(__file__).parent
SCRIPTED_RUNS = {"real_shells.sync_counts:CountingRun"}
FIXED_SEEDS = {"methods": 5, "fuzz": 7}
"""CI plays seed 1 of each simulation, except of these. The method of seed 5 is small, and the target of seed 7 is fast."""


def assert_passes(pool: ProcessPoolExecutor, name: str, seed: int) -> None:
    if name == "fuzz":
        pytest.importorskip("atheris", reason="NOT TESTED: there is no atheris for this machine")
    assert pool.submit(play_seeds, name, seed, 1).result().failed == [], replay_command(name, seed)


def test_the_table_has_every_kind_of_seeded_run() -> None:
    defined = {
        f"{path.parent.name}.{path.stem}:{name}"
        for path in HERE.glob("*/*.py")
        for name in re.findall(r"^class (\w+Run)\b", path.read_text(), re.MULTILINE)
    }
    assert defined - {simulation.code for simulation in SIMULATIONS.values()} == SCRIPTED_RUNS


def test_the_readme_lists_every_simulation() -> None:
    assert re.findall(r"^\| `--([\w-]+)`", (HERE / "README.md").read_text(), re.MULTILINE) == [*SIMULATIONS]


def test_an_exception_in_a_run_is_an_anomaly() -> None:
    [anomaly] = Simulation("the root of a negative seed", "math:sqrt").play(-1).anomalies
    assert anomaly.startswith("crash: ValueError")


@pytest.mark.parametrize("name", SIMULATIONS)
def test_each_simulation_of_the_table_passes_a_fixed_seed(pool: ProcessPoolExecutor, name: str) -> None:
    assert_passes(pool, name, FIXED_SEEDS.get(name, 1))


@pytest.mark.parametrize(("name", "seed"), read_regressions(HERE / "regressions.txt"))
def test_a_seed_that_once_failed_passes(pool: ProcessPoolExecutor, name: str, seed: int) -> None:
    assert_passes(pool, name, seed)
