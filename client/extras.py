"""Builds the installation hint for a missing optional extra."""

import shlex
import sys
from importlib import metadata


def install_advice(extra: str) -> str:
    """Return a command that installs the packages of this extra into the running Python.

    The command lists the extra's dependencies instead of naming trilogue. trilogue is not on a package index, so that name
    could install someone else's package.
    """
    try:
        requirements = metadata.requires("trilogue") or []
    except metadata.PackageNotFoundError:
        requirements = []
    marker = f'; extra == "{extra}"'
    packages = [one.removesuffix(marker) for one in requirements if one.endswith(marker)]
    command = shlex.join([sys.executable, "-m", "pip", "install", *(packages or [f".[{extra}]"])])
    return command if packages else f"in a checkout of trilogue, run {command}"
