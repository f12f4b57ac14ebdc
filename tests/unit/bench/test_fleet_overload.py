"""`bench scale` warns if the systems that wait for their turn leave too few cores for the one that runs."""

from pathlib import Path

import pytest

from trilogue.bench.harness.cpu_caps import CpuController
from trilogue.bench.harness.fleet import Fleet

CAPPED = Fleet((3, 6, 12), is_simulated=True, controller=CpuController(1, Path()), cores=0.125)


def test_the_warning_names_the_cores_and_the_remedy():
    warning = CAPPED.overload_warning(running=33, busy_cores=1.2, host_cores=2)
    assert "uses 1.2 of its 2 cores" in warning
    assert "needs 1.5" in warning
    assert "--machines" in warning


@pytest.mark.parametrize(
    ("fleet", "running", "host_cores"),
    [(CAPPED, 33, 4), (CAPPED, 12, 2), (Fleet((3, 12), is_simulated=False), 15, 1)],
    ids=["a larger host", "no system waits", "real machines"],
)
def test_there_is_no_warning_otherwise(fleet, running, host_cores):
    assert fleet.overload_warning(running, 1.2, host_cores) is None
