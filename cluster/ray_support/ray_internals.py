"""Looks up names that Ray does not promise. A release of Ray that lacks one loses one feature, and each process warns once."""

import functools
import logging
import sys
from importlib import import_module
from operator import attrgetter
from typing import Any

logger = logging.getLogger(__name__)


def private_name(module: str, name: str, loss: str) -> Any:
    """Return the value of a dotted name in a module of Ray, or None if Ray lacks it or has not been imported.

    `loss` is a clause that says what does not work without the name.
    """
    if "ray" not in sys.modules:
        return None
    try:
        return attrgetter(name)(sys.modules.get(module) or import_module(module))
    except ImportError, AttributeError:
        warn_of_missing(f"{module}.{name}", loss)
        return None


@functools.cache
def warn_of_missing(name: str, loss: str) -> None:
    logger.warning("this release of Ray has no %s, so %s: upgrade trilogue, or install an earlier Ray", name, loss)
