"""The checks of `bench calls`, and its refusal to run Restate with a network."""

import asyncio
import collections
import itertools
from functools import partial

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.load.calls import CallShare, ExpectedCounts
from trilogue.bench.load.driver import CallerJob, Shape
from trilogue.bench.peers.on_restate import private_network
from virtual_time import monotonic_ns


@pytest.mark.parametrize(("second_adds", "expected"), [(1, (0, 0)), (0, (1, 0)), (2, (0, 1))])
def test_a_wrong_counter_value_is_reported_as_one_loss_or_one_duplicate(second_adds, expected):
    counts, amounts = collections.Counter(), itertools.chain([1, second_adds], itertools.repeat(1))

    async def add(name):
        await asyncio.sleep(0.001)
        counts[name] += next(amounts)
        return counts[name]

    tally, job = ExpectedCounts(), CallerJob(Shape("", "", "call", 4, 8), "c", monotonic_ns(), 0.02)
    sample = asyncio.run(CallShare(job, 0, 1, add, partial(tally.check, 1)).run())
    assert (tally.verdict.lost, tally.verdict.duplicated) == expected
    assert sample.messages == counts.total() + 1 - second_adds


@pytest.mark.parametrize(
    ("unshare", "reason"),
    [
        (None, "install unshare and nsenter"),
        ("echo 'unshare failed: Operation not permitted' >&2; exit 1", "Operation not permitted.*run as root"),
    ],
)
def test_private_network_raises_if_no_network_namespace_can_be_created(unshare, reason, tmp_path, monkeypatch):
    for name in ("unshare", "nsenter") if unshare else ():
        (tmp_path / name).write_text(f"#!/bin/sh\n{unshare}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Unavailable, match=f"^the purpose, but a network namespace.*{reason}"), private_network("the purpose"):
        pytest.fail("the block must not run")
