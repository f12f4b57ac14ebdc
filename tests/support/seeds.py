"""The seed of a test's random choices. It is the same in every run, unless `TEST_SEED` asks for another one.

With real processes, a seed fixes the faults and the load, but not their timing.
"""

import os
import re
import shlex

VARIABLE = "TEST_SEED"


def seed(default: int = 1) -> int:
    """Return the seed of the running test: that of its `with_seed` case, or else `TEST_SEED`, or else `default`.

    It also prints the command that repeats the test, which pytest shows if the test fails.
    """
    test_id = _running_test()
    fixed = re.search(r"\[.*\bseed=(\d+)", test_id)
    chosen = int(fixed[1] if fixed else os.environ.get(VARIABLE) or default)
    if test_id:
        print(f"The seed is {chosen}. To repeat this test: {VARIABLE}={chosen} .venv/bin/pytest {shlex.quote(test_id)}")
    return chosen


def with_seed(number: int, *values: object) -> object:
    """Return a case of a parametrised test that always has this seed, as in `[4, with_seed(1234, 50)]`.

    The seed is part of the case's id, so the ids of the other cases do not change.
    """
    import pytest  # The programs that tests start import this module too, and pytest is slow to import.

    return pytest.param(*values, id="-".join([*map(str, values), f"seed={number}"]))


def _running_test() -> str:
    """Return the id of the running test, without the phase that pytest appends and the group that xdist appends."""
    return re.sub(r"(@[\w/]+)? \(\w+\)$", "", os.environ.get("PYTEST_CURRENT_TEST", ""))
