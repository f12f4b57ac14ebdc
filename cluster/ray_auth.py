"""Enables Ray's token authentication, and verifies that it is active.

`RAY_AUTH_MODE` does not prove that authentication is on. Ray reads the variable only on import, and ignores it before version
2.52. The default mode also varies by version.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from importlib import import_module
from typing import Final

from trilogue.actors.protocol.errors import LaunchError

OLDEST_RAY: Final = (2, 52)


def installed_ray() -> tuple[int, ...]:
    """Return the major and minor version of the installed Ray, without importing it."""
    from importlib.metadata import version

    return tuple(map(int, re.findall(r"\d+", version("ray"))[:2]))


def check_ray_version() -> None:
    """Raise `LaunchError` if the installed Ray has no token authentication. Does not import Ray."""
    from importlib.metadata import version

    if installed_ray() < OLDEST_RAY:
        installed, oldest = version("ray"), ".".join(map(str, OLDEST_RAY))
        raise LaunchError(f"Ray {installed} has no token, so any local user could run code: install Ray {oldest} or newer")


def ray_has_token() -> bool:
    """Return whether Ray uses token authentication in this process. Return False if Ray has not been imported."""
    if "ray" not in sys.modules:
        return False
    try:  # Ray has no public call for this.
        return bool(import_module("ray._private.authentication.authentication_utils").is_token_auth_enabled())
    except (ImportError, AttributeError):
        return False


def enable_token() -> bool:
    """Turn on token authentication for later use of Ray, unless `RAY_AUTH_MODE` is "disabled". Return whether it is on."""
    if os.environ.get("RAY_AUTH_MODE", "").lower() == "disabled":
        return False
    if not ray_has_token():
        os.environ["RAY_AUTH_MODE"] = "token"
        read_settings_again()
    return True


def read_settings_again() -> None:
    """If Ray has been imported, make it read its settings and its token from the environment again."""
    if "ray" in sys.modules:
        with contextlib.suppress(ImportError, AttributeError):  # `check_token` reports the failure.
            core = import_module("ray._raylet")  # No public call does this.
            core.Config.initialize("")
            core.AuthenticationTokenLoader.instance().reset_cache()


def check_token() -> None:
    """Raise `LaunchError` unless Ray uses token authentication in this process."""
    if not ray_has_token():
        raise LaunchError("Ray runs without a token: set RAY_AUTH_MODE=token before the program imports Ray")
