"""What a wait must know about Ray's `runtime_env`, which tasks and actors inherit from their job.

A node runs nothing of a job until it has installed that environment. Ray ends an installation that takes too long with an
error, so the limits here only cover a node that hangs.
"""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

SETUP_S_DEFAULT: Final = 600
SETUP_ATTEMPTS: Final = 3
"""Ray gives each of its attempts the whole `setup_timeout_seconds`."""
CAUSE_CHARACTERS_MAX: Final = 300
RUNTIME_ENV: Final = "the runtime_env"
INSTALLING: Final = f"is still installing {RUNTIME_ENV}"
_NOTHING_TO_INSTALL: Final = frozenset({"env_vars", "config", "excludes", "_ray_commit"})
_TIMED_OUT: Final = re.compile(r"within the timeout of (\d+) seconds")


def setup_s_of(runtime_env: Mapping[str, Any]) -> float:
    """Return how long Ray lets a node install this environment: 0 if there is nothing to install, and possibly infinity."""
    if not any(value for name, value in runtime_env.items() if name not in _NOTHING_TO_INSTALL):
        return 0
    timeout_s: int = (runtime_env.get("config") or {}).get("setup_timeout_seconds", SETUP_S_DEFAULT)
    return math.inf if timeout_s == -1 else SETUP_ATTEMPTS * timeout_s


def setup_failure(error: Exception) -> str:
    """Return Ray's error about an installation as a clause that follows the name of a node."""
    if timed_out := _TIMED_OUT.search(str(error)):
        return f"has not installed {RUNTIME_ENV} within {timed_out[1]} s: raise `setup_timeout_seconds` in its `config`"
    *_, cause = str(error).strip().splitlines()
    return f"cannot install {RUNTIME_ENV}: {cause.strip()[:CAUSE_CHARACTERS_MAX]}"
