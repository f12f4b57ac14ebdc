"""Sets the draws of test systems apart, whose virtual clocks may show the same time (``durable.handlers.keys``)."""

import os
import secrets
import sys
from collections import Counter

from trilogue.commits.calls.call_messages import cause_of

_systems = Counter[str]()  # Those of the running test.


def new_salt() -> int:
    """Return the salt of a new system. Under pytest, each run of a test gets the same series, so that a failure repeats."""
    test = os.environ.get("PYTEST_CURRENT_TEST") if "pytest" in sys.modules else None
    if test is None:
        return cause_of(secrets.token_bytes())
    if test not in _systems:
        _systems.clear()
    _systems[test] += 1
    return cause_of(test, _systems[test])
