"""Enables Ray's token authentication, and verifies that it is active.

`RAY_AUTH_MODE` does not prove that authentication is on. Ray reads the variable only on import, and its default mode varies by
version. So Ray is asked, with a private function. If Ray lacks that, the variable counts only if Ray can be made to read it
again. Otherwise trilogue refuses to start.
"""

import os
import re
import sys
from collections.abc import Callable

from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster.ray_support.ray_internals import private_name


def installed_ray() -> tuple[int, ...]:
    """Return the major and minor version of the installed Ray, without importing it."""
    from importlib.metadata import version

    return tuple(map(int, re.findall(r"\d+", version("ray"))[:2]))


def ray_has_token() -> bool:
    """Return whether Ray uses token authentication in this process. Return False if Ray has not been imported."""
    if (answer := _answer_of_ray()) is not None:
        return answer
    return os.environ.get("RAY_AUTH_MODE", "").lower() == "token" and _settings_reader() is not None


def _answer_of_ray() -> bool | None:
    """Ask Ray whether it uses a token, or return None if that is impossible. Ray has no public call for this."""
    loss = "trilogue cannot verify that Ray requires its token"
    is_enabled = private_name("ray._private.authentication.authentication_utils", "is_token_auth_enabled", loss)
    return None if is_enabled is None else bool(is_enabled())


def enable_token() -> bool:
    """Turn on token authentication for later use of Ray, unless `RAY_AUTH_MODE` is "disabled". Return whether it is on."""
    if os.environ.get("RAY_AUTH_MODE", "").lower() == "disabled":
        return False
    if not _answer_of_ray():
        os.environ["RAY_AUTH_MODE"] = "token"
        read_settings_again()
    return True


def read_settings_again() -> None:
    """If Ray has been imported, make it read its settings and its token from the environment again."""
    if (read := _settings_reader()) is not None:  # Otherwise `check_token` reports the failure.
        read()


def _settings_reader() -> Callable[[], None] | None:
    loss = "its token must be set before the program imports it"
    initialize = private_name("ray._raylet", "Config.initialize", loss)
    loader = private_name("ray._raylet", "AuthenticationTokenLoader.instance", loss)
    reset = private_name("ray._raylet", "AuthenticationTokenLoader.reset_cache", loss)
    if initialize is None or loader is None or reset is None:
        return None

    def read() -> None:
        initialize("")
        reset(loader())

    return read


def check_token() -> None:
    """Raise `LaunchError` unless Ray uses token authentication in this process."""
    if ray_has_token():
        return
    if _answer_of_ray() is None and "ray" in sys.modules:
        raise LaunchError("this Ray does not tell whether it has a token: upgrade trilogue, or install an earlier Ray")
    raise LaunchError("Ray runs without a token: set RAY_AUTH_MODE=token before the program imports Ray")
