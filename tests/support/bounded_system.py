"""Passes other limits to a `TestSystem`, and to the clients that commands open. Users can do neither."""

from functools import partial, partialmethod
from typing import Any

import pytest

from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.client import Client
from trilogue.testing import TestSystem


def system_with(limits: Limits, *apps: Any, **options: Any) -> TestSystem:
    """Return a system whose store, SessionActors, clients and workers have these limits."""

    class BoundedSystem(TestSystem):
        _limits = limits

    return BoundedSystem(*apps, **options)


def give_clients(patch: pytest.MonkeyPatch, **bounds: int) -> None:
    """Pass these limits to each new `Client` that gets no others. They replace those of an earlier call."""
    patch.setattr(Client, "__init__", partialmethod(Client.__init__, limits=tuned(**bounds)))


def look_patiently(patch: pytest.MonkeyPatch, timeout_s: float) -> None:
    """Give `status` and `doctor` this long to read the groups, so that a busy machine does not make them omit one."""
    from trilogue.cluster.health.groups import read_groups

    for module in ("trilogue.cli.commands.monitoring", "trilogue.cluster.health.doctor"):
        patch.setattr(f"{module}.read_groups", partial(read_groups, timeout_s=timeout_s))
