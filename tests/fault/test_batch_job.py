"""The batch job processes each document once, within its limit, although a worker and the limit's table are killed."""

import pytest

from batch_job import CONCURRENCY, FAULTS, run_job
from local_system.system import LocalSystem

pytestmark = [pytest.mark.part("programs"), pytest.mark.starts_first]


@pytest.mark.parametrize(("documents", "rate"), [(1_000, 50), pytest.param(20_000, 500, marks=pytest.mark.long)])
def test_the_job_survives_kills(tmp_path, documents, rate):
    with LocalSystem(2) as system:
        assert run_job(system, tmp_path, documents, rate, FAULTS).repeated <= len(FAULTS) * CONCURRENCY
