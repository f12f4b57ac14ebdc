"""A home directory from which Ray contacts no other host."""

from pathlib import Path


def quiet_home(directory: Path) -> str:
    """Prepare `directory` for use as HOME, and return it.

    Unless this file names a provider, Ray's head asks the cloud metadata services for one, even if usage statistics are off.
    """
    (directory / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    return str(directory)
